"""Counts a request's pooled connections for its presumed customer, also if middleware before ours takes them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.conf import settings
from django.core.handlers.base import BaseHandler
from django.http import HttpRequest

from ezthrottle_provider.inbound.middleware.admission import RUNNING_REQUEST, Admission
from ezthrottle_provider.inbound.scope import scope_of

from .conf import provider

__all__ = ["count_from_the_start"]


def count_from_the_start(handler: BaseHandler) -> None:
    """If a database has a pool, wrap the methods with which a handler passes a request to its middleware."""
    if not any(database.get("OPTIONS", {}).get("pool") for database in settings.DATABASES.values()):
        return
    get_response = handler.get_response
    get_response_async = handler.get_response_async

    def get_counted(request: HttpRequest) -> Any:
        with _running(request):
            return get_response(request)

    async def get_counted_async(request: HttpRequest) -> Any:
        with _running(request):
            return await get_response_async(request)

    handler.get_response = get_counted  # type: ignore[method-assign]
    handler.get_response_async = get_counted_async  # type: ignore[method-assign]


@contextmanager
def _running(request: HttpRequest) -> Iterator[None]:
    """An admission that never enters the queue stands for the request, until the real one takes over."""
    outer = RUNNING_REQUEST.get()
    early = None
    if outer is None or not outer.is_running:
        scope = getattr(request, "scope", None) or scope_of(request.META)
        early = Admission(provider(), scope)
        RUNNING_REQUEST.set(early)
    try:
        yield
    finally:
        if early is not None and RUNNING_REQUEST.get() is early:
            RUNNING_REQUEST.set(None)
