"""FastAPI's OpenAPI document shows the 429 of each operation that has a quota."""

import pytest
from fastapi import APIRouter, Depends, FastAPI, Response
from fastapi.openapi.models import OpenAPI
from fastapi.openapi.utils import get_openapi
from fastapi.testclient import TestClient

from starlette_ezthrottle import FairQueueMiddleware, policy

pytestmark = pytest.mark.unit

ROUTES = [{"path": "/login", "methods": ["POST"], "quota": "1/hour"}, {"path": "/reports/annual", "quota": "1/hour"}]
LIMITED = {"get /v1/a", "get /v1/own", "post /login", "get /reports/{kind}"}


def make_app():
    app, router = FastAPI(), APIRouter(dependencies=[Depends(policy(quota="1/hour"))])
    router.get("/a")(lambda: None)
    router.get("/own", responses={429: {"description": "Mine"}})(lambda: None)
    app.include_router(router, prefix="/v1")
    app.post("/login")(lambda: None)
    for path in ("/login", "/health", "/reports/{kind}"):
        app.get(path)(lambda: None)
    return app


def rejections(document):
    return {
        f"{method} {path}": operation["responses"]["429"]
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
        if "429" in operation["responses"]
    }


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("is_served", [False, True])
def test_operations_with_a_quota_list_the_rejection_that_is_sent(is_wrapped, is_served):
    app = outer = make_app()
    if is_wrapped:
        outer = FairQueueMiddleware(app, routes=ROUTES)
    else:
        app.add_middleware(FairQueueMiddleware, routes=ROUTES)
    client = TestClient(outer)
    document = client.get("/openapi.json").json() if is_served else app.openapi()

    OpenAPI.model_validate(document)
    found = rejections(document)
    assert LIMITED == set(found)
    assert {"description": "Mine"} == found["get /v1/own"]

    _, sent = (client.get("/v1/a") for _ in range(2))
    assert [sent.headers["content-type"]] == list(found["get /v1/a"]["content"])
    assert ["Retry-After"] == list(found["get /v1/a"]["headers"])
    assert list(sent.json()) == document["components"]["schemas"]["RateLimitProblem"]["required"]


def test_app_without_the_middleware_is_unchanged():
    assert {"get /v1/own"} == set(rejections(make_app().openapi()))


def test_quota_of_a_tier_covers_all_but_exempt_operations():
    app = make_app()
    app.add_middleware(FairQueueMiddleware, tiers={"default": {"quota": "9/hour"}})
    assert {*LIMITED, "get /login"} == set(rejections(app.openapi()))


def test_custom_document_of_a_mounted_app_is_extended():
    app, inner = FastAPI(), make_app()
    queue = FairQueueMiddleware(app, routes=[{**route, "path": "/shop" + route["path"]} for route in ROUTES])
    app.mount("/shop", inner)
    inner.openapi = lambda: get_openapi(title="Shop", version="1", routes=inner.routes)
    assert LIMITED == set(rejections(TestClient(queue).get("/shop/openapi.json").json()))


def test_body_of_a_custom_rejection_is_not_described():
    app = make_app()
    app.add_middleware(FairQueueMiddleware)
    app.add_exception_handler(429, lambda request, error: Response(status_code=429))
    assert ["description", "headers"] == list(rejections(app.openapi())["get /v1/a"])
