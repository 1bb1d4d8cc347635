"""All uses of redis-py's private attributes, each with a fallback for a version that lacks the attribute."""

from __future__ import annotations

import socket
from typing import Any


def socket_of(connection: Any) -> socket.socket | None:
    """Return the socket of a redis-py connection; None if it is closed."""
    try:
        found: socket.socket | None = connection._sock
    except AttributeError:
        sockets = (value for value in vars(connection).values() if isinstance(value, socket.socket))
        return next(sockets, None)
    return found


def retries_of(client: Any) -> int:
    """Return how often a redis-py client retries a command: negative for no limit, and 0 if it is unknown."""
    retry = client.get_retry()
    if hasattr(retry, "get_retries"):
        return int(retry.get_retries())
    # Older versions have no public accessor.
    return getattr(retry, "_retries", 0)
