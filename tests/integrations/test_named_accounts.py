"""Whose quota a request uses when the app, its framework, or both name somebody."""

from types import SimpleNamespace

import pytest

from testsupport.frameworks.django_project import FAIR_QUEUE, serving  # first: it configures Django

# isort: split
from django.contrib.auth import login
from django.contrib.auth.models import User
from django.http import HttpResponse
from django.urls import path
from fastapi import FastAPI, Request
from flask import Flask, request
from rest_framework.authentication import BaseAuthentication
from rest_framework.decorators import api_view, authentication_classes
from rest_framework.response import Response
from starlette.authentication import AuthCredentials, AuthenticationBackend, SimpleUser
from starlette.middleware.authentication import AuthenticationMiddleware
from starlette.testclient import TestClient

from django_ezthrottle.decorators import policy
from ezthrottle_provider import Customer, Provider, set_cost, set_customer, take_quota
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware

pytestmark = pytest.mark.slow

ADA = {"authorization": "Bearer ada"}
THREE = {"default": {"quota": "3/hour"}, "unverified": {"quota": "2/hour"}}


class ByToken(AuthenticationBackend):
    async def authenticate(self, connection):
        return AuthCredentials(), SimpleUser(connection.headers["authorization"].split()[1])


class RestByToken(BaseAuthentication):
    def authenticate(self, request):
        return SimpleNamespace(is_authenticated=True, pk=request.headers["authorization"].split()[1]), None


def statuses(client, url, times, headers=ADA, method="get"):
    return [getattr(client, method)(url, headers=headers).status_code for _ in range(times)]


def name_organisation(request, organisation):
    if organisation != "me":
        set_customer(request, request.headers.get("x-organisation", organisation))


def fastapi_app(handle, backend=None, *, is_outside=False, **options):
    app = FastAPI()

    @app.api_route("/{name}", methods=["GET", "POST"])
    def view(request: Request, name: str):
        handle(request, name)

    if backend and not is_outside:
        app.add_middleware(AuthenticationMiddleware, backend=backend)
    app.add_middleware(FairQueueMiddleware, provider=Provider(clock=FakeClock(), **options))
    if backend and is_outside:
        app.add_middleware(AuthenticationMiddleware, backend=backend)
    return app


def flask_app(handle, **options):
    app = Flask(__name__)
    app.add_url_rule("/<name>", "view", lambda name: handle(request, name) or "", methods=["GET", "POST"])
    FairQueue(app, clock=FakeClock(), **options)
    return app


@pytest.fixture
def client_of(request):
    """Make a client for an app whose view calls ``handle(request, name)``."""

    def make(kind, handle, **options):
        if kind == "flask":
            return flask_app(handle, **options).test_client()
        if kind.startswith(("fastapi", "starlette")):
            backend = None if kind == "fastapi" else ByToken()
            return TestClient(fastapi_app(handle, backend, is_outside=kind.endswith("outside"), **options))

        def view(request, name):
            handle(request, name)
            return Response() if kind == "rest-user" else HttpResponse()

        if kind == "rest-user":
            view = api_view(["GET", "POST"])(authentication_classes([RestByToken])(view))
        context = serving(path("<name>", view), trust_keys=False, **options)
        request.addfinalizer(lambda: context.__exit__(None, None, None))
        return context.__enter__().client

    return make


WITHOUT_USERS = ["fastapi", "flask", "django"]
WITH_USERS = ["starlette-user-inside", "starlette-user-outside", "rest-user"]


@pytest.mark.parametrize(("by", "method"), [("path", "post"), ("header", "get")])
@pytest.mark.parametrize("kind", [*WITHOUT_USERS, *WITH_USERS])
def test_one_user_draws_on_separate_quotas_of_two_organisations(client_of, kind, by, method):
    client = client_of(kind, name_organisation, tiers=THREE)

    def send_request(organisation, times):
        url, headers = (f"/{organisation}", ADA) if by == "path" else ("/a", {**ADA, "x-organisation": organisation})
        return statuses(client, url, times, headers, method)

    assert [200, 200, 200, 429, 429, 429] == send_request("acme", 6)
    assert ([200], [429], [200, 200, 429]) == (
        send_request("globex", 1),
        send_request("acme", 1),
        send_request("globex", 3),
    )


@pytest.mark.parametrize("kind", WITH_USERS)
def test_request_that_names_no_organisation_does_not_lift_its_quota(client_of, kind):
    client = client_of(kind, name_organisation, tiers=THREE)
    assert [200, 200, 200, 429] == statuses(client, "/acme", 4)
    statuses(client, "/me", 1)
    assert [429, 429, 429] == statuses(client, "/acme", 3)


@pytest.mark.parametrize("is_known", [True, False])
@pytest.mark.parametrize("kind", WITH_USERS)
def test_named_organisation_is_served_when_the_users_own_quota_is_used_up(client_of, kind, is_known):
    client = client_of(kind, name_organisation, tiers=THREE)
    if is_known:
        assert [200] == statuses(client, "/other", 1, {"authorization": "Bearer bob", "x-organisation": "globex"})
        assert [200] == statuses(client, "/acme", 1, {"authorization": "Bearer bob", "x-organisation": "globex"})
    assert [200, 200, 200, 429, 429] == statuses(client, "/me", 5)
    assert [200, 200, 200, 429] == statuses(client, "/acme", 4)
    assert [429] == statuses(client, "/me", 1)


