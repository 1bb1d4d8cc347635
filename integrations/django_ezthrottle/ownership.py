"""Releases the slot of a streaming response when its request ends, whichever response is sent.

Other middleware may drop our response for its own, as for a 304. Django then closes only that one, and with it the
request. It closes neither if its handler fails: when the server refuses a header, say, or when sending fails under
ASGI. So the handlers are watched too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cache, wraps
from typing import Any, Final

from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.base import BaseHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpRequest

from ezthrottle_provider.inbound.scope import EnvironValue

__all__ = ["release_at_end", "watch_ends"]

_RELEASE: Final = "ezthrottle.release"  # in the META of a request whose response streams


def release_at_end(request: HttpRequest, close_body: Callable[[], None], release: Callable[[], None]) -> None:
    """Call ``close_body`` when Django closes the request, or ``release`` if its handler fails.

    Only the request keeps the body alive. META lives as long as the slot, so it must not.
    """
    close = request.close

    def close_and_release() -> None:
        # This function and the request refer to each other.
        vars(request).pop("close", None)
        try:
            close()
        finally:
            request.META.pop(_RELEASE, None)
            close_body()

    request.META[_RELEASE] = EnvironValue(release)
    vars(request)["close"] = close_and_release


def _release(meta: dict[str, Any]) -> None:
    if (release := meta.pop(_RELEASE, None)) is not None:
        release.value()


def watch_ends(handler: BaseHandler) -> None:
    """Cover the ends at which a handler does not close the request."""
    if isinstance(handler, ASGIHandler):
        _watch_tasks(handler)
    elif isinstance(handler, WSGIHandler):
        _watch_wsgi_errors()


def _watch_tasks(handler: ASGIHandler) -> None:
    """Behind sync middleware, ours runs in a task that ends early. The handler runs in the one that sends."""
    get_response = handler.get_response_async

    async def get_watched_response(request: HttpRequest) -> Any:
        try:
            return await get_response(request)
        finally:
            if _RELEASE in request.META and (task := asyncio.current_task()) is not None:
                task.add_done_callback(lambda _: _release(request.META))

    handler.get_response_async = get_watched_response  # type: ignore[method-assign]


@cache
def _watch_wsgi_errors() -> None:
    # Python looks this method up in the class.
    call = WSGIHandler.__call__

    @wraps(call)
    def call_watched(handler: WSGIHandler, environ: Any, start_response: Any) -> Any:
        try:
            return call(handler, environ, start_response)
        except BaseException:  # includes the SystemExit of a worker's timeout
            _release(environ)
            raise

    WSGIHandler.__call__ = call_watched  # type: ignore[method-assign, assignment]
