"""W064 knows the ways in which a path reaches a view, and stays silent where it cannot know."""

import gc
import itertools
import sys

from testsupport.frameworks.django_project import FAIR_QUEUE, hello  # first: it configures Django

# isort: split
import flask
import pytest
from django.conf.urls.i18n import i18n_patterns
from django.test import override_settings
from django.urls import include, path, re_path
from fastapi import APIRouter, FastAPI
from fastapi.staticfiles import StaticFiles
from fastapi.testclient import TestClient
from hypothesis import given
from hypothesis import strategies as st
from rest_framework.routers import DefaultRouter
from rest_framework.viewsets import ViewSet
from werkzeug.middleware.dispatcher import DispatcherMiddleware

from django_ezthrottle.conf import existing_provider
from django_ezthrottle.middleware import FairQueueMiddleware as DjangoMiddleware
from ezthrottle_provider import Provider, WSGIFairQueue
from ezthrottle_provider.config import Route
from ezthrottle_provider.config.path_patterns import glob_of, may_overlap
from ezthrottle_provider.inbound.middleware.view_listing import django_views
from ezthrottle_provider.inbound.routes import PolicyTable
from ezthrottle_provider.inbound.wiring import checks, slices
from ezthrottle_provider.inbound.wiring.app_views import APPS
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware

pytestmark = pytest.mark.slow


@pytest.fixture
def warnings_after(monkeypatch, caplog):
    """A function that lets a provider's time pass, outside a test run, and returns the lines with W064."""
    monkeypatch.setattr(checks, "is_test_process", lambda: False)
    monkeypatch.setattr(APPS, "_listers", [])

    def wait(provider, seconds=60):
        for now in range(seconds):
            provider.runtime.wiring.on_tick(provider.runtime.gate.clock() + now)
        return [line for line in caplog.messages if line.startswith("W064")]

    return wait


def provider_for(pattern, **keys):
    return Provider(clock=FakeClock(), routes=[{"path": pattern, "quota": "50/minute", **keys}])


def fastapi_app(provider, *paths):
    app = FastAPI()
    if provider is not None:
        app.add_middleware(FairQueueMiddleware, provider=provider)
    for one in paths:
        app.post(one)(lambda: "")
    return app


def flask_app(provider, *paths):
    app = flask.Flask("example")
    if provider is not None:
        FairQueue(app, provider=provider)
    for one in paths:
        app.add_url_rule(one, one, lambda **arguments: "", methods=["POST"])
    return app


def post(app, url):
    if isinstance(app, FastAPI):
        assert 200 == TestClient(app).post(url).status_code
        return
    with app.test_client().post(url) as response:
        assert 200 == response.status_code


@pytest.mark.parametrize(("pattern", "count"), [("/v2/users/me", 0), ("/v2/*", 0), ("/users/{id}", 1), ("/v3/*", 1)])
def test_the_views_of_a_mounted_app_and_its_routers_count_with_their_prefix(warnings_after, pattern, count):
    provider, router, mounted = provider_for(pattern), APIRouter(prefix="/users"), FastAPI()
    router.post("/{name}")(lambda: "")
    mounted.include_router(router)
    app = fastapi_app(provider, "/")
    app.mount("/v2", mounted)
    post(app, "/")
    assert count == len(warnings_after(provider))


@pytest.mark.parametrize(("serves_files", "count"), [(False, 0), (True, 1)])
def test_a_mounted_app_of_an_unknown_kind_may_have_any_view_but_files_take_no_post(
    warnings_after, tmp_path, serves_files, count
):
    provider = provider_for("/login", methods=["POST"])
    app = fastapi_app(provider, "/api/login")
    app.mount("/", StaticFiles(directory=tmp_path) if serves_files else lambda scope, receive, send: None)
    post(app, "/api/login")
    assert count == len(warnings_after(provider))


def test_a_route_that_is_added_after_the_first_request_counts(warnings_after):
    provider = provider_for("/plugin")
    app = fastapi_app(provider, "/")
    post(app, "/")
    assert [] == warnings_after(provider, seconds=4)
    app.post("/plugin")(lambda: "")
    assert [] == warnings_after(provider)


def test_nothing_is_said_before_the_first_request_and_a_new_config_is_checked_again(warnings_after):
    provider = provider_for("/gone")
    app = flask_app(provider, "/")
    assert [] == warnings_after(provider)
    post(app, "/")
    assert 1 == len(warnings_after(provider))
    provider.update(routes=[{"path": "/lost", "cost": 2}])
    post(app, "/")
    assert 2 == len(warnings_after(provider))


