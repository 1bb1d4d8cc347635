"""Each way to set a limit, in each framework and each place of the middleware: the limit holds, or is refused."""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import flask
import httpx
import pytest
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.test import override_settings
from django.urls import path as route
from fastapi import Depends, FastAPI, Request, Response
from fastapi.testclient import TestClient

import django_ezthrottle.conf
import django_ezthrottle.decorators
import starlette_ezthrottle
from ezthrottle_provider import ASGIFairQueue, ConfigError, Customer, Provider, WSGIFairQueue, set_customer, take_quota
from flask_ezthrottle import FairQueue
from testsupport.frameworks.django_project import FAIR_QUEUE

REQUESTS = 4
KEY = {"x-api-key": "acme"}


@dataclass
class Way:
    """A way to let two of ``REQUESTS`` requests pass."""

    config: dict = field(default_factory=dict)
    file: str = ""
    policy: dict = field(default_factory=dict)
    plan: dict = field(default_factory=dict)
    call: dict | None = None
    in_middleware: bool = False
    path: str = "/api/login"
    status: int = 200
    at_once: bool = False
    reach: Callable = lambda view: view  # what a URL of Django or Flask names, given the view with its policy


def tier(**limits):
    return {"tiers": {"default": limits}}


def routes(*entries):
    return {"routes": list(entries)}


def plainly_decorated(view):
    return lambda *arguments: view(*arguments)


def called_twice(view):
    return lambda *arguments: view(*arguments) and view(*arguments)


RATE = {"rps": 0.001, "burst": 2}
BY_KEY = {"key": "ada", "quota": "2/year"}
WIDE, NARROW = {"path": "/api/*"}, {"path": "/api/login"}
WAYS = {
    "a tier's quota": Way(tier(quota="2/year")),
    "a tier's rate": Way(tier(**RATE)),
    "a tier's concurrency": Way(tier(max_concurrent=2), at_once=True),
    "a tier in other letters": Way({"tiers": {"free": {"quota": "2/year"}, "pro": {}}}, plan={"tier": "FREE"}),
    "a misspelt tier's quota": Way({"tiers": {"free": {"quota": "2/year"}, "pro": {}}}, plan={"tier": "fre"}),
    "a misspelt tier's rate": Way({"tiers": {"free": RATE, "pro": {"rps": 99, "burst": 9}}}, plan={"tier": "fre"}),
    "a listed customer's quota": Way({"customers": {"acme": {"quota": "2/year"}}}),
    "the file beside the app": Way(file='[inbound.tiers.default]\nquota = "2/year"'),
    "a route's quota": Way(routes(NARROW | {"quota": "2/year"})),
    "a route's concurrency": Way(routes(NARROW | {"max_concurrent": 2}), at_once=True),
    "a wide route's quota": Way(routes(NARROW | {"cost": 2}, WIDE | {"quota": "2/year"})),
    "a wide route's concurrency": Way(routes(NARROW | {"cost": 2}, WIDE | {"max_concurrent": 2}), at_once=True),
    "a guard below a route of one method": Way(
        routes(WIDE | {"methods": ["GET"], "quota": "9/year"}, NARROW | {"quota": "2/year"})
    ),
    "a view's quota": Way(policy={"quota": "2/year"}),
    "a view's quota on failures": Way(policy={"quota": "2/year", "quota_statuses": [401]}, status=401),
    "a view's concurrency": Way(policy={"max_concurrent": 2}, at_once=True),
    "a view's concurrency beside a plan": Way(
        tier(rps=0.001, burst=REQUESTS, max_concurrent=REQUESTS), policy={"max_concurrent": 2}, at_once=True
    ),
    "a view's quota below a plain decorator": Way(policy={"quota": "2/year"}, reach=plainly_decorated),
    "a view's quota behind partial": Way(policy={"quota": "2/year"}, reach=partial),
    "a called view's quota beside a plan and a route": Way(
        tier(quota="9/year") | routes(WIDE | {"quota": "9/year"}), policy={"quota": "2/year"}, reach=called_twice
    ),
    "a called view's quota on failures": Way(
        policy={"quota": "2/year", "quota_statuses": [401]}, status=401, reach=plainly_decorated
    ),
    "a called view's quota without a slot": Way(
        routes(WIDE | {"hold": "none"}), policy={"quota": "2/year"}, reach=plainly_decorated
    ),
    "a called view's concurrency": Way(policy={"max_concurrent": 2}, at_once=True, reach=plainly_decorated),
    "a view's quota on an exempt path": Way({"exempt": ["/api/*"]}, policy={"quota": "2/year"}),
    "a Customer's quota": Way(plan={"quota": "2/year"}),
    "a Customer's rate": Way(plan=RATE),
    "a Customer's concurrency": Way(plan={"max_concurrent": 2}, at_once=True),
    "take_quota": Way(tier(quota="2 logins/year"), call={}),
    "take_quota with a key": Way(call=BY_KEY),
    "take_quota with a key in middleware": Way(call=BY_KEY, in_middleware=True),
    "a plan on the path of a probe": Way(tier(quota="2/year"), path="/metrics"),
    "a rate below the path of a probe": Way(tier(**RATE), path="/health/records"),
    "a route on the path of a probe": Way(routes({"path": "/ready", "quota": "2/year"}), path="/ready"),
    "a view on the path of a probe": Way(policy={"quota": "2/year"}, path="/ready"),
}


