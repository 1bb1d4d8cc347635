"""``policy(quota=...)`` as a FastAPI dependency, on routes and routers."""

from copy import deepcopy
from typing import Annotated

import pytest
from fastapi import APIRouter, Depends, FastAPI, Header, HTTPException, Request, WebSocket, WebSocketDisconnect
from fastapi.responses import Response
from fastapi.routing import APIRoute
from fastapi.testclient import TestClient
from starlette.routing import Match

from ezthrottle_provider import ConfigError, Customer, set_customer, take_quota
from starlette_ezthrottle import FairQueueMiddleware, policy

pytestmark = [pytest.mark.unit, pytest.mark.slow]


def limit(quota, **options):
    return Depends(policy(quota=quota, **options))


def make_app(**options):
    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, **options)
    return app


def add(router, path, *dependencies):
    router.get(path, dependencies=dependencies)(lambda: None)


def get(app, *paths, key="free"):
    client = TestClient(app, headers={"x-api-key": key})
    return [client.get(path).status_code for path in paths]


def authenticate(request: Request, x_api_key: str = Header("")):
    if x_api_key == "wrong":
        raise HTTPException(401)
    set_customer(request, Customer(x_api_key, tier=x_api_key))


@pytest.mark.parametrize("strategy", ["fixed-window", "moving-window", "sliding-window-counter"])
@pytest.mark.parametrize("order", [1, -1])
def test_quota_holds_before_and_after_authentication(order, strategy):
    app = make_app(tiers={"free": {}, "pro": {}})
    add(app, "/a", *[Depends(authenticate), limit("2/hour", strategy=strategy)][::order])
    add(app, "/b", *[Depends(authenticate), limit("2/hour", strategy=strategy, quota_statuses=[401])][::order])

    assert [200, 200, 429] == get(app, *["/a"] * 3) == get(app, *["/a"] * 3, key="pro")
    assert [200, 200, 200] == get(app, *["/b"] * 3)
    assert [401, 401, 429] == get(app, *["/b"] * 3, key="wrong")


def test_each_route_has_one_counter_for_all_its_paths(caplog):
    app = make_app()
    shared = policy(quota="1/hour", cost=2)
    add(app, "/a/free")
    add(app, "/a/{name}", Depends(shared))
    add(app, "/b", Depends(shared))

    assert 405 == TestClient(app).post("/b").status_code
    assert [200, 429, 200, 200, 429] == get(app, "/a/x", "/a/y", "/a/free", "/b", "/b")
    assert "no effect on" not in caplog.text


def head(app, *paths):
    client = TestClient(app, headers={"x-api-key": "free"})
    return [client.head(path).status_code for path in paths]


class MatchingRoute(APIRoute):
    def matches(self, scope):
        return super().matches(scope)


@pytest.mark.parametrize("route_class", [APIRoute, MatchingRoute])
@pytest.mark.parametrize("path", ["/a", "/included/nested/a", "/mounted/a"])
def test_head_request_counts_for_the_quota_of_the_get_handler_that_it_runs(path, route_class):
    app, mounted, included, nested = make_app(), FastAPI(), APIRouter(), APIRouter()
    for router in (app.router, mounted.router, nested):
        router.route_class = route_class
        router.post("/a")(lambda: None)
        add(router, "/a", limit("2/hour"))
    included.include_router(nested, prefix="/nested")
    app.include_router(included, prefix="/included")
    app.mount("/mounted", mounted)

    assert [200] == get(app, path)
    assert [200, 429] == head(app, path, path)
    assert [429] == get(app, path)


def test_included_route_that_chooses_its_requests_has_the_quota_only_for_those():
    class FreeRoute(APIRoute):
        def matches(self, scope):
            return super().matches(scope) if (b"x-api-key", b"free") in scope["headers"] else (Match.NONE, {})

    app, free, others = make_app(), APIRouter(route_class=FreeRoute), APIRouter()
    add(free, "/a", limit("2/hour"))
    add(others, "/a", limit("1/hour"))
    app.include_router(free, prefix="/v1")
    app.include_router(others, prefix="/v1")

    assert [200, 429] == get(app, "/v1/a", "/v1/a", key="pro")
    assert [200, 200, 429] == get(app, *["/v1/a"] * 3)


def test_head_request_that_has_a_route_of_its_own_does_not_count_for_get():
    app = make_app()
    add(app, "/a", limit("1/hour"))
    add(app, "/files/a", limit("1/hour"))
    app.head("/{name}")(lambda: None)
    app.mount("/files", Response())

    assert [200] * 4 == head(app, "/a", "/a", "/files/a", "/files/a")
    assert [200, 200] == get(app, "/a", "/files/a")


@pytest.mark.parametrize("place", ["router", "include_router"])
def test_routes_share_the_quota_of_their_router_unless_they_have_their_own(caplog, place):
    app = FastAPI(dependencies=[limit("1/hour")])
    app.add_middleware(FairQueueMiddleware)
    add(app, "/top")
    for prefix in ("/x", "/ü☃"):
        quota = [limit("2/hour")]
        router = APIRouter(prefix=prefix, dependencies=quota if place == "router" else [])
        add(router, "/a")
        add(router, "/b")
        add(router, "/own", limit("3/hour"))
        app.include_router(router, prefix="/v1", dependencies=[] if place == "router" else quota)

    assert [200, 429] == get(app, "/top", "/top")
    assert [200, 200, 429] == get(app, "/v1/x/a", "/v1/x/b", "/v1/x/a") == get(app, *["/v1/ü☃/a"] * 3)
    assert [200, 200, 200, 429] == get(app, *["/v1/x/own"] * 4)
    assert "replaces that of /v1/x/*" in caplog.text
    assert "failed" not in caplog.text


