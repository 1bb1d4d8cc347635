"""A ``policy`` holds however its view is reached, each view has its own count, and ``exempt`` holds from outside."""

from contextvars import Context
from functools import partial

import httpx
import pytest

from testsupport.frameworks.django_project import FAIR_QUEUE, serving  # first: it configures Django

# isort: split
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.test import AsyncClient, Client, RequestFactory, override_settings
from django.urls import path
from django.utils.decorators import method_decorator
from django.utils.functional import SimpleLazyObject
from django.views.decorators.csrf import csrf_exempt
from django.views.generic import View
from flask import Flask, request
from flask.views import MethodView
from rest_framework.viewsets import ViewSet
from werkzeug.routing import BaseConverter

from django_ezthrottle.conf import provider
from django_ezthrottle.decorators import exempt, policy, policy_of
from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue, set_customer
from ezthrottle_provider.inbound.routes import RoutePolicy
from flask_ezthrottle import FairQueue

once = policy(quota="1/year")
flask_once = FairQueue.policy(quota="1/year")


def respond(*args, **kwargs):
    return HttpResponse()


async def respond_async(*args, **kwargs):
    return HttpResponse()


def hidden(view):
    return lambda *arguments: view(*arguments)


def django_site(middleware=(), config=None, **views):
    urls = tuple(path(name, view) for name, view in views.items())
    return override_settings(ROOT_URLCONF=urls, MIDDLEWARE=[*middleware, FAIR_QUEUE], EZTHROTTLE=config or {})


def flask_site(**views):
    app = Flask("example")
    FairQueue(app)
    for name, view in views.items():
        app.add_url_rule("/" + name, name, view)
    return app


def statuses(client, *names, **options):
    if isinstance(client, Flask):
        client, options = client.test_client(), options | {"buffered": True}
    return [client.get("/" + name, **options).status_code for name in names]


def page(base=View, **methods):
    return type("Page", (base,), {"get": respond} | methods)


DJANGO_VIEWS = {
    "a class": lambda: once(page()).as_view(),
    "a subclass of a mixin": lambda: type("Page", (once(type("Limited", (), {})), page()), {}).as_view(),
    "as_view": lambda: once(page().as_view()),
    "a method": lambda: page(get=once(respond)).as_view(),
    "method_decorator": lambda: method_decorator(once, name="get")(page()).as_view(),
    "method_decorator on dispatch": lambda: method_decorator([csrf_exempt, once], name="dispatch")(page()).as_view(),
    "a ViewSet": lambda: once(page(ViewSet, list=respond, authentication_classes=())).as_view({"get": "list"}),
    "a decoration for each request": lambda: lambda request: once(lambda request: respond())(request),
}


@pytest.mark.parametrize("reach", [hidden, partial, lambda view: view], ids=["hidden", "partial", "routed"])
@pytest.mark.parametrize("kind", DJANGO_VIEWS)
def test_the_quota_of_a_django_view_holds(kind, reach):
    with serving(reach(DJANGO_VIEWS[kind]())):
        assert [200, 429] == statuses(Client(), "", "")


FLASK_VIEWS = {
    "a class": lambda: flask_once(page(MethodView, get=lambda self: "")).as_view("page"),
    "as_view": lambda: flask_once(page(MethodView, get=lambda self: "").as_view("page")),
    "a method": lambda: page(MethodView, get=flask_once(lambda self: "")).as_view("page"),
    "decorators": lambda: page(MethodView, get=lambda self: "", decorators=[flask_once]).as_view("page"),
    "a bound method for each request": lambda: lambda: flask_once(Shop().index)(),
}


class Shop:
    def index(self):
        return ""


@pytest.mark.parametrize("reach", [hidden, partial, lambda view: view], ids=["hidden", "partial", "routed"])
@pytest.mark.parametrize("kind", FLASK_VIEWS)
def test_the_quota_of_a_flask_view_holds(kind, reach):
    assert [200, 429] == statuses(flask_site(a=reach(FLASK_VIEWS[kind]())), "a", "a")


@pytest.mark.parametrize("inner", [respond_async, page(get=respond_async).as_view()], ids=["function", "class"])
async def test_the_quota_of_a_called_async_view_holds(inner):
    limited = once(inner)

    async def outer(request):
        return await limited(request)

    with serving(outer):
        assert [200, 429] == [(await AsyncClient().get("/")).status_code for _ in range(2)]


def test_a_view_has_one_count_whether_it_is_routed_or_called():
    login = once(respond)
    with django_site(login=login, signup=policy(quota="9/year")(hidden(login))):
        assert [200, 429, 429] == statuses(Client(), "signup", "login", "signup")

    app = flask_site()

    @flask_once
    @app.get("/login")
    def sign_in():
        return ""

    app.add_url_rule("/signup", "signup", FairQueue.policy(quota="9/year")(hidden(sign_in)))
    assert [200, 429, 429] == statuses(app, "signup", "login", "signup")


def test_a_called_view_does_not_lift_the_quota_of_its_path():
    with django_site(config={"routes": [{"path": "/*", "quota": "1/year"}]}, a=hidden(policy(quota="9/year")(respond))):
        assert [200, 429] == statuses(Client(), "a", "a")