class App:
    """The view and the middleware of one way."""

    current: App

    def __init__(self, way):
        self.way = way
        self.options = {"max_wait": 0.2, **way.config}
        self.headers = {}
        self.may_end = threading.Event()
        self.running = threading.Semaphore(0)
        App.current = self

    def view(self, request):
        if "x-api-key" in request.headers:
            set_customer(request, Customer("acme", **self.way.plan))
        if self.way.call is not None and not self.way.in_middleware:
            take_quota(request, {"logins": 1}, **self.way.call)
        self.running.release()
        assert not self.way.at_once or self.may_end.wait(20)
        return self.way.status

    def middleware(self, request):
        if self.way.in_middleware:
            take_quota(request, {"logins": 1}, **self.way.call)


METHODS = ["GET", "POST", "OPTIONS"]


def fastapi_app(app, place, stack):
    def view(request: Request):
        return Response(status_code=app.view(request), headers=app.headers)

    async def middleware(request, call_next):
        app.middleware(request)
        return await call_next(request)

    api = FastAPI()
    policies = [Depends(starlette_ezthrottle.policy(**app.way.policy))] if app.way.policy else []
    api.add_api_route(app.way.path, view, methods=METHODS, dependencies=policies)
    provider = stack.enter_context(closing(Provider(**app.options)))
    if place != "plain":
        api.add_middleware(starlette_ezthrottle.FairQueueMiddleware, provider=provider)
    if app.way.in_middleware:
        api.middleware("http")(middleware)
    return api if place == "own" else ASGIFairQueue(api, provider=provider)


def flask_app(app, place, stack):
    def view():
        return "", app.view(flask.request), app.headers

    site = flask.Flask("example")
    site.testing = True
    provider = stack.enter_context(closing(Provider(**app.options)))
    FairQueue(site, provider=provider)
    site.url_value_preprocessor(lambda *_: app.middleware(flask.request))
    site.add_url_rule(app.way.path, "view", app.way.reach(FairQueue.policy(**app.way.policy)(view)), methods=METHODS)
    return site if place == "own" else WSGIFairQueue(site, provider=provider)


def django_middleware(get_response):
    return lambda request: App.current.middleware(request) or get_response(request)


def django_app(app, place, stack, handler=WSGIHandler, queue=WSGIFairQueue):
    @django_ezthrottle.decorators.policy(**app.way.policy)
    def view(request):
        return HttpResponse(status=app.view(request), headers=app.headers)

    middleware = [f"{__name__}.django_middleware"] * app.way.in_middleware + [FAIR_QUEUE]
    settings = {
        "ROOT_URLCONF": (route(app.way.path[1:], app.way.reach(view)),),
        "MIDDLEWARE": middleware,
        "EZTHROTTLE": app.options,
    }
    stack.enter_context(override_settings(**settings, DEBUG_PROPAGATE_EXCEPTIONS=True))
    return handler() if place == "own" else queue(handler(), provider=django_ezthrottle.conf.provider())


def django_asgi_app(app, place, stack):
    return django_app(app, place, stack, ASGIHandler, ASGIFairQueue)


FRAMEWORKS = {"fastapi": fastapi_app, "flask": flask_app, "django": django_app, "django-asgi": django_asgi_app}
# The framework's "own" middleware, the "plain" one around the app, or "both".
PLACES = [(framework, place) for framework in FRAMEWORKS for place in ("own", "both")] + [("fastapi", "plain")]


