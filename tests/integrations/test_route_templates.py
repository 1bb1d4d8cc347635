"""A request's route is the template of its framework."""

import random

import pytest

from testsupport.frameworks.django_project import hello, serving  # first: it configures Django

# isort: split
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.urls import include, path, re_path
from fastapi import APIRouter, FastAPI, Request
from fastapi.testclient import TestClient
from flask import Flask
from ninja import NinjaAPI
from rest_framework.routers import SimpleRouter
from rest_framework.viewsets import ViewSet
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Match, Route
from starlette.staticfiles import StaticFiles
from werkzeug.routing import BaseConverter
from werkzeug.test import Client

from ezthrottle_provider import ASGIFairQueue, Provider, WSGIFairQueue, set_cost
from ezthrottle_provider.inbound.middleware.starlette.router import router_of
from ezthrottle_provider.instrumentation import Finished
from ezthrottle_provider.testing import RecordingHook
from flask_ezthrottle import FairQueue

pytestmark = pytest.mark.unit

DJANGO_ROUTES = {
    "/v1/users/anna": "GET /v1/users/<name>",
    "/v1/files/a.csv": "GET /v1/files/<name>.csv",
    "/v1/books/dune/": "GET /v1/books/<pk>/",
    "/ninja/items/pen": "GET /ninja/items/<name>",
}


def finished_routes(hook):
    return [event.route for event in hook.events if isinstance(event, Finished)]


def routes_of(provider, client, paths):
    hook = RecordingHook()
    provider.hooks.add(hook)
    for one in paths:
        client.get(one).close()
    return dict(zip(paths, finished_routes(hook), strict=True))


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_fastapi_routes_are_found_through_routers_and_mounts(is_wrapped, tmp_path):
    app, router, provider = FastAPI(), APIRouter(prefix="/users"), Provider()
    router.get("/me")(lambda: None)
    router.get("/{name}")(lambda: None)
    app.include_router(router, prefix="/api/v1")
    app.post("/write")(lambda: None)
    app.mount("/shops/{shop}", Starlette(routes=[Route("/items/{id:int}", Response())]))
    app.mount("/static", StaticFiles(directory=tmp_path))
    app.mount("/bare", Response())
    if is_wrapped:
        app = ASGIFairQueue(app, provider=provider)
    else:
        app.add_middleware(ASGIFairQueue, provider=provider)

    expected = {
        "/api/v1/users/me": "GET /api/v1/users/me",
        "/api/v1/users/anna": "GET /api/v1/users/{name}",
        "/shops/acme/items/7": "GET /shops/{shop}/items/{id:int}",
        "/static/a/b.css": "GET /static/{path:path}",
        "/bare/orders/7": "GET /bare/orders/*",
        **dict.fromkeys(["/.env", "/write", "/shops/acme/other"], "(unmatched)"),
    }
    assert expected == routes_of(provider, TestClient(app), expected)


@pytest.mark.parametrize("seed", range(20))
def test_index_finds_the_route_that_starlette_finds(seed):
    seeded = random.Random(seed)
    parts = ["a", "b", "", "{N}", "{N:int}", "{N}.csv", "{N:path}"]
    templates = [
        "".join("/" + seeded.choice(parts).replace("N", name) for name in "xyz"[: seeded.randint(1, 3)])
        for _ in range(15)
    ]
    routes = [Route(one, hello, methods=[seeded.choice(["GET", "PUT"])]) for one in templates]
    router = router_of(Starlette(routes=routes))

    for _ in range(300):
        segments = seeded.choices(["a", "b", "", "7", "a.csv", "a\n", "\n", "{}"], k=seeded.randint(1, 4))
        prefix = seeded.choice(["", "", "/a", "/a/", "/"])
        scope = {"type": "http", "method": "GET", "path": "/" + "/".join(segments), "root_path": prefix}
        expected = next((route.path for route in routes if route.matches(scope)[0] is Match.FULL), None)
        assert expected == getattr(router.match(scope), "template", None)


def test_apps_that_share_a_provider_keep_their_routes_and_may_add_more():
    provider = Provider()
    for template in ("/{one}", "/{other}"):
        app = FastAPI()
        client = TestClient(ASGIFairQueue(app, provider=provider))
        client.get("/first")
        app.get(template)(lambda: None)
        assert {"/a": f"GET {template}"} == routes_of(provider, client, ["/a"])


def test_paths_that_middleware_rewrites_are_not_one_route():
    app = FastAPI()
    app.get("/{name}")(lambda: None)

    @app.middleware("http")
    async def strip_version(request, call_next):
        request.scope["path"] = request.scope["path"].removeprefix("/v1")
        return await call_next(request)

    queue = ASGIFairQueue(app)
    TestClient(queue).get("/v1/a")
    expected = {"/v1/a": "GET /v1/a", "/v1/b": "GET /v1/b"}
    assert expected == routes_of(queue.provider, TestClient(queue), expected)


