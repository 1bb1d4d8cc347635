"""Wraps Django's handler, for what has to happen outside all middleware. No other module replaces one of its methods.

==============================  ===================================================================================
Method                          Wrapped
==============================  ===================================================================================
``WSGIHandler.__call__``        in the class, when a WSGI handler loads the middleware
``handler.get_response_async``  when an ASGI handler loads the middleware
``handler.get_response``        at the first rejection
==============================  ===================================================================================

If a database has a pool, both methods of the handler are wrapped from the start.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from functools import cache, wraps
from typing import Any

from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.base import BaseHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpRequest
from django.http.response import HttpResponseBase

from .early_rejection import repeat_or_get_response
from .ownership import release_unsent, release_with_task
from .stand_in import has_pool, standing_in

__all__ = ["HandlerHooks"]


class HandlerHooks:
    """The wrappers of one handler. Without a handler, they do nothing."""

    _get_response: Callable[[HttpRequest], HttpResponseBase]  # the handler's own, once it is wrapped
    _get_response_async: Callable[[HttpRequest], Awaitable[HttpResponseBase]]

    def __init__(self, handler: BaseHandler | None) -> None:
        self._handler = handler
        self._has_pool = has_pool()
        self._repeats_rejections = False
        self._lock = threading.Lock()
        self._is_wrapped = False  # ``get_response``: until a request needs that, none pays for it

        if isinstance(handler, WSGIHandler):
            _wrap_wsgi_call()
        if isinstance(handler, ASGIHandler) or self._has_pool:
            self._wrap_get_response_async()
        if self._has_pool:
            self._wrap_get_response()

    def repeat_rejections(self) -> None:
        """From now on, repeat the rejections of a flood without running the app's middleware."""
        self._repeats_rejections = True
        self._wrap_get_response()

    def _wrap_get_response(self) -> None:
        with self._lock:
            if self._handler is not None and not self._is_wrapped:
                self._is_wrapped = True
                self._get_response = self._handler.get_response
                vars(self._handler)["get_response"] = self._respond

    def _wrap_get_response_async(self) -> None:
        if self._handler is not None:
            self._get_response_async = self._handler.get_response_async
            vars(self._handler)["get_response_async"] = self._respond_async

    def _respond(self, request: HttpRequest) -> HttpResponseBase:
        if self._repeats_rejections:
            return repeat_or_get_response(request, self._run_middleware)
        return self._run_middleware(request)

    def _run_middleware(self, request: HttpRequest) -> HttpResponseBase:
        if not self._has_pool:
            return self._get_response(request)
        with standing_in(request):
            return self._get_response(request)

    async def _respond_async(self, request: HttpRequest) -> HttpResponseBase:
        try:
            if not self._has_pool:
                return await self._get_response_async(request)
            with standing_in(request):
                return await self._get_response_async(request)
        finally:
            # Behind sync middleware, ours runs in a task that ends early. An ASGI handler runs in the one that sends.
            if isinstance(self._handler, ASGIHandler):
                release_with_task(request)


@cache
def _wrap_wsgi_call() -> None:
    # Python looks this method up in the class.
    call = WSGIHandler.__call__

    @wraps(call)
    def call_watched(handler: WSGIHandler, environ: Any, start_response: Any) -> Any:
        try:
            return call(handler, environ, start_response)
        except BaseException:  # includes the SystemExit of a worker's timeout
            release_unsent(environ)
            raise

    WSGIHandler.__call__ = call_watched  # type: ignore[method-assign, assignment]
