"""Middleware in the wrong order is named when the app starts, with the right order; else nothing is said."""

from __future__ import annotations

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


def told(caplog: Any, *added: tuple[Any, dict[str, Any]], identify: str, kind: Any = FastAPI) -> list[str]:
    """What is logged when an app starts, whose middleware is added in this order, and the statuses of three users."""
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
def test_authentication_inside_the_queue_is_named_once_with_the_right_order(kind: Any, caplog: Any) -> None:
    (text,) = told(caplog, LOGIN, QUEUE, identify="user", kind=kind)
    assert "AuthenticationMiddleware runs inside the fair queue" in text
    assert "add AuthenticationMiddleware after the fair queue" in text
    assert [] == told(caplog, QUEUE, LOGIN, identify="user", kind=kind)
    assert [] == told(caplog, LOGIN, QUEUE, identify="ip", kind=kind)


def test_a_session_inside_the_queue_is_named_when_identify_needs_it(caplog: Any) -> None:
    assert 1 == len(told(caplog, SESSION, QUEUE, LOGIN, identify="user"))
    (text,) = told(caplog, SESSION, QUEUE, identify=f"{__name__}:by_session")
    assert "SessionMiddleware" in text
    assert [] == told(caplog, QUEUE, SESSION, identify=f"{__name__}:by_session")
    assert [] == told(caplog, SESSION, LOGIN, QUEUE, identify=f"{__name__}:by_query")


def test_a_user_that_a_function_reads_must_be_known_before_the_queue(caplog: Any) -> None:
    assert 1 == len(told(caplog, LOGIN, QUEUE, identify=f"{__name__}:by_user"))
    assert [] == told(caplog, QUEUE, LOGIN, identify=f"{__name__}:by_user")


def test_all_that_run_too_late_are_named_at_once(caplog: Any) -> None:
    users, browsers = told(caplog, LOGIN, SESSION, CORS, QUEUE, identify="user")
    assert "add AuthenticationMiddleware and SessionMiddleware after the fair queue" in users
    assert "CORSMiddleware" in browsers


def test_cors_inside_the_queue_is_named(caplog: Any) -> None:
    (text,) = told(caplog, CORS, QUEUE, identify="ip")
    assert "browsers cannot read a rejection" in text
    assert [] == told(caplog, QUEUE, CORS, identify="ip")


def test_an_app_that_is_wrapped_whole_is_looked_into(caplog: Any) -> None:
    app = Starlette(routes=[Route("/", by_session)])
    app.add_middleware(*LOGIN[:1], **LOGIN[1])
    ASGIFairQueue(app, identify="user")
    assert "AuthenticationMiddleware" in caplog.text


def test_a_wsgi_app_has_no_user_before_it_runs(caplog: Any) -> None:
    WSGIFairQueue(lambda environ, start_response: [], identify="user")
    assert "flask_ezthrottle" in caplog.text
    caplog.clear()
    WSGIFairQueue(lambda environ, start_response: [], identify="ip")
    assert "" == caplog.text
