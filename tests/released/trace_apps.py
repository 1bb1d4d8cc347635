"""One app in each framework, for the differential test (``trace_script.py``). A handler does what its ``Plan`` says."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from ezthrottle_provider import (
    ASGIFairQueue,
    Provider,
    WSGIFairQueue,
    set_customer,
    set_customer_async,
    take_quota,
    take_quota_async,
)
from tests.released.trace_scenarios import PATHS, Scenario
from tests.released.trace_servers import VISIT, AsgiServer, HandlerError, WsgiServer

__all__ = ["APPS"]

_METHODS: Final = ["GET", "POST"]
_VIEW_QUOTA: Final = "4/minute"
_AWAITED: Final = {set_customer: set_customer_async, take_quota: take_quota_async}
_BODIES: Final = {"body": b"done", "large body": b"x" * 200_000}

Options = dict[str, Any]  # the arguments of a ``Provider``


def _handle(request: Any) -> tuple[bytes | Iterator[bytes], int]:
    visit = VISIT.get()
    plan = visit.plan
    visit.has_begun = True
    visit.note("runs")

    for function, argument in plan.calls:
        visit.pause()
        visit.note(f"calls {function.__name__} with {getattr(argument, 'id', argument)}")
        function(request, argument)

    def stream() -> Iterator[bytes]:
        yield b"first"
        visit.pause()
        if plan.ending == "broken stream":
            raise HandlerError
        yield b"last"

    visit.pause()
    if plan.ending == "exception":
        raise HandlerError
    return _BODIES.get(plan.ending) or stream(), plan.status


async def _handle_async(request: Any) -> tuple[bytes | AsyncIterator[bytes], int]:
    visit = VISIT.get()
    plan = visit.plan
    visit.has_begun = True
    visit.note("runs")

    for function, argument in plan.calls:
        await visit.pause()
        visit.note(f"calls {function.__name__} with {getattr(argument, 'id', argument)}")
        if plan.prefers_await and function in _AWAITED:
            await _AWAITED[function](request, argument)
        else:
            function(request, argument)

    async def stream() -> AsyncIterator[bytes]:
        yield b"first"
        await visit.pause()
        if plan.ending == "broken stream":
            raise HandlerError
        yield b"last"

    await visit.pause()
    if plan.ending == "exception":
        raise HandlerError
    return _BODIES.get(plan.ending) or stream(), plan.status


def _asgi(scenario: Scenario, options: Options) -> tuple[Any, Provider]:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        body, status = await _handle_async(scope)
        await send({"type": "http.response.start", "status": status, "headers": []})
        if isinstance(body, bytes):
            await send({"type": "http.response.body", "body": body})
            return

        async for chunk in body:
            await send({"type": "http.response.body", "body": chunk, "more_body": True})
        await send({"type": "http.response.body", "body": b""})

    provider = Provider(**options)
    return ASGIFairQueue(app, provider=provider), provider


def _wsgi(scenario: Scenario, options: Options) -> tuple[Any, Provider]:
    def app(environ: Any, start_response: Any) -> Any:
        body, status = _handle(environ)
        start_response(f"{status} {HTTPStatus(status).phrase}", [])
        return [body] if isinstance(body, bytes) else body

    provider = Provider(**options)
    return WSGIFairQueue(app, provider=provider), provider


# A process serves one framework, so each function below imports its own.


def _starlette(scenario: Scenario, options: Options) -> tuple[Any, Provider]:
    from starlette.applications import Starlette
    from starlette.responses import Response, StreamingResponse
    from starlette.routing import Route

    from starlette_ezthrottle import FairQueueMiddleware

    async def view(request: Any) -> Response:
        body, status = await _handle_async(request)
        return Response(body, status) if isinstance(body, bytes) else StreamingResponse(body, status)

    provider = Provider(**options)
    app = Starlette(routes=[Route(path, view, methods=_METHODS) for path in PATHS])
    app.add_middleware(FairQueueMiddleware, provider=provider)
    return app, provider


def _flask(scenario: Scenario, options: Options) -> tuple[Any, Provider]:
    from flask import Flask, request

    from flask_ezthrottle import FairQueue

    def view() -> Any:
        return _handle(request)

    def search() -> Any:
        return _handle(request)

    if scenario.has_view_quota:
        search = FairQueue.policy(quota=_VIEW_QUOTA)(search)

    app = Flask(__name__)
    for path in PATHS:
        app.add_url_rule(path, path, search if path == "/search" else view, methods=_METHODS)
    provider = Provider(**options)
    FairQueue(app, provider=provider)
    return app, provider


def _django(scenario: Scenario, options: Options, *, is_async: bool) -> tuple[Any, Provider]:
    from django.conf import settings
    from django.core.asgi import get_asgi_application
    from django.core.signals import setting_changed
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse, StreamingHttpResponse
    from django.urls import path as url

    from django_ezthrottle.conf import provider
    from django_ezthrottle.decorators import policy

    def response_of(body: Any, status: int) -> Any:
        response_class = HttpResponse if isinstance(body, bytes) else StreamingHttpResponse
        return response_class(body, status=status)

    def view_of(path: str) -> Callable[..., Any]:
        def sync_view(request: Any) -> Any:
            return response_of(*_handle(request))

        async def async_view(request: Any) -> Any:
            return response_of(*await _handle_async(request))

        view = async_view if is_async else sync_view
        has_quota = scenario.has_view_quota and path == "/search"
        return policy(quota=_VIEW_QUOTA)(view) if has_quota else view

    if not settings.configured:
        middleware = ["django_ezthrottle.middleware.FairQueueMiddleware"]
        settings.configure(SECRET_KEY="for tests", MIDDLEWARE=middleware, USE_I18N=False, LOGGING_CONFIG=None)
    settings.ROOT_URLCONF = tuple(url(path[1:], view_of(path)) for path in PATHS)
    settings.EZTHROTTLE = options
    setting_changed.send(None, setting="EZTHROTTLE", value=options, enter=True)
    app = get_asgi_application() if is_async else get_wsgi_application()
    return app, provider()


APPS: Final = {
    "asgi": (AsgiServer, _asgi),
    "wsgi": (WsgiServer, _wsgi),
    "starlette": (AsgiServer, _starlette),
    "flask": (WsgiServer, _flask),
    "django-wsgi": (WsgiServer, partial(_django, is_async=False)),
    "django-asgi": (AsgiServer, partial(_django, is_async=True)),
}
"""By name: the server, and the function that returns the app and its provider."""