@pytest.fixture(params=PLACES, ids=" ".join)
def start(request, tmp_path, monkeypatch):
    """A function that starts an ``App``, and returns a function that sends it a request from any thread."""
    framework, place = request.param
    monkeypatch.chdir(tmp_path)

    def start(app):
        if app.way.file:
            Path("ezthrottle.toml").write_text(app.way.file)
        served = FRAMEWORKS[framework](app, place, stack)
        options = {"base_url": "http://shop", "headers": {"cookie": ""}}
        if framework in ("flask", "django"):
            client = httpx.Client(transport=httpx.WSGITransport(served), **options)
            return lambda method="GET", **more: Context().run(client.request, method, app.way.path, **more)

        client = httpx.AsyncClient(transport=httpx.ASGITransport(served), **options)
        loop = asyncio.new_event_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        for step in (loop.close, thread.join, lambda: loop.call_soon_threadsafe(loop.stop)):
            stack.callback(step)
        return lambda method="GET", **more: asyncio.run_coroutine_threadsafe(
            client.request(method, app.way.path, **more), loop
        ).result()

    with ExitStack() as stack:
        yield start


def statuses(send, **request):
    return [send(**request).status_code for _ in range(REQUESTS)]


@pytest.mark.slow
@pytest.mark.parametrize("name", WAYS)
def test_a_limit_holds(start, name):
    way = WAYS[name]
    app = App(way)
    send = start(app)
    if not way.at_once:
        assert [way.status] * 2 + [429] * 2 == statuses(send, headers=KEY)
        return

    with ThreadPoolExecutor(2) as threads:
        first = []
        for _ in range(2):
            first.append(threads.submit(send, headers=KEY))
            assert app.running.acquire(timeout=20)
        later = [send(headers=KEY).status_code for _ in range(2)]
        app.may_end.set()
    assert [200, 200, 429, 429] == [one.result().status_code for one in first] + later


def test_control_without_a_limit_all_requests_pass(start):
    assert [200] * REQUESTS == statuses(start(App(Way())), headers=KEY)


@pytest.mark.slow
def test_a_request_waits_for_the_concurrency_of_its_view(start):
    app = App(Way({"max_wait": 20}, policy={"max_concurrent": 1}, at_once=True))
    send = start(app)
    with ThreadPoolExecutor(2) as threads:
        both = [threads.submit(send, headers=KEY) for _ in range(2)]
        assert app.running.acquire(timeout=20)
        time.sleep(0.1)
        has_second_started = app.running.acquire(blocking=False)
        app.may_end.set()
    assert (False, [200, 200]) == (has_second_started, [one.result().status_code for one in both])


@pytest.mark.parametrize(
    ("way", "fix"),
    [
        (Way(routes(WIDE | {"cost": 2}, NARROW | {"quota": "2/year"})), 'move it above "/api/\\*"'),
        (Way(routes(NARROW | {"quota": "2/year"}) | {"exempt": ["/api/*"]}), "remove it from exempt"),
        (Way({"trust_keys": True}, plan={"quota": "2/year"}), "remove trust_keys"),
    ],
)
def test_a_limit_that_cannot_hold_is_refused_with_its_fix(start, way, fix):
    with pytest.raises(ConfigError, match=f"E027.*{fix}"):
        start(App(way))(headers=KEY)


def test_a_narrow_route_can_give_up_the_quota_of_a_wide_one(start):
    way = Way(routes(NARROW | {"quota": []}, WIDE | {"quota": "2/year"}))
    assert [200] * REQUESTS == statuses(start(App(way)), headers=KEY)


ANONYMOUS = {"tiers": {"unverified": {"quota": "2/year", **RATE}}, **routes({"path": "/*", "quota": "2/year"})}
PREFLIGHT = {"access-control-request-method": "GET"}


@pytest.mark.parametrize(
    ("path", "request_", "passed"),
    [
        ("/health", {}, REQUESTS),
        ("/health", {"method": "OPTIONS"}, REQUESTS),
        ("/health/live", {"params": {"full": 1}}, REQUESTS),
        ("/metrics", {"headers": {"authorization": "Bearer scraper"}}, REQUESTS),
        ("/metrics", {"method": "POST"}, 2),
        ("/health/records/17", {}, 2),
        ("/search", {"method": "OPTIONS", "headers": PREFLIGHT | {"authorization": "Bearer invented"}}, 2),
        ("/search", {"method": "OPTIONS", "headers": PREFLIGHT, "content": b"password"}, 2),
    ],
)
def test_only_probes_escape_the_limits_of_anonymous_callers(start, path, request_, passed):
    assert passed == statuses(start(App(Way(ANONYMOUS, path=path))), **request_).count(200)


OFFICE = {"tiers": {"office": {"quota": "3/year"}, "unverified": {"quota": "1/year"}}}