@pytest.mark.parametrize("pattern", ["/login", "/api/login", "/api/*"])
def test_a_pattern_may_name_the_root_path_or_leave_it_out(warnings_after, pattern):
    provider = provider_for(pattern)
    assert 200 == TestClient(fastapi_app(provider, "/login"), root_path="/api").post("/api/login").status_code
    assert [] == warnings_after(provider)


def test_a_prefix_is_not_called_wrong_until_the_view_has_had_a_request_without_it(warnings_after):
    provider = provider_for("/api/login")
    app = flask_app(provider, "/", "/login")
    post(app, "/")
    assert [] == warnings_after(provider)
    post(app, "/login")
    assert 1 == len(warnings_after(provider, seconds=600))


@pytest.mark.parametrize(("pattern", "count"), [("/pay", 0), ("/b/pay", 0), ("/b/*", 0), ("/gone", 1)])
@pytest.mark.parametrize("framework", ["fastapi", "flask"])
def test_a_route_may_be_that_of_another_app_which_has_had_no_request(warnings_after, framework, pattern, count):
    provider = provider_for(pattern)
    if framework == "fastapi":
        app = FastAPI()
        app.mount("/a", fastapi_app(provider, "/login"))
        app.mount("/b", fastapi_app(provider, "/pay"))
    else:
        app = flask.Flask("outer")
        mounts = {"/a": flask_app(provider, "/login"), "/b": flask_app(provider, "/pay")}
        app.wsgi_app = DispatcherMiddleware(app.wsgi_app, mounts)
    post(app, "/a/login")
    assert count == len(warnings_after(provider))


@pytest.mark.parametrize(("other_pattern", "count"), [("/pay", 0), ("/other", 1)])
def test_another_app_counts_only_if_its_config_has_the_route_too(warnings_after, other_pattern, count):
    provider = provider_for("/pay")
    apps = [flask_app(provider, "/login"), flask_app(provider_for(other_pattern), "/pay")]
    post(apps[0], "/login")
    assert count == len(warnings_after(provider))


def test_middleware_inside_the_queue_may_rewrite_a_path(warnings_after):
    provider = provider_for("/old-login")
    app = fastapi_app(None, "/", "/session")
    app.middleware("http")(lambda request, call_next: call_next(request))
    app.add_middleware(FairQueueMiddleware, provider=provider)
    post(app, "/")
    assert [] == warnings_after(provider)


def test_an_app_whose_routes_are_unknown_may_have_any(warnings_after):
    provider = provider_for("/login")
    app = flask_app(None, "/")
    inner = app.wsgi_app
    app.wsgi_app = WSGIFairQueue(lambda environ, start: inner(environ, start), provider=provider)
    post(app, "/")
    assert [] == warnings_after(provider)


def test_a_quota_on_404s_needs_no_view(warnings_after):
    provider = provider_for("/wp-admin/*", quota_statuses=[404])
    app = flask_app(provider, "/")
    post(app, "/")
    assert [] == warnings_after(provider)


@pytest.mark.parametrize(("pattern", "count"), [("/invoices", 0), ("/login", 1)])
def test_in_a_test_run_only_a_near_miss_is_reported(warnings_after, monkeypatch, pattern, count):
    monkeypatch.setattr(checks, "is_test_process", lambda: True)
    provider = provider_for(pattern)
    app = flask_app(provider, "/api/login")
    post(app, "/api/login")
    assert count == len(warnings_after(provider))


def test_a_token_in_a_route_does_not_reach_the_log(warnings_after):
    provider = provider_for("/hook")
    app = flask_app(provider, "/", "/x7Kq2LmZp9RtV4bN/hook")
    post(app, "/")
    (line,) = warnings_after(provider)
    assert 'Set path = "/*/hook"' in line


@pytest.fixture
def shortest_slices(monkeypatch):
    monkeypatch.setattr(slices, "perf_counter", itertools.count().__next__)


def calls_in(function, *arguments):
    events = []
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        function(*arguments)
    finally:
        sys.setprofile(None)
    return events.count("call")


