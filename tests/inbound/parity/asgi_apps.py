"""The app that `test_parity` starts in each ASGI server: every stack with the queue, and without.

A stack is middleware as users write it. ``/inside/NAME/`` has the queue inside of it, ``/outside/NAME/`` outside, and
``/plain/NAME/`` is the same app without a queue; ``/greedy/NAME/`` has a bad one, which the test must detect.
"""

import asyncio
import gc
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Annotated, Final

import prometheus_client
import sentry_sdk
from django.core.handlers.asgi import ASGIHandler
from fastapi import Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import JSONResponse, PlainTextResponse
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from opentelemetry import trace
from opentelemetry.instrumentation.asgi import OpenTelemetryMiddleware
from opentelemetry.sdk.trace import TracerProvider
from sentry_sdk.integrations.fastapi import FastApiIntegration
from sentry_sdk.integrations.starlette import StarletteIntegration
from starlette.authentication import AuthCredentials, AuthenticationBackend, AuthenticationError, SimpleUser
from starlette.middleware import Middleware
from starlette.middleware.authentication import AuthenticationMiddleware
from starlette.middleware.base import BaseHTTPMiddleware, RequestResponseEndpoint
from starlette.middleware.body_limit import RequestBodyLimitMiddleware
from starlette.middleware.cors import CORSMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.middleware.sessions import SessionMiddleware
from starlette.requests import ClientDisconnect, HTTPConnection
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from starlette_ezthrottle import FairQueueMiddleware
from tests.inbound.parity.captured_output import QUEUE, TOKEN, Counts, begin, errors, request_id, running, track_errors
from tests.inbound.parity.django_apps import DJANGO, make_django

__all__ = ["LARGE", "STACKS", "app"]

LARGE: Final = 500_000  # bytes of an upload


# -- stacks -----------------------------------------------------------------------------------------------------------


async def add_header(request: Request, call_next: RequestResponseEndpoint) -> Response:
    response = await call_next(request)
    response.headers["x-served-by"] = "example"
    return response


async def measure_body(request: Request, call_next: RequestResponseEndpoint) -> Response:
    try:
        size = len(await request.body())
    except ClientDisconnect:
        return Response()
    response = await call_next(request)
    response.headers["x-measured"] = str(size)
    return response


async def read(receive: Receive) -> tuple[bytes, bool]:
    """Return the whole body, and whether the client stayed for it."""
    body = b""
    more = True
    while more:
        message = await receive()
        body += message.get("body", b"")
        more = message.get("more_body", False)
    return body, message["type"] == "http.request"


def log_body(app: ASGIApp) -> ASGIApp:
    """Read the body, and give it to the app on every call."""

    async def middleware(scope: Scope, receive: Receive, send: Send) -> None:
        body, _ = await read(receive)
        scope["logged"] = len(body)

        async def read_again() -> Message:
            return {"type": "http.request", "body": body, "more_body": False}

        await app(scope, read_again, send)

    return middleware


def check_body(app: ASGIApp) -> ASGIApp:
    """Read the body, and give it to the app once: after that nothing more comes from the client."""

    async def middleware(scope: Scope, receive: Receive, send: Send) -> None:
        body, stayed = await read(receive)
        messages = [{"type": "http.request", "body": body, "more_body": False}] if stayed else []

        async def read_once() -> Message:
            return messages.pop() if messages else {"type": "http.disconnect"}

        await app(scope, read_once, send)

    return middleware


class TooLargeError(Exception):
    """A body has more bytes than are allowed."""


def limit_body(app: ASGIApp) -> ASGIApp:
    """Count the bytes that the app reads, and respond with 413 when they are too many."""

    async def middleware(scope: Scope, receive: Receive, send: Send) -> None:
        size = 0

        async def count() -> Message:
            nonlocal size
            message = await receive()
            size += len(message.get("body", b""))
            if size >= LARGE:
                raise TooLargeError
            return message

        try:
            await app(scope, count, send)
        except TooLargeError:
            await PlainTextResponse("too large", 413)(scope, receive, send)

    return middleware