def test_a_view_that_is_called_without_a_request_is_not_limited():
    view = once(respond)
    assert [200, 200] == [view(RequestFactory().get("/")).status_code for _ in range(2)]


def test_a_called_view_counts_for_the_customer_that_was_named_before():
    view = flask_once(lambda: "")

    def authenticated():
        set_customer(request, request.headers["x-api-key"])
        return view()

    app = flask_site(a=authenticated)
    assert [200, 200, 429] == [statuses(app, "a", headers={"x-api-key": key})[0] for key in "aba"]


def test_the_concurrency_of_a_called_view_is_that_of_the_customer_that_was_named_before():
    inner = []

    @FairQueue.policy(max_concurrent=1)
    def view():
        if "x-first" in request.headers:
            inner.extend(Context().run(statuses, app, "a", headers={"x-api-key": key})[0] for key in "ba")
        return ""

    def authenticated():
        set_customer(request, request.headers["x-api-key"])
        return view()

    app = flask_site(a=authenticated)
    app.config["EZTHROTTLE_MAX_WAIT"] = 0.05
    assert [200, 200, 429] == statuses(app, "a", headers={"x-api-key": "a", "x-first": "1"}) + inner


class SessionUser:
    is_authenticated = True

    def __init__(self, name):
        self.pk = name


def lazy_user(get_response):
    def load(request):
        request._cached_user = SessionUser(request.COOKIES["sessionid"])
        return request._cached_user

    def middleware(request):
        request.user = SimpleLazyObject(partial(load, request))
        return get_response(request)

    return middleware


def test_a_called_view_counts_for_the_user_of_the_session():
    with django_site([f"{__name__}.lazy_user"], a=hidden(once(respond))):
        sent = [statuses(Client(), "a", headers={"cookie": f"sessionid={name}"})[0] for name in "abab"]
    assert [200, 200, 429, 429] == sent


def test_a_called_view_runs_although_its_user_cannot_be_loaded(monkeypatch):
    monkeypatch.setattr(SessionUser, "__init__", lambda *_: 1 / 0)
    with django_site([f"{__name__}.lazy_user"], a=hidden(once(respond))):
        assert [200] == statuses(Client(), "a", headers={"cookie": "sessionid=a"})


@pytest.mark.parametrize("reach", [hidden, lambda view: view], ids=["hidden", "routed"])
def test_two_views_of_one_class_or_function_have_their_own_counts(reach):
    table = page()
    for make in (table.as_view, lambda: respond, lambda: partial(respond)):
        with django_site(a=reach(policy(quota="9/year")(make())), b=reach(once(make()))):
            assert [200, 200, 200, 429] == statuses(Client(), *"aabb")

    table = page(MethodView, get=lambda self: "")
    for make in (partial(table.as_view, "table"), lambda: partial(str)):
        app = flask_site(a=reach(FairQueue.policy(quota="9/year")(make())), b=reach(flask_once(make())))
        assert [200, 200, 200, 429] == statuses(app, *"aabb")


def test_a_view_keeps_the_name_of_its_running_windows_unless_it_has_shared_them():
    table = type("Ledgers", (page(),), {})
    views = [policy(quota=quota)(table.as_view()) for quota in ("9/minute", "9/month", "2/minute")]
    views.append(policy(quota="1/minute")(views[0]))
    names = [[link.path for link in policy_of(view, "GET", RoutePolicy()).quota.links()] for view in views]
    assert [["Ledgers"], ["Ledgers"], ["Ledgers#2"], ["Ledgers"]] == names


ONE_A_YEAR = {"tiers": {"unverified": {"quota": "1/year"}}}
EXEMPT_BESIDE_LIMITED = [200, 429, 200, 200]


def test_an_exempt_django_view_is_exempt_from_an_outer_queue():
    with django_site(config=ONE_A_YEAR, a=respond, b=exempt(respond)):
        transport = httpx.WSGITransport(WSGIFairQueue(WSGIHandler(), provider=provider()))
        assert EXEMPT_BESIDE_LIMITED == statuses(httpx.Client(transport=transport, base_url="http://shop"), *"aabb")


async def test_an_exempt_django_view_is_exempt_from_an_outer_asgi_queue():
    with django_site(config=ONE_A_YEAR, a=respond, b=exempt(page()).as_view()):
        transport = httpx.ASGITransport(ASGIFairQueue(ASGIHandler(), provider=provider()))
        client = httpx.AsyncClient(transport=transport, base_url="http://shop")
        assert EXEMPT_BESIDE_LIMITED == [(await client.get(name)).status_code for name in "aabb"]


class Slug(BaseConverter):
    def to_python(self, value):
        return value


@pytest.mark.parametrize("converters", [{}, {"slug": Slug}], ids=["", "own converter"])
def test_an_exempt_flask_view_is_exempt_from_an_outer_queue(converters):
    app = Flask("example")
    app.url_map.converters.update(converters)
    queue = FairQueue(app, **ONE_A_YEAR)
    app.add_url_rule("/a", "a", lambda: "")
    app.add_url_rule("/b", "b", queue.exempt(lambda: ""))
    transport = httpx.WSGITransport(WSGIFairQueue(app, provider=queue.provider_of(app)))
    assert EXEMPT_BESIDE_LIMITED == statuses(httpx.Client(transport=transport, base_url="http://shop"), *"aabb")