def test_configured_pattern_names_events_but_spent_tokens_block_only_their_endpoint():
    app = FastAPI()
    app.get("/api/v1/documents/list")(lambda: None)

    @app.get("/api/v1/documents/summarize")
    def summarize(request: Request):
        set_cost(request, {"tokens": 100})

    tiers = {"default": {"quota": "100 tokens/hour"}}
    queue = ASGIFairQueue(app, trust_keys=True, tiers=tiers, routes=[{"path": "/api/*", "cost": 2}])
    client = TestClient(queue, headers={"x-api-key": "key"})
    hook = RecordingHook()
    queue.provider.hooks.add(hook)

    statuses = [client.get(f"/api/v1/documents/{name}").status_code for name in ["summarize", "list"] * 2]
    assert [200, 200, 429, 200] == statuses
    assert {"/api/*"} == {event.route for event in hook.events if hasattr(event, "route")}


@pytest.fixture(scope="module")
def django_urls():
    class Books(ViewSet):
        def retrieve(self, request, pk):
            return hello(request)

    def view(request, name: str):
        return hello(request)

    books = SimpleRouter()
    books.register("books", Books, "books")
    api = NinjaAPI(urls_namespace="templates")
    api.get("/items/{name}")(view)
    inner = [path("users/<name>", view), re_path(r"^files/(?P<name>(a|b)+)\.csv$", view), *books.urls]
    return path("v1/", include(inner)), path("ninja/", api.urls)


def test_django_routes_are_its_url_patterns(django_urls):
    with serving(*django_urls) as site:
        assert DJANGO_ROUTES == routes_of(site.provider, site.client, DJANGO_ROUTES)


async def test_async_django_routes_are_its_url_patterns(django_urls):
    with serving(*django_urls) as site:
        for one in DJANGO_ROUTES:
            await site.request_async(one)
        assert list(DJANGO_ROUTES.values()) == finished_routes(site.seen)


@pytest.mark.parametrize(
    ("client", "queue", "handler"), [(TestClient, ASGIFairQueue, ASGIHandler), (Client, WSGIFairQueue, WSGIHandler)]
)
def test_queue_in_front_of_django_finds_the_same_routes(django_urls, client, queue, handler):
    expected = {**DJANGO_ROUTES, "/v1/.env": "(unmatched)"}
    with serving(*django_urls, middleware=()):
        app = queue(handler())
        assert expected == routes_of(app.provider, client(app), expected)


BEHIND_A_CATCH_ALL = {"/orders/7": "GET /orders/*", "/reports": "GET /reports"}


def test_paths_behind_a_catch_all_of_starlette_are_not_one_route():
    queue = ASGIFairQueue(Starlette(routes=[Route("/{rest:path}", Response())]))
    assert BEHIND_A_CATCH_ALL == routes_of(queue.provider, TestClient(queue), BEHIND_A_CATCH_ALL)


def test_paths_behind_a_catch_all_of_flask_are_not_one_route():
    app, provider = Flask("example"), Provider()
    app.get("/<path:rest>")(lambda rest: "")
    FairQueue(app, provider=provider)
    assert BEHIND_A_CATCH_ALL == routes_of(provider, Client(app), BEHIND_A_CATCH_ALL)


@pytest.mark.parametrize(("kind", "pattern"), [(path, "<path:rest>"), (re_path, "^(?P<rest>.*)$"), (re_path, "^.*$")])
def test_paths_behind_a_catch_all_of_django_are_not_one_route(kind, pattern):
    with serving(kind(pattern, lambda request, rest="": hello(request))) as site:
        assert BEHIND_A_CATCH_ALL == routes_of(site.provider, site.client, BEHIND_A_CATCH_ALL)


@pytest.mark.parametrize("setup", ["extension", "wsgi_app", "around"])
def test_flask_routes_are_its_rules(setup):
    app, provider = Flask("example"), Provider()
    app.get("/v1/users/<name>")(lambda name: "")
    if setup == "extension":
        FairQueue(app, provider=provider)
    elif setup == "wsgi_app":
        app.wsgi_app = WSGIFairQueue(app.wsgi_app, provider=provider)
    else:
        app = WSGIFairQueue(app, provider=provider)

    expected = {"/v1/users/anna": "GET /v1/users/<name>", "/.env": "(unmatched)", "/admin": "(unmatched)"}
    assert expected == routes_of(provider, Client(app), expected)


def test_queue_in_front_of_flask_runs_no_converter_of_the_app():
    loaded = []

    class User(BaseConverter):
        def to_python(self, value):
            loaded.append(value)

    app = Flask("example")
    app.url_map.converters["user"] = User
    app.get("/<user:user>")(lambda user: "")
    Client(WSGIFairQueue(app)).get("/anna").close()
    assert ["anna"] == loaded