def limit_time(app: ASGIApp) -> ASGIApp:
    """Set a time limit for each call of ``receive``."""

    async def middleware(scope: Scope, receive: Receive, send: Send) -> None:
        more = True

        async def receive_with_timeout() -> Message:
            nonlocal more
            # On a busy machine parts of a body may come late. After the body, no app below waits for another message.
            async with asyncio.timeout(30 if more else 0.1):
                message = await receive()
            more = message.get("more_body", False)
            return message

        await app(scope, receive_with_timeout, send)

    return middleware


def log_ids(app: ASGIApp) -> ASGIApp:
    """Keep the id of a request in a context variable, and log it with each message."""

    async def middleware(scope: Scope, receive: Receive, send: Send) -> None:
        request_id.set(Request(scope).headers["x-request-id"])
        scope["ids"] = set()

        async def log() -> Message:
            message = await receive()
            scope["ids"].add(request_id.get())
            return message

        await app(scope, log, send)

    return middleware


def fall_back_to_second_app(app: ASGIApp) -> ASGIApp:
    """Let a second app serve what the first one does not know."""
    second = FastAPI()
    second.add_api_route("/unknown", report, methods=["POST"])

    async def middleware(scope: Scope, receive: Receive, send: Send) -> None:
        known = True

        async def send_if_known(message: Message) -> None:
            nonlocal known
            known = known and message.get("status") != 404
            if known:
                await send(message)

        await app(scope, receive, send_if_known)
        if not known:
            await second(scope, receive, send)

    return middleware


class ByToken(AuthenticationBackend):
    """Knows one customer."""

    async def authenticate(self, conn: HTTPConnection) -> tuple[AuthCredentials, SimpleUser]:
        if conn.headers["authorization"] != f"Bearer {TOKEN}":
            raise AuthenticationError("unknown token")
        return AuthCredentials(["authenticated"]), SimpleUser("anna")


def count_responses(app: ASGIApp) -> ASGIApp:
    """Count the responses, and show the counts beside the app."""
    counts = Counts()
    metrics = prometheus_client.make_asgi_app(counts.registry)

    async def middleware(scope: Scope, receive: Receive, send: Send) -> None:
        async def count(message: Message) -> None:
            if "status" in message:
                counts.responses.labels(Request(scope).headers["x-request-id"], message["status"]).inc()
            await send(message)

        await (metrics(scope, receive, send) if scope["path"] == "/metrics" else app(scope, receive, count))

    return middleware


STACKS: Final = {  # the last one is the outermost
    "nothing": [],
    "http middleware": [Middleware(BaseHTTPMiddleware, add_header)],
    "two http middlewares": [Middleware(BaseHTTPMiddleware, add_header), Middleware(BaseHTTPMiddleware, measure_body)],
    "logged body": [Middleware(log_body)],
    "checked body": [Middleware(check_body)],
    "body limit": [Middleware(limit_body)],
    "body limit but for the route": [Middleware(RequestBodyLimitMiddleware, max_body_size=1)],
    "time limit": [Middleware(limit_time)],
    "request ids": [Middleware(log_ids)],
    "opentelemetry": [Middleware(OpenTelemetryMiddleware, tracer_provider=TracerProvider())],
    "second app": [Middleware(fall_back_to_second_app)],
    "cors": [Middleware(CORSMiddleware, allow_origins=["http://example"], allow_credentials=True)],
    "gzip": [Middleware(GZipMiddleware, minimum_size=1)],
    "sessions": [Middleware(SessionMiddleware, secret_key="only for this test")],
    "authentication": [Middleware(AuthenticationMiddleware, backend=ByToken())],
    "prometheus": [Middleware(count_responses)],
    "sentry": [],  # it puts itself around each app
    **{name: [] for name in DJANGO},  # which has middleware of its own
}


# -- what they are put around ------------------------------------------------------------------------------------------


def read_ahead(app: ASGIApp) -> ASGIApp:
    """A queue with one slot that begins to read while a request waits."""
    slot = asyncio.Lock()

    async def middleware(scope: Scope, receive: Receive, send: Send) -> None:
        messages = [await receive()]

        async def read_on() -> Message:
            return messages.pop() if messages else await receive()

        async with slot:
            await app(scope, read_on, send)

    return middleware


