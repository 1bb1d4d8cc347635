"""Middleware in the wrong order causes a warning at startup, which gives the right order."""

from typing import Any

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from starlette.applications import Starlette
from starlette.authentication import AuthCredentials, AuthenticationBackend, SimpleUser
from starlette.middleware.authentication import AuthenticationMiddleware
from starlette.middleware.cors import CORSMiddleware
from starlette.middleware.sessions import SessionMiddleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue
from starlette_ezthrottle import FairQueueMiddleware

pytestmark = pytest.mark.unit


class ByHeader(AuthenticationBackend):
    async def authenticate(self, connection: Any) -> Any:
        return AuthCredentials(["authenticated"]), SimpleUser(connection.headers["x-user"])


def by_session(headers: Any, scope: Any) -> str | None:
    return _account(scope)


def _account(scope: Any) -> str | None:
    return scope.get("session", {}).get("account")


def by_user(headers: Any, scope: Any) -> str | None:
    return Request(scope).user.display_name if "user" in scope else None


def by_query(headers: Any, scope: Any) -> str | None:
    return scope["query_string"].decode() or None


ONE_EACH: dict[str, Any] = {"trust_keys": True, "tiers": {"default": {"quota": "1/hour"}}}
QUEUE = (FairQueueMiddleware, {})
LOGIN = (AuthenticationMiddleware, {"backend": ByHeader()})
SESSION = (SessionMiddleware, {"secret_key": "for tests"})
CORS = (CORSMiddleware, {"allow_origins": ["*"]})


def order_warnings(caplog: Any, *added: tuple[Any, dict[str, Any]], identify: str, kind: Any = FastAPI) -> list[str]:
    """Return the warnings of an app whose middleware is added in this order."""
    app = kind()
    app.add_route("/", lambda request: PlainTextResponse("ok"))
    for middleware, options in added:
        given = {**ONE_EACH, "identify": identify} if middleware is FairQueueMiddleware else options
        app.add_middleware(middleware, **given)
    caplog.clear()
    with TestClient(app) as client:
        statuses = [client.get("/", headers={"x-user": user}).status_code for user in ("anna", "ben", "anna")]
    texts = [text for record in caplog.records if (text := record.getMessage()).startswith(("W029", "W030"))]
    if identify == "user" and not texts:
        assert [200, 200, 429] == statuses
    return texts


@pytest.mark.parametrize("kind", [FastAPI, Starlette])
def test_authentication_inside_the_queue_warns_once_with_the_right_order(kind: Any, caplog: Any) -> None:
    (text,) = order_warnings(caplog, LOGIN, QUEUE, identify="user", kind=kind)
    assert "AuthenticationMiddleware runs inside the fair queue" in text
    assert "In middleware=[...], list AuthenticationMiddleware before the fair queue" in text
    assert "add AuthenticationMiddleware after the fair queue" in text
    assert [] == order_warnings(caplog, QUEUE, LOGIN, identify="user", kind=kind)
    assert [] == order_warnings(caplog, LOGIN, QUEUE, identify="ip", kind=kind)


def test_session_inside_the_queue_warns_only_if_identify_needs_it(caplog: Any) -> None:
    assert 1 == len(order_warnings(caplog, SESSION, QUEUE, LOGIN, identify="user"))
    (text,) = order_warnings(caplog, SESSION, QUEUE, identify=f"{__name__}:by_session")
    assert "SessionMiddleware" in text
    assert [] == order_warnings(caplog, QUEUE, SESSION, identify=f"{__name__}:by_session")
    assert [] == order_warnings(caplog, SESSION, LOGIN, QUEUE, identify=f"{__name__}:by_query")


def test_identify_function_that_reads_the_user_warns_of_inner_authentication(caplog: Any) -> None:
    assert 1 == len(order_warnings(caplog, LOGIN, QUEUE, identify=f"{__name__}:by_user"))
    assert [] == order_warnings(caplog, QUEUE, LOGIN, identify=f"{__name__}:by_user")


def test_all_misplaced_middleware_is_reported_together(caplog: Any) -> None:
    users, browsers = order_warnings(caplog, LOGIN, SESSION, CORS, QUEUE, identify="user")
    assert "add AuthenticationMiddleware and SessionMiddleware after the fair queue" in users
    assert "CORSMiddleware" in browsers


def test_cors_inside_the_queue_warns(caplog: Any) -> None:
    (text,) = order_warnings(caplog, CORS, QUEUE, identify="ip")
    assert "browsers cannot read a rejection" in text
    assert [] == order_warnings(caplog, QUEUE, CORS, identify="ip")


def test_middleware_of_a_wrapped_app_is_checked(caplog: Any) -> None:
    app = Starlette(routes=[Route("/", by_session)])
    app.add_middleware(*LOGIN[:1], **LOGIN[1])
    ASGIFairQueue(app, identify="user")
    assert "AuthenticationMiddleware" in caplog.text


def test_identify_by_user_warns_under_plain_wsgi(caplog: Any) -> None:
    WSGIFairQueue(lambda environ, start_response: [], identify="user")
    assert "flask_ezthrottle" in caplog.text
    caplog.clear()
    WSGIFairQueue(lambda environ, start_response: [], identify="ip")
    assert "" == caplog.text