def test_endpoints_that_share_a_dependency_are_a_router_in_older_fastapi(monkeypatch):
    monkeypatch.delattr("fastapi.routing.iter_route_contexts", raising=False)
    app = make_app()
    shared = limit("1/hour")
    add(app, "/x/a", shared)
    add(app, "/x/b", shared)
    add(app, "/x/own", shared, limit("2/hour"))

    assert [200, 429, 200, 200, 429] == get(app, "/x/a", "/x/b", *["/x/own"] * 3)


def test_stacked_quotas_all_hold_and_replace_that_of_the_path():
    app = make_app(routes=[{"path": "/a", "quota": "1/hour"}])
    add(app, "/a", limit("2/hour"), limit("5/hour"), limit("9/day"))

    assert [200, 200, 429] == get(app, *["/a"] * 3)


def test_quota_in_a_nested_dependency_holds_until_that_is_overridden():
    app = make_app()
    quota = limit("1/hour")

    def outer(_=quota): ...

    parameter = Depends(outer)
    app.get("/a")(lambda _=parameter: None)

    assert [200, 429] == get(app, "/a", "/a")
    app.dependency_overrides[outer] = lambda: None
    assert [200] == get(app, "/a")


def test_quota_holds_in_a_mounted_app_below_a_root_path():
    app, inner = FastAPI(), FastAPI()
    app.root_path = "/api"
    queue = FairQueueMiddleware(app)
    add(inner, "/a", limit("1/hour"))
    app.mount("/v1", inner)

    assert [200, 429] == get(queue, "/api/v1/a", "/api/v1/a")


def test_quota_of_one_host_leaves_the_others_alone():
    app, inner = make_app(), FastAPI()
    add(inner, "/a", limit("1/hour"))
    app.host("one.test", inner)
    add(app, "/a")

    assert [200, 200, 429, 200] == get(app, "/a", "http://one.test/a", "http://one.test/a", "/a")


def test_quota_counts_websocket_handshakes():
    app, router = make_app(), APIRouter()

    @router.websocket("/ws", dependencies=[limit("1/hour")])
    async def talk(socket: WebSocket):
        await socket.accept()
        await socket.close()

    app.include_router(router, prefix="/v1")
    with TestClient(app).websocket_connect("/v1/ws"):
        pass
    with pytest.raises(WebSocketDisconnect) as denial, TestClient(app).websocket_connect("/v1/ws"):
        pass
    assert 429 == denial.value.status_code


def test_preflight_that_runs_the_handler_counts():
    app = make_app()
    app.options("/a", dependencies=[limit("1/hour")])(lambda: None)
    client = TestClient(app, headers={"access-control-request-method": "GET"})

    assert [200, 429] == [client.options("/a").status_code for _ in range(2)]


def test_dry_run_reports_the_quota_and_rejects_nothing(caplog):
    app = make_app(enforce=False)
    add(app, "/a", limit("1/hour"))

    assert [200, 200] == get(app, "/a", "/a")
    assert "would have rejected" in caplog.text


def test_quota_that_the_middleware_cannot_find_is_an_error():
    app = make_app()

    @app.get("/a")
    async def by_hand(request: Request):
        await policy(quota="1/hour")(request)

    with pytest.raises(ConfigError, match=r"by_hand.*because the middleware did not find it"):
        get(app, "/a")


@pytest.mark.parametrize("options", [{"quota": "often"}, {"strategy": "moving-window"}, {"quota_statuses": [401]}])
def test_invalid_quota_is_an_error(options):
    with pytest.raises(ValueError, match="quota"):
        policy(**options)


def test_policy_as_a_decorator_is_an_error_that_shows_the_right_form():
    with pytest.raises(TypeError, match=r"not a decorator.*dependencies=\[Depends\(policy"):
        policy(quota="1/hour")(lambda: None)


def test_policy_without_depends_is_an_error():
    app, bare = make_app(), policy(quota="1/hour")

    def annotated(_=0): ...

    annotated.__annotations__["_"] = Annotated[int, bare]
    with pytest.raises((TypeError, AttributeError), match=r"Depends\("):
        add(app, "/a", bare)
    with pytest.raises(TypeError, match="without Depends"):
        app.get("/b")(annotated)

    app.get("/c")(lambda _=bare: None)
    with pytest.raises(TypeError, match="without Depends"):
        get(app, "/c")
    assert bare is deepcopy(Depends(bare)).dependency


def test_unit_of_its_own_gives_a_route_a_quota_for_each_plan():
    app = make_app(tiers={"free": {"quota": "1000/day;2 exports/hour"}, "pro": {"quota": "4 exports/hour"}, "max": {}})
    add(app, "/other", Depends(authenticate))

    @app.get("/export", dependencies=[Depends(authenticate)])
    def export(request: Request):
        take_quota(request, {"exports": 1})

    for plan, allowed in {"free": 2, "pro": 4, "max": 8}.items():
        assert [200] * allowed + [429] * (8 - allowed) == get(app, *["/export"] * 8, key=plan)
        assert [200] == get(app, "/other", key=plan)