@pytest.mark.parametrize(
    ("pattern", "count"), [("/api/*", 0), ("*/kind7", 0), ("/acme/kind7", 1), ("/api/{name}/knd7", 1), ("/gone/*", 1)]
)
@pytest.mark.parametrize("create_app", [fastapi_app, flask_app])
def test_a_large_app_is_checked_a_little_in_each_tick(warnings_after, shortest_slices, create_app, pattern, count):
    provider = provider_for(pattern)
    app = create_app(provider, *(f"/api/acme/kind{number}" for number in range(1000)))
    for number in range(990, 1000):
        post(app, f"/api/acme/kind{number}")

    calls = [calls_in(provider.runtime.wiring.on_tick, provider.runtime.gate.clock() + now) for now in range(100)]
    assert max(calls) < 20_000
    assert count == len(warnings_after(provider, seconds=0))


def test_a_path_that_is_corrected_during_the_check_is_not_reported(warnings_after, shortest_slices):
    provider = provider_for("/gone")
    app = flask_app(provider, *(f"/kind{number}" for number in range(200)))
    post(app, "/kind0")
    assert [] == warnings_after(provider, seconds=7)
    provider.update(routes=[{"path": "/kind0", "cost": 2}])
    post(app, "/kind0")
    assert [] == warnings_after(provider)


def test_an_app_that_is_gone_is_not_kept():
    app = flask_app(provider_for("/"), "/only-here")
    assert any(view.template == "/only-here" for one in APPS.list_views() for view in one.views or ())
    del app
    gc.collect()
    assert not any(view.template == "/only-here" for one in APPS.list_views() for view in one.views or ())


class Users(ViewSet):
    def list(self, request): ...

    def destroy(self, request, pk): ...


def django_methods(urls, pattern):
    """Return the methods of each view that a pattern may match."""
    with override_settings(ROOT_URLCONF=tuple(urls)):
        return [view.methods for view in django_views() if may_overlap(glob_of(pattern), view.glob)]


@pytest.mark.parametrize(
    ("url", "matching", "other"),
    [
        (path("a/", include([path("<int:pk>/b/", hello)])), "/a/7/b", "/a/7/8/b"),
        (path("files/<path:rest>", hello), "/files/a/b", "/file"),
        (re_path(r"^a/(\d+)/?$", hello), "/a/{id}", "/a/1/2"),
        (re_path(r"^(?:v1/)?login$", hello), "/v1/login", "/logout"),
        (re_path(r"^a/(?P<rest>[\w/]+)\.json$", hello), "/a/b/c.json", "/a/b.xml"),
        (re_path(r"^start", hello), "/start/any/thing", "/stop"),
        (re_path(r"end$", hello), "/any/end", "/end/not"),
        (path("a/", include([re_path(r"^b$|^c$", hello)])), "/a/c", "/c"),
    ],
)
def test_a_pattern_of_django_is_taken_for_at_least_its_paths(url, matching, other):
    assert ([None], []) == (django_methods([url], matching), django_methods([url], other))


def test_the_languages_of_django_and_the_actions_of_a_viewset_count():
    urls = i18n_patterns(path("login/", hello))
    assert ([None], []) == (django_methods(urls, "/de/login"), django_methods(urls, "/login"))
    router = DefaultRouter()
    router.register("users", Users, basename="users")
    assert {frozenset({"DELETE", "OPTIONS"})} == set(django_methods(router.urls, "/users/7"))


def choose_urls(get_response):
    def middleware(request):
        request.urlconf = ()
        return get_response(request)

    return middleware


def test_listing_the_views_creates_no_provider_for_django():
    with override_settings(EZTHROTTLE={}):
        _middleware = DjangoMiddleware(hello)
    APPS.list_views()
    assert existing_provider() is None


def test_the_views_of_django_are_unknown_if_middleware_chooses_the_urlconf():
    usual = ["django.middleware.common.CommonMiddleware", "django.middleware.locale.LocaleMiddleware", FAIR_QUEUE]
    with override_settings(MIDDLEWARE=usual):
        assert [] == list(django_views())
    with override_settings(MIDDLEWARE=[f"{__name__}.choose_urls", *usual]):
        assert django_views() is None


def patterns_of(*segments):
    return st.lists(st.sampled_from(segments), min_size=1, max_size=3).map(lambda parts: "/" + "/".join(parts))


@given(patterns_of("a", "b", "*", "{x}", "a*", "?"), patterns_of("a", "b", "*", "{x}"), patterns_of("a", "b", "ab"))
def test_patterns_that_match_the_same_path_overlap(first, second, url):
    if all(PolicyTable([Route(path=one)], ())["GET", url].pattern for one in (first, second)):
        assert may_overlap(glob_of(first), glob_of(second))
    assert may_overlap(glob_of(url), glob_of(url + "/"))
    assert not may_overlap(glob_of(url), glob_of(url + "/{x}"))