QUEUES: Final = {
    "plain": [],
    "inside": [Middleware(FairQueueMiddleware, **QUEUE)],
    "outside": [Middleware(FairQueueMiddleware, **QUEUE)],
    "greedy": [Middleware(read_ahead)],
}


async def until(holds: Callable[[], bool]) -> None:
    while not holds():  # noqa: ASYNC110 - an event for each of two conditions would be longer
        await asyncio.sleep(0.001)


async def report(request: Request) -> Response:
    """Read the request, and respond with all that could be seen of it."""
    body, stayed = await read(request.receive)
    session = request.scope.get("session", {})
    session["visits"] = session.get("visits", 0) + 1
    return JSONResponse(
        {
            "body": body.decode() if len(body) < 100 else zlib.crc32(body),
            "stayed": stayed,
            "left after it": await request.is_disconnected(),
            "logged": request.scope.get("logged"),
            "ids": sorted(request.scope.get("ids", set()) | {request_id.get()}),
            "user": request.user.display_name if "user" in request.scope else None,
            "visits": session["visits"],
            "trace": trace.get_current_span().get_span_context().trace_id,
        }
    )


async def echo(request: Request) -> Response:
    body, _ = await read(request.receive)
    return Response(body)


async def reject(request: Request) -> Response:
    """Reject an upload without reading any of it."""
    return PlainTextResponse("no", 401)


async def fail(request: Request) -> Response:
    raise LookupError("expected failure")


async def open_account(token: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]) -> str:
    if token.credentials != TOKEN:
        raise HTTPException(401, "unknown token")
    return "anna"


async def follow(scope: Scope, receive: Receive, send: Send) -> None:
    """Respond, and stay until the client has left."""
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"5")]})
    await send({"type": "http.response.body", "body": b"hello", "more_body": True})
    kind = ""
    while kind != "http.disconnect" and "logged" not in scope:  # whoever gets the body again and again never hears it
        with suppress(TimeoutError):
            kind = (await receive())["type"]
    await send({"type": "http.response.body"})


async def hold(scope: Scope, receive: Receive, send: Send) -> None:
    """Keep the slot until others wait for it, and then for as many milliseconds as the query says."""
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"4")]})
    await send({"type": "http.response.body", "body": b"held", "more_body": True})
    await until(lambda: len(running) > 1)
    await asyncio.sleep(int(scope["query_string"]) / 1000)
    await send({"type": "http.response.body"})


@cache
def make(queue: str, stack: str) -> ASGIApp:
    if stack in DJANGO:
        django: ASGIApp = make_django(stack, ASGIHandler, queued=queue == "inside")
        return FairQueueMiddleware(django, **QUEUE) if queue == "outside" else django
    app = FastAPI()
    app.add_api_route("/", report, methods=["GET", "POST"], max_body_size=2 * LARGE)
    app.add_api_route("/echo", echo, methods=["POST"], max_body_size=LARGE)
    app.add_api_route("/reject", reject, methods=["POST"])
    app.add_api_route("/fail", fail)
    app.add_api_route("/account", open_account)
    app.mount("/follow", follow)
    app.mount("/hold", hold)
    for middleware in STACKS[stack] + QUEUES[queue] if queue == "outside" else QUEUES[queue] + STACKS[stack]:
        app.add_middleware(middleware.cls, *middleware.args, **middleware.kwargs)
    return app


async def app(scope: Scope, receive: Receive, send: Send) -> None:
    """Hand a request to the app that the first parts of its path name.

    ``/idle`` responds once no other request runs, with the errors that Sentry has captured.
    """
    if scope["type"] == "lifespan":
        await FastAPI()(scope, receive, send)
    elif scope["path"] == "/idle":
        await until(lambda: not running)
        gc.collect()  # logs the errors that were never retrieved
        await JSONResponse(errors)(scope, receive, send)
        errors.clear()
    else:
        begin()
        _, queue, stack, path = scope["path"].split("/", 3)
        if stack != "sentry":
            sentry_sdk.get_global_scope().set_client(None)
        elif not sentry_sdk.is_initialized():
            track_errors([StarletteIntegration(), FastApiIntegration()])
        running.add(here := object())
        try:
            await make(queue, stack)({**scope, "path": f"/{path}", "raw_path": f"/{path}".encode()}, receive, send)
        finally:
            running.remove(here)
