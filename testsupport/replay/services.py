"""Real services, and a flood for them: a pool of connections with threads and with asyncio, and two that need the CPU.

``SLOTS`` in the environment puts a fair queue in front of them. A request's query is the time that it takes.
"""

import asyncio
import hashlib
import os
import queue
import time
from base64 import b64encode
from contextlib import contextmanager
from pathlib import Path
from random import Random

import aiohttp

from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue
from testsupport.launcher import Launched

CONNECTIONS = 8
_pool = queue.Queue()
for _ in range(CONNECTIONS):
    _pool.put(object())
_connections = asyncio.Semaphore(CONNECTIONS)


def _threads(environ, start_response):
    connection = _pool.get()
    time.sleep(float(environ["QUERY_STRING"]))
    _pool.put(connection)
    start_response("200 OK", [("content-length", "2")])
    return [b"ok"]


def _hashing(environ, start_response):
    until = time.thread_time() + 0.4 * float(environ["QUERY_STRING"])
    while time.thread_time() < until:
        hashlib.pbkdf2_hmac("sha256", b"word", b"salt", 4000)  # without Python's lock
    start_response("200 OK", [("content-length", "2")])
    return [b"ok"]


def _python(environ, start_response):
    until = time.thread_time() + 0.4 * float(environ["QUERY_STRING"])
    while time.thread_time() < until:
        sum(range(2000))
    start_response("200 OK", [("content-length", "2")])
    return [b"ok"]


async def _async(scope, receive, send):
    async with _connections:
        await asyncio.sleep(float(scope["query_string"]))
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


@contextmanager
def running(command, port, **variables):
    """Run a server that listens on ``port``, in a session of its own: Apache ends its whole process group."""
    root = Path(__file__).parents[2]
    with Launched(command, env=os.environ | variables, cwd=root, grace_s=30.0) as process:
        process.wait_for_port(port)
        time.sleep(1.0)
        yield


async def flood(url, per_s, addresses=None, *, calm_s=15.0, seed=0):
    """Four customers use 0.3 of the capacity ``per_s``. After ``calm_s``, "scraper" uses 120 connections for 15 s.

    Customers send their names, or else come from their ``addresses``. The ``seed`` fixes the requests of the four.
    """
    started_at = time.monotonic()

    async def send(session, random):
        async with session.get(f"{url}?{random.lognormvariate(-3.12, 0.5):.4f}") as response:
            await response.read()

    async def send_steadily(session, random, rate):
        async with asyncio.TaskGroup() as group:
            while time.monotonic() - started_at < calm_s + 20.0:
                await asyncio.sleep(random.expovariate(rate))
                group.create_task(send(session, Random(random.random())))

    async def scrape(session, random):
        await asyncio.sleep(calm_s + random.random())
        while time.monotonic() - started_at < calm_s + 15.0:
            await send(session, random)

    async def customer(number, name):
        connector = aiohttp.TCPConnector(limit=0, local_addr=addresses and (addresses[name], 0))
        named = {"x-api-key": name, "authorization": "Basic " + b64encode(f"{name}:".encode()).decode()}
        headers = {"user-agent": "client"} | ({} if addresses else named)
        async with aiohttp.ClientSession(connector=connector, headers=headers) as session:
            random = Random(f"{name} {seed}")
            if number:
                await send_steadily(session, random, 0.03 * number * per_s)
            else:
                await asyncio.gather(*(scrape(session, random) for _ in range(120)))

    await asyncio.gather(*map(customer, range(5), ("scraper", "anna", "ben", "cleo", "dora"), strict=False))
