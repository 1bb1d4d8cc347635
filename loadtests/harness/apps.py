"""The API under load, and the limiters in front of it: fair queues, one shared FIFO, one that asks Redis first, none.

The API is as cheap as an ASGI app can be, so that what a limiter costs is seen. How long a request takes is written in
its query, in microseconds: the load generator draws the service times, so two trials can be given the very same ones.
"""

import asyncio
import json
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from typing import Any, Final

from ezthrottle_provider import ASGIFairQueue, Customer

__all__ = ["FIGURES", "OPTIONS", "Accounts", "Api", "SharedFifo", "build", "respond"]

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]

FIGURES: Final = "/figures"  # asks for the app's own measurements; never limited
TIERS: Final = {"free": {"weight": 1}, "pro": {"weight": 4}}
_CHUNK: Final = 64 * 1024


class Account:
    """What one customer got, as the handler itself measured it."""

    __slots__ = ("_ended_s", "_running", "_starts")

    def __init__(self) -> None:
        self._ended_s = 0.0
        self._running = 0
        self._starts = 0.0

    def begin(self, now: float) -> None:
        """A request of the customer starts."""
        self._running += 1
        self._starts += now

    def end(self, started: float, now: float) -> None:
        """A request of the customer ends."""
        self._running -= 1
        self._starts -= started
        self._ended_s += now - started

    def slot_s(self, now: float) -> float:
        """Return the seconds of service so far, those of requests that still run included."""
        return self._ended_s + self._running * now - self._starts


class Accounts:
    """The accounts of all customers, by key; threads may share them."""

    def __init__(self) -> None:
        self._accounts: dict[str, Account] = {}
        self._lock = threading.Lock()

    @contextmanager
    def serving(self, key: str) -> Iterator[None]:
        """Account for a request that is served within the block."""
        started = time.monotonic()
        with self._lock:
            account = self._accounts.get(key)
            if account is None:
                account = self._accounts[key] = Account()
            account.begin(started)
        try:
            yield
        finally:
            with self._lock:
                account.end(started, time.monotonic())

    def figures(self) -> dict[str, object]:
        """Return what ``trials.Measurements`` holds."""
        with self._lock:
            now = time.monotonic()
            return {
                "at": now,
                "cpu_s": time.process_time(),
                "slot_s": {key: account.slot_s(now) for key, account in self._accounts.items()},
            }


class Api:
    """``/work?µs`` takes its time, ``/big?bytes`` sends that much, ``/upload`` reads all that comes.

    ``/figures`` tells what happened.

    With ``workers``, no more requests than that do their work at once and the others wait in order of arrival, as they
    do for the connections of a database: that is what an API without a limiter falls back on.
    """

    def __init__(self, *, workers: int = 0) -> None:
        self._workers = asyncio.Semaphore(workers) if workers else None
        self._accounts = Accounts()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        path = scope["path"]
        if path == "/work":
            await self._work(scope, send)
        elif path == "/big":
            await _stream(send, int(scope["query_string"]))
        elif path == "/upload":
            while (await receive()).get("more_body"):
                pass
            await respond(send, b"done\n")
        elif path == FIGURES:
            await respond(send, json.dumps(self._accounts.figures()).encode())
        else:
            await respond(send, b"not here\n", status=404)

    async def _work(self, scope: Scope, send: Send) -> None:
        key = next((value for name, value in scope["headers"] if name == b"x-api-key"), b"")
        with self._accounts.serving(key.decode()):
            service_s = int(scope["query_string"]) / 1e6
            if self._workers is not None:
                async with self._workers:
                    await asyncio.sleep(service_s)
            else:
                await asyncio.sleep(service_s)
            await respond(send, b"done\n")


class SharedFifo:
    """What people use instead: at most ``slots`` requests at once, one queue for all."""

    def __init__(self, app: App, *, slots: int) -> None:
        self._app = app
        self._semaphore = asyncio.Semaphore(slots)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request when a slot is free, in order of arrival."""
        if scope["path"] == FIGURES:
            await self._app(scope, receive, send)
            return
        async with self._semaphore:
            await self._app(scope, receive, send)


def customer_of(key: str) -> Customer:
    """Resolve a key: ``pro-acme`` is the customer of that name in the tier ``pro``."""
    return Customer(key, tier=key.partition("-")[0])


OPTIONS: Final[Mapping[str, Any]] = {
    "identify": "header:x-api-key",
    "resolve": customer_of,
    "tiers": TIERS,
    "exempt": [FIGURES],
}
"""Of ours, wherever it is under load."""


def build(limiter: str, *, slots: int, workers: int, options: Mapping[str, Any]) -> App:
    """Return the API behind a limiter: ``fair`` (with these options of ours), ``fifo``, ``redis`` or ``none``.

    ``behind`` is ``fair`` in FastAPI, behind an ``@app.middleware("http")``, which hides the server's ``receive``.
    """
    api = Api(workers=workers)
    if limiter == "none":
        return api
    if limiter == "fifo":
        return SharedFifo(api, slots=slots)
    if limiter == "redis":
        from .redis_limiter import RedisLimiter  # no other server needs to load a Redis client

        return RedisLimiter(api, redis_url=options["redis_url"], namespace=options["namespace"], exempt=FIGURES)
    options = {**OPTIONS, "max_concurrent": slots, **options}
    if limiter == "fair":
        return ASGIFairQueue(api, **options)
    if limiter == "behind":
        from fastapi import FastAPI  # slow to import

        from starlette_ezthrottle import FairQueueMiddleware

        app = FastAPI()
        app.mount("/", api)
        app.add_middleware(FairQueueMiddleware, **options)
        app.middleware("http")(_pass_on)
        return app
    raise ValueError(f"no limiter is called {limiter!r}")


async def _pass_on(request: Any, call_next: Any) -> Any:
    return await call_next(request)


async def respond(send: Send, body: bytes, *, status: int = 200) -> None:
    """Send a whole response."""
    headers = [(b"content-type", b"text/plain"), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


async def _stream(send: Send, size: int) -> None:
    headers = [(b"content-type", b"application/octet-stream"), (b"content-length", b"%d" % size)]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    chunk = bytes(_CHUNK)
    for sent in range(0, size, _CHUNK):
        left = size - sent
        await send({"type": "http.response.body", "body": chunk[:left], "more_body": left > _CHUNK})
        # As an app does that reads its chunks from somewhere. The kernel takes megabytes before a send has to wait, and
        # without this a handler would copy them in one go while nobody else runs.
        await asyncio.sleep(0)