@pytest.mark.extended
@pytest.mark.parametrize("is_outside", [False, True])
def test_users_of_one_mcp_client_have_a_quota_each(is_outside):
    from mcp.server.auth.middleware.bearer_auth import BearerAuthBackend  # here, because it takes 1.5 s
    from mcp.server.auth.provider import AccessToken

    class Verifier:
        async def verify_token(self, token):
            return AccessToken(token=token, client_id="desktop", scopes=[], subject=token.partition(".")[0])

    app = fastapi_app(lambda *_: None, BearerAuthBackend(Verifier()), is_outside=is_outside, tiers=THREE)
    client = TestClient(app)
    for user in ("ada", "bob"):
        responses = [client.post("/mcp", headers={"authorization": f"Bearer {user}.{n}"}) for n in range(6)]
        assert 3 == [response.status_code for response in responses].count(200)


@pytest.mark.parametrize("options", [{}, {"identify": "user"}])
@pytest.mark.parametrize("keeps_cookies", [False, True])
def test_sign_up_that_logs_its_user_in_counts_for_the_address(options, keeps_cookies, monkeypatch):
    users = []
    monkeypatch.setattr(User, "save", lambda *args, **kwargs: None)
    monkeypatch.setattr("django.contrib.auth.get_user", lambda request: SimpleNamespace(is_authenticated=False))

    @policy(quota="2/hour")
    def sign_up(request):
        users.append(User(pk=len(users) + 1, username="new"))
        login(request, users[-1], backend="django.contrib.auth.backends.ModelBackend")
        return HttpResponse()

    sessions = "django.contrib.sessions.middleware.SessionMiddleware"
    middleware = [sessions, "django.contrib.auth.middleware.AuthenticationMiddleware", FAIR_QUEUE]
    with serving(sign_up, middleware=middleware, trust_keys=False, **options) as site:
        for _ in range(5):
            site.client.post("/")
            if not keeps_cookies:
                site.client.cookies.clear()
    assert 2 == len(users)


def naming_middleware(get_response):
    return lambda request: set_customer(request, "acme") or get_response(request)


def test_middleware_before_the_queue_names_the_customer():
    ran = []
    fastapi = fastapi_app(lambda *_: ran.append(1), tiers=THREE)
    flask = flask_app(lambda *_: ran.append(1), tiers=THREE)
    inner = flask.wsgi_app
    flask.wsgi_app = lambda environ, start: set_customer(environ, "acme") or inner(environ, start)

    @fastapi.middleware("http")
    async def authenticate(request, call_next):
        set_customer(request, "acme")
        return await call_next(request)

    view = path("a", lambda request: ran.append(1) or HttpResponse())
    with serving(view, middleware=[f"{__name__}.naming_middleware", FAIR_QUEUE], trust_keys=False, tiers=THREE) as site:
        for client in (TestClient(fastapi), flask.test_client(), site.client):
            assert [200, 200, 200, 429, 429] == statuses(client, "/a", 5, {}, "post")
    assert 9 == len(ran)


@pytest.mark.parametrize("tiers", [{}, {"default": {"quota": "1/hour"}}, {"default": {"quota": "9/hour"}}])
@pytest.mark.parametrize("through", ["resolve", "set_customer"])
@pytest.mark.parametrize("kind", WITHOUT_USERS)
def test_customers_own_quota_holds_from_the_first_request(client_of, kind, through, tiers):
    acme = Customer("acme", quota="3/hour;100/day")
    if through == "resolve":
        client = client_of(kind, lambda *_: None, identify="bearer", resolve=lambda key: acme, tiers=tiers)
    else:
        client = client_of(kind, lambda request, _: set_customer(request, acme), tiers=tiers)
    assert [200, 200, 200, 429, 429] == statuses(client, "/a", 5)


@pytest.mark.parametrize("kind", WITHOUT_USERS)
def test_customers_own_quota_in_a_unit_holds_from_the_first_request(client_of, kind):
    def handle(request, _):
        set_customer(request, Customer("acme", quota="100 tokens/hour"))
        set_cost(request, {"tokens": 50})

    client = client_of(kind, handle)
    responses = []
    for _ in range(4):
        responses.append(client.get("/a", headers=ADA))
        responses[-1].close()
    assert [200, 200, 429, 429] == [response.status_code for response in responses]


@pytest.mark.parametrize("kind", WITHOUT_USERS)
def test_customer_that_upgrades_is_served_at_once(client_of, kind):
    plan = ["2/hour"]
    client = client_of(kind, lambda request, _: set_customer(request, Customer("acme", quota=plan)))
    assert [200, 200, 429, 429] == statuses(client, "/a", 4)
    plan[:] = ["4/hour"]
    assert [200, 200, 429] == statuses(client, "/a", 3)


@pytest.mark.parametrize(("unit", "warnings"), [("tokens", 0), ("token", 1)])
@pytest.mark.parametrize("report", [take_quota, set_cost])
def test_unit_without_a_quota_warns_once(client_of, report, unit, warnings, caplog):
    def handle(request, _):
        set_customer(request, "acme")
        report(request, {unit: 1})

    statuses(client_of("fastapi", handle, tiers={"default": {"quota": "9 tokens/hour"}}), "/a", 3)
    assert warnings == caplog.text.count("W039")


@pytest.mark.parametrize(("route", "warnings"), [("/a", 1), ("/b", 0)])
def test_view_quota_that_replaces_a_route_quota_warns_once(route, warnings, caplog):
    view = policy(quota="9/hour")(lambda request: HttpResponse())
    with serving(path("a", view), routes=[{"path": route, "quota": "1/hour"}]) as site:
        assert [200, 200, 200] == statuses(site.client, "/a", 3)
    assert warnings == caplog.text.count("W040")
