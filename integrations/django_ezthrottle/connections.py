"""Closes the database connections of ``resolve``, the user's function that looks up the customer of an API key.

Django closes a thread's old connections at the end of each request, but ``resolve`` runs outside of any request.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from asgiref.sync import sync_to_async
from django.db import connections

from ezthrottle_provider.customers import is_async

__all__ = ["closing_connections"]


def closing_connections(resolve: Callable[[str], Any]) -> Callable[[str], Any]:
    """Wrap ``resolve``, sync or async, so that it may use the ORM."""
    if is_async(resolve):

        @wraps(resolve)
        async def async_wrapper(key: str) -> Any:
            await sync_to_async(_close_old)()
            try:
                return await resolve(key)
            finally:
                await sync_to_async(_close_old)()

        return async_wrapper

    @wraps(resolve)
    def wrapper(key: str) -> Any:
        _close_old()
        try:
            return resolve(key)
        finally:
            _close_old()

    return wrapper


def _close_old() -> None:
    """Like ``django.db.close_old_connections``, but keep connections with an open transaction.

    Normally there are none, but in a test an async ``resolve`` shares the test's thread and transaction.
    """
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            connection.close_if_unusable_or_obsolete()