@pytest.mark.parametrize(
    ("customers", "passed"),
    [
        ({"ip:127.0.0.1": {"tier": "office"}}, 3),
        ({"ip:127.0.0.0/24": {"tier": "office"}}, 3),
        ({"ip:127.0.0.0/8": {"tier": "office"}, "ip:127.0.0.0/24": {"quota": "2/year"}}, 2),
        ({"ip:127.0.0.0/24": {"weight": 2}}, 1),
        ({"ip:127.0.1.0/24": {"tier": "office"}}, 1),
    ],
)
def test_an_address_has_the_plan_of_its_smallest_listed_network(start, customers, passed):
    assert passed == statuses(start(App(Way(OFFICE | {"customers": customers})))).count(200)


@pytest.mark.parametrize(
    ("config", "passed"),
    [
        ({"customers": {"ip:127.0.0.0/24": {"exempt": True}}}, REQUESTS),
        ({"customers": {"ip:127.0.0.0/24": {"tier": "office"}}}, REQUESTS),
        ({"customers": {"ip:127.0.0.0/24": {"exempt": True, "quota": "3/year"}}}, 3),
        ({"customers": {"ip:127.0.1.0/24": {"exempt": True}}}, 1),
    ],
)
def test_an_exempt_network_is_free_of_the_limits_of_tiers_routes_and_views(start, config, passed):
    tiers = {"tiers": ANONYMOUS["tiers"] | {"office": {"exempt": True}}}
    app = App(Way(ANONYMOUS | tiers | config, policy={"quota": "1/year"}))
    assert passed == statuses(start(app)).count(200)


@pytest.mark.parametrize(
    ("config", "plan"),
    [({"customers": {"acme": {"exempt": True}}}, {}), ({}, {"tier": "partner"})],
    ids=["entry", "tier"],
)
def test_an_exempt_customer_is_free_of_them_too(start, config, plan):
    tiers = {"tiers": {"default": {"quota": "2/year", **RATE}, "partner": {"exempt": True}}}
    app = App(Way(tiers | routes(WIDE | {"quota": "2/year"}) | config, policy={"quota": "1/year"}, plan=plan))
    assert [200] * REQUESTS == statuses(start(app), headers=KEY)


def test_a_customer_in_an_exempt_network_keeps_its_plan(start):
    app = App(Way(tier(quota="2/year") | {"customers": {"ip:127.0.0.0/24": {"exempt": True}}}))
    assert [200, 200, 429, 429] == statuses(start(app), headers=KEY)


def test_the_guard_of_an_account_holds_against_an_exempt_network(start):
    app = App(Way({"customers": {"ip:127.0.0.0/24": {"exempt": True}}}, call=BY_KEY))
    assert [200, 200, 429, 429] == statuses(start(app))


@pytest.mark.parametrize(
    ("caching", "has_ours"), [("public, max-age=9", False), ("s-maxage=9", False), ("private, max-age=9", True)]
)
def test_a_response_for_shared_caches_has_nothing_of_its_customer(start, caching, has_ours):
    app = App(Way(tier(quota="9/year")))
    app.headers = {"Cache-Control": caching}
    headers = start(app)(headers=KEY).headers
    assert [has_ours] * 2 == [name in headers for name in ("ratelimit", "x-ezthrottle-rps")]


def test_no_rate_header_is_sent_twice(start):
    app = App(Way(tier(quota="9/year") | {"headers": ["ezthrottle", "ratelimit", "x-ratelimit"]}))
    app.headers = {"X-RateLimit-Limit": "7", "X-EZTHROTTLE-RPS": "1", "RateLimit": '"own";r=1'}
    headers = start(app)(headers=KEY).headers
    assert (["7"], ["1"]) == (headers.get_list("x-ratelimit-limit"), headers.get_list("x-ezthrottle-rps"))
    [items] = headers.get_list("ratelimit")
    assert items.startswith('"own";r=1, "quota";r=8')


@pytest.mark.parametrize("framework", ["fastapi", "flask"])
@pytest.mark.parametrize(("methods", "served"), [(["GET"], 2), (["GET", "OPTIONS"], 0)])
def test_a_preflight_with_the_key_in_its_query_is_free_unless_the_handler_takes_it(framework, methods, served):
    options = {"identify": f"{__name__}:key_in_query", "resolve": Customer, **tier(quota="2/year")}
    if framework == "flask":
        site = flask.Flask("example")
        FairQueue(site, **options)
        site.add_url_rule("/", "view", str, methods=methods)
        client = httpx.Client(transport=httpx.WSGITransport(site), base_url="http://shop")
    else:
        api = FastAPI()
        api.add_api_route("/", lambda: "", methods=methods)
        client = TestClient(ASGIFairQueue(api, **options))

    for _ in range(REQUESTS):
        client.options("/?acme", headers=PREFLIGHT)
    assert served == [client.get("/?acme").status_code for _ in range(REQUESTS)].count(200)


def key_in_query(headers, scope):
    return scope["query_string"].decode()
