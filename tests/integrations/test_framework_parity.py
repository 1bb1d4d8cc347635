"""With the same customer, rate and clock, every framework gives the same responses, byte for byte."""

import asyncio
import io
import random
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import pytest
from django.http import HttpResponse
from fastapi import FastAPI
from flask import Flask
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware
from testsupport.frameworks.django_project import serving

pytestmark = pytest.mark.unit

FAMILIES = ["ezthrottle", "aqueduct", "ratelimit", "x-ratelimit"]
# The third request within a second is one too many.
OPTIONS: dict[str, Any] = {
    "max_concurrent": 4,
    "max_wait": 0.0,
    "trust_keys": True,
    "headers": FAMILIES,
    "tiers": {"default": {"rps": 1, "max_concurrent": 2, "quota": "100/day"}},
}
APPS_OWN = {"content-type", "content-length"}

Response = tuple[int, dict[str, str], bytes]
SendRequest = Callable[..., Response]
"""Requests ``/x``, below the ``prefix`` of the server, if one is passed."""


def _asgi(app: Any) -> SendRequest:
    def send_request(method: str = "GET", *, prefix: str = "") -> Response:
        sent: list[dict[str, Any]] = []
        body = iter([{"type": "http.request", "body": b"", "more_body": False}])

        async def send(message: Any) -> None:
            sent.append(message)

        async def receive() -> dict[str, Any]:
            return next(body, None) or await asyncio.Future()  # a client that stays

        scope = {
            "type": "http",
            "asgi": {"version": "3.0"},
            "http_version": "1.1",
            "method": method,
            "scheme": "http",
            "path": f"{prefix}/x",
            "raw_path": f"{prefix}/x".encode(),
            "query_string": b"",
            "root_path": prefix,
            "headers": [(b"host", b"api.test"), (b"x-api-key", b"acme")],
            "client": ("192.0.2.7", 1),
            "server": ("api.test", 80),
        }
        asyncio.run(app(scope, receive, send))
        headers = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
        return sent[0]["status"], headers, b"".join(message.get("body", b"") for message in sent[1:])

    return send_request


def _wsgi(app: Any) -> SendRequest:
    def send_request(method: str = "GET", *, prefix: str = "") -> Response:
        begun: list[Any] = []
        environ = {
            "REQUEST_METHOD": method,
            "SCRIPT_NAME": prefix,
            "PATH_INFO": "/x",
            "QUERY_STRING": "",
            "SERVER_NAME": "api.test",
            "SERVER_PORT": "80",
            "SERVER_PROTOCOL": "HTTP/1.1",
            "REMOTE_ADDR": "192.0.2.7",
            "HTTP_HOST": "api.test",
            "HTTP_X_API_KEY": "acme",
            "wsgi.url_scheme": "http",
            "wsgi.input": io.BytesIO(),
            "wsgi.multithread": True,
        }
        body = app(environ, lambda status, headers, exc_info=None: begun.append((status, headers)))
        try:
            content = b"".join(body)
        finally:
            if hasattr(body, "close"):
                body.close()
        return int(begun[-1][0][:3]), dict(begun[-1][1]), content

    return send_request


@contextmanager
def bare_asgi(clock: FakeClock) -> Iterator[SendRequest]:
    yield _asgi(ASGIFairQueue(PlainTextResponse("ok"), clock=clock, **OPTIONS))


@contextmanager
def starlette(clock: FakeClock) -> Iterator[SendRequest]:
    app = Starlette(routes=[Route("/x", lambda request: PlainTextResponse("ok"))])
    app.add_middleware(FairQueueMiddleware, clock=clock, **OPTIONS)
    yield _asgi(app)


@contextmanager
def fastapi(clock: FakeClock) -> Iterator[SendRequest]:
    app = FastAPI()
    app.add_api_route("/x", lambda: "ok")
    app.add_middleware(FairQueueMiddleware, clock=clock, **OPTIONS)
    yield _asgi(app)


