"""An API whose requests each hold one of 8 database connections, first come, first served, for ASGI and WSGI servers.

The query gives the microseconds for which a request holds its connection. The pool is a file with the times at which
the connections become free, so all processes with the same option ``pool`` share it.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import threading
import time
from array import array
from collections.abc import Callable, Iterable
from typing import Any, Final

from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue

from .apps import FIGURES, respond
from .deployments import read_order

__all__ = ["CONNECTIONS", "asgi", "wsgi"]

CONNECTIONS: Final = 8


class _Pool:
    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT)
        self._lock = threading.Lock()  # flock does not keep the threads of one process apart

    def reserve(self, service_us: str | bytes) -> float:
        """Reserve the connection that is free first; return the seconds until the request is done."""
        with self._lock:
            fcntl.flock(self._fd, fcntl.LOCK_EX)
            free_at = array("d", os.pread(self._fd, os.fstat(self._fd).st_size, 0) or [0.0] * CONNECTIONS)
            now, first = time.monotonic(), free_at.index(min(free_at))  # all processes have the same monotonic clock
            free_at[first] = max(now, free_at[first]) + int(service_us) / 1e6
            os.pwrite(self._fd, free_at, 0)
            fcntl.flock(self._fd, fcntl.LOCK_UN)
        return free_at[first] - now


def asgi() -> Any:
    """Return the app for uvicorn."""
    order = read_order()
    pool = _Pool(order.options.pop("pool"))

    async def serve(scope: Any, receive: Any, send: Any) -> None:
        if scope["path"] != FIGURES:
            await asyncio.sleep(pool.reserve(scope["query_string"]))
        await respond(send, b"done\n")

    return serve if order.limiter == "none" else ASGIFairQueue(serve, **order.options)


def wsgi() -> Any:
    """Return the app for servers with threads."""
    order = read_order()
    pool = _Pool(order.options.pop("pool"))

    def serve(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        if environ["PATH_INFO"] != FIGURES:
            time.sleep(pool.reserve(environ["QUERY_STRING"]))
        start_response("200 OK", [("Content-Type", "text/plain"), ("Content-Length", "5")])
        return [b"done\n"]

    return serve if order.limiter == "none" else WSGIFairQueue(serve, **order.options)
