"""Keeps the database connections of a request from being held in vain, or for nobody.

Middleware before ours may open a connection, and Django keeps it until the response. So a request gives it back before
it waits in its queue, and with a pool it counts for the request's presumed customer from the start.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.handlers.base import BaseHandler
from django.db import connections
from django.db.backends.signals import connection_created
from django.http import HttpRequest

from ezthrottle_provider.inbound.middleware.admission import RUNNING_REQUEST, Admission
from ezthrottle_provider.inbound.scope import scope_of

from .conf import provider

__all__ = ["count_from_the_start", "give_connections_back", "give_connections_back_async", "watch_connections"]

# After such a statement, a new connection would not be the same: middleware may have selected a tenant, say.
_CHANGES_SESSION: Final = re.compile(
    r"\s*(?:SET|USE|LISTEN|PREPARE|CREATE|DECLARE|ALTER|CALL|DO|EXEC|BEGIN|START|PRAGMA|ATTACH)\b"
    r"|\s*SELECT\s+(?:\*\s+FROM\s+)?(?!COUNT\b)[\w.]+\s*\(",
    re.IGNORECASE,
)
_IS_REPLACEABLE: Final = "_ezthrottle_is_replaceable"  # of a connection

_has_connected: Final = ContextVar("ezthrottle_has_connected", default=False)


def watch_connections() -> None:
    """From now on, record for each new connection whether a statement changes its session."""
    connection_created.connect(_on_connect, dispatch_uid=__name__)


def _on_connect(*, connection: Any, **details: Any) -> None:
    _has_connected.set(True)
    setattr(connection, _IS_REPLACEABLE, True)
    # The app's own wrappers come and go at the end of this list.
    if _watch_statement not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _watch_statement)


def _watch_statement(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    if not isinstance(sql, str) or _CHANGES_SESSION.match(sql):
        setattr(context["connection"], _IS_REPLACEABLE, False)
    return execute(sql, params, many, context)


def give_connections_back(*, keeps_persistent: bool = True) -> None:
    """Close this thread's connections, unless the request could tell. Its next query opens a new one."""
    for connection in connections.all(initialized_only=True):
        if connection.connection is None or not getattr(connection, _IS_REPLACEABLE, False):
            continue
        # The thread would keep a persistent connection after the request too.
        is_kept = keeps_persistent and connection.settings_dict["CONN_MAX_AGE"] != 0
        if not is_kept and not connection.in_atomic_block and connection.autocommit:
            connection.close()


async def give_connections_back_async() -> None:
    """Under ASGI, each request has a thread of its own, with its own connections."""
    if _has_connected.get():
        await sync_to_async(give_connections_back)(keeps_persistent=False)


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
