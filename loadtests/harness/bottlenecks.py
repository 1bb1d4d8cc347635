"""Apps with a bottleneck of their own behind the queue, for real servers: ``asgi`` and ``wsgi`` make them.

``/page`` and ``/report`` take one of 8 connections, wait in one line for it, and are slower the more requests are
inside. ``/burn`` needs the CPU, in a thread as sync endpoints do. ``/upstream`` calls something that refuses more than
8 calls at once, and repeats a refused call. ``/query`` asks the PostgreSQL of the option ``database`` through a pool of
8 connections. All of them take the microseconds of their query. On threads there is ``/write``, which writes to
the SQLite file of the option ``file``, as one connection at a time may.

Both apps have ``/pool``, which takes one of 8 connections, first come, first served. On uvicorn all processes with the
same option ``pool``, a file, share these 8.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import logging
import os
import sqlite3
import threading
import time
from array import array
from collections.abc import Callable, Iterable, MutableSequence
from typing import Any, Final

import asyncpg

from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue

from .apps import FIGURES, OPTIONS, Accounts
from .deployments import VARIABLE

__all__ = ["CONNECTIONS", "asgi", "wsgi"]

CONNECTIONS: Final = 8
_HINDRANCE: Final = 0.02
_AGAIN_S: Final = 0.05
_IN_TRANSACTION_S: Final = 0.004
_KEY: Final = b"x-api-key"


def _reserve(free_at: MutableSequence[float], work_s: float) -> float:
    """Take the connection that is free first, behind all that wait for one; return the seconds until it is done."""
    now, first = time.monotonic(), free_at.index(min(free_at))
    free_at[first] = max(now, free_at[first]) + work_s
    return free_at[first] - now


def _reserve_in(fd: int, work_s: float) -> float:
    """Do the same where a file has the times. The monotonic clock is the same in all processes."""
    fcntl.flock(fd, fcntl.LOCK_EX)
    free_at = array("d", os.pread(fd, os.fstat(fd).st_size, 0) or [0.0] * CONNECTIONS)
    seconds = _reserve(free_at, work_s)
    os.pwrite(fd, free_at, 0)
    fcntl.flock(fd, fcntl.LOCK_UN)
    return seconds


class _Api:
    def __init__(self, database: str | None, pool: str | None) -> None:
        self._database = database
        self._shared = -1 if pool is None else os.open(pool, os.O_RDWR | os.O_CREAT)
        self._pool: asyncio.Future[Any] | None = None
        self._accounts = Accounts()
        self._connections = asyncio.Semaphore(CONNECTIONS)
        self._inside = 0
        self._called = 0

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        path, body = scope["path"], b"done\n"
        if path == FIGURES:
            body = json.dumps(self._accounts.figures()).encode()
        else:
            key = next(value for name, value in scope["headers"] if name == _KEY)
            with self._accounts.serving(key.decode()):
                await self._work(path, int(scope["query_string"]) / 1e6)
        headers = [(b"content-type", b"text/plain"), (b"content-length", b"%d" % len(body))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    async def _work(self, path: str, work_s: float) -> None:
        if path == "/burn":
            await asyncio.to_thread(_burn, work_s)
        elif path == "/pool":
            await asyncio.sleep(_reserve_in(self._shared, work_s))
        elif path == "/query":
            if self._pool is None:
                self._pool = asyncio.ensure_future(
                    asyncpg.create_pool(self._database, min_size=CONNECTIONS, max_size=CONNECTIONS)
                )
            await (await self._pool).execute("SELECT pg_sleep($1)", work_s)
        elif path == "/upstream":
            while self._called >= CONNECTIONS:  # noqa: ASYNC110 - as a client repeats what was refused
                await asyncio.sleep(_AGAIN_S)
            self._called += 1
            await asyncio.sleep(work_s)
            self._called -= 1
        else:
            self._inside += 1
            async with self._connections:
                await asyncio.sleep(work_s * (1.0 + _HINDRANCE * max(0, self._inside - CONNECTIONS)))
            self._inside -= 1


def _burn(work_s: float) -> None:
    until = time.thread_time() + work_s
    while time.thread_time() < until:
        pass


def asgi() -> Any:
    """Return the app for uvicorn."""
    limiter, options = _order()
    api = _Api(options.pop("database", None), options.pop("pool", None))
    return api if limiter == "none" else ASGIFairQueue(api, **options)


def wsgi() -> Any:
    """Return the app for servers with threads; each thread has a connection to the same file."""
    accounts, own, (limiter, options) = Accounts(), threading.local(), _order()
    free_at, lock = [0.0] * CONNECTIONS, threading.Lock()
    path = options.pop("file")
    with sqlite3.connect(path) as first:
        first.execute("PRAGMA journal_mode = WAL")
        first.execute("CREATE TABLE IF NOT EXISTS writes (at REAL)")

    def write() -> None:
        if not hasattr(own, "connection"):
            own.connection = sqlite3.connect(path, timeout=60.0, isolation_level=None)
            own.connection.execute("PRAGMA synchronous = OFF")
        own.connection.execute("BEGIN IMMEDIATE")
        own.connection.execute("INSERT INTO writes VALUES (?)", (time.time(),))
        time.sleep(_IN_TRANSACTION_S)
        own.connection.execute("COMMIT")

    def serve(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        body = b"done\n"
        if environ["PATH_INFO"] == FIGURES:
            body = json.dumps(accounts.figures()).encode()
        else:
            with accounts.serving(environ["HTTP_X_API_KEY"]):
                if environ["PATH_INFO"] == "/write":
                    write()
                else:
                    with lock:
                        seconds = _reserve(free_at, int(environ["QUERY_STRING"]) / 1e6)
                    time.sleep(seconds)
        start_response("200 OK", [("Content-Type", "text/plain"), ("Content-Length", str(len(body)))])
        return [body]

    return serve if limiter == "none" else WSGIFairQueue(serve, **options)


def _order() -> tuple[str, dict[str, Any]]:
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)  # the hints are right, and not what is measured
    limiter, slots, options = json.loads(os.environ[VARIABLE])
    return limiter, {**OPTIONS, "max_concurrent": slots, **options}