@contextmanager
def bare_wsgi(clock: FakeClock) -> Iterator[SendRequest]:
    def app(environ: Any, start_response: Any) -> list[bytes]:
        start_response("200 OK", [])
        return [b"ok"]

    yield _wsgi(WSGIFairQueue(app, clock=clock, **OPTIONS))


@contextmanager
def flask(clock: FakeClock) -> Iterator[SendRequest]:
    app = Flask("api")
    app.add_url_rule("/x", view_func=lambda: "ok", endpoint="x")
    FairQueue(app, clock=clock, **OPTIONS)
    yield _wsgi(app)


@contextmanager
def django(clock: FakeClock) -> Iterator[SendRequest]:
    from django.core.handlers.wsgi import WSGIHandler
    from django.urls import path

    with serving(path("x", lambda request: HttpResponse("ok")), **{**OPTIONS, "clock": clock}):
        yield _wsgi(WSGIHandler())


@contextmanager
def django_async(clock: FakeClock) -> Iterator[SendRequest]:
    from django.core.handlers.asgi import ASGIHandler
    from django.urls import path

    async def view(request: Any) -> HttpResponse:
        return HttpResponse("ok")

    with serving(path("x", view), **{**OPTIONS, "clock": clock}):
        yield _asgi(ASGIHandler())


def responses(framework: Callable[[FakeClock], AbstractContextManager[SendRequest]]) -> list[Response]:
    """Return two responses within the rate, with only the queue's headers, and a rejection."""
    with framework(FakeClock(100.0)) as send_request:
        first = send_request()
        second = send_request()
        rejected = send_request()
    return [
        *(
            (status, {name: value for name, value in _plain(headers) if name not in APPS_OWN}, b"")
            for status, headers, _ in (first, second)
        ),
        (rejected[0], dict(_plain(rejected[1])), rejected[2]),
    ]


def _plain(headers: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Return headers without the seconds that are left of a day: they pass while the tests run."""
    for name, value in headers.items():
        yield (
            name.lower(),
            "" if name.lower() == "x-ratelimit-reset" else re.sub(r"t=\d+;(a=\d+);w=\d+", r"t=;\1;w=", value),
        )


@pytest.mark.parametrize("framework", [starlette, fastapi, bare_wsgi, flask, django, django_async])
def test_every_framework_gives_the_same_responses(framework: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(random, "random", lambda: 0.5)  # spreads the Retry-After of simultaneous rejections
    expected = responses(bare_asgi)
    assert [200, 200, 429] == [status for status, _, _ in expected]
    assert {"x-ezthrottle-rps", "x-aqueduct-rps", "ratelimit", "x-ratelimit-limit"} <= expected[0][1].keys()
    assert b'"limit":"' in expected[2][2]
    assert expected == responses(framework)


@pytest.mark.parametrize("framework", [bare_asgi, starlette, fastapi, bare_wsgi, flask, django, django_async])
def test_path_patterns_ignore_the_mount_prefix_in_every_framework(
    framework: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for pattern, queues in (("/x", False), ("/api/x", True), ("/y", True)):
        monkeypatch.setitem(OPTIONS, "exempt", [pattern])
        with framework(FakeClock(100.0)) as send_request:
            assert queues == any(name.lower().startswith("x-ezthrottle") for name in send_request()[1])
    monkeypatch.setitem(OPTIONS, "exempt", ["/x"])
    with framework(FakeClock(100.0)) as send_request:
        status, headers, _ = send_request(prefix="/api")
        assert 200 == status
        assert not any(name.lower().startswith("x-ezthrottle") for name in headers)


@pytest.mark.parametrize("framework", [bare_asgi, starlette, fastapi, bare_wsgi, flask, django, django_async])
def test_rejection_of_head_has_the_headers_of_get_and_no_body(framework: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(random, "random", lambda: 0.5)
    with framework(FakeClock(100.0)) as send_request:
        send_request(), send_request()
        status, headers, body = send_request()
        assert b"" != body
        assert (status, dict(_plain(headers)), b"") == _with_plain_headers(send_request("HEAD"))


def _with_plain_headers(response: Response) -> Response:
    status, headers, body = response
    return status, dict(_plain(headers)), body
