"""Real services for a real nginx: a pool of connections with threads and with asyncio, and two that need the CPU.

``SLOTS`` in the environment puts a fair queue in front of them.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import queue
import random
import time

from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue

CONNECTIONS = 8
_pool = queue.Queue()
for _ in range(CONNECTIONS):
    _pool.put(object())
_connections = asyncio.Semaphore(CONNECTIONS)


def _query_s():
    return random.lognormvariate(-3.12, 0.5)


def _threads(environ, start_response):
    connection = _pool.get()
    time.sleep(_query_s())
    _pool.put(connection)
    start_response("200 OK", [("content-length", "2")])
    return [b"ok"]


def _hashing(environ, start_response):
    until = time.thread_time() + 0.4 * _query_s()
    while time.thread_time() < until:
        hashlib.pbkdf2_hmac("sha256", b"word", b"salt", 4000)  # without Python's lock
    start_response("200 OK", [("content-length", "2")])
    return [b"ok"]


def _python(environ, start_response):
    until = time.thread_time() + 0.4 * _query_s()
    while time.thread_time() < until:
        sum(range(2000))
    start_response("200 OK", [("content-length", "2")])
    return [b"ok"]


async def _async(scope, receive, send):
    async with _connections:
        await asyncio.sleep(_query_s())
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"ok"})


def _behind(kind, app):
    slots = int(os.environ.get("SLOTS") or 0)
    return kind(app, max_concurrent=slots, trust_keys=True) if slots else app


def threads():
    return _behind(WSGIFairQueue, _threads)


def cpu():
    if hasattr(os, "sched_setaffinity"):  # the other cores are for nginx and the clients
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    return _behind(WSGIFairQueue, _hashing)


def python():
    return _behind(WSGIFairQueue, _python)


def asynchronous():
    return _behind(ASGIFairQueue, _async)
