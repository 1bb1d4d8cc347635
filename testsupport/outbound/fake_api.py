"""Fake third-party APIs: real servers on loopback, each in its own thread, that record every request."""

import asyncio
import socket
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from aiohttp import web

__all__ = [
    "API",
    "ROUNDS",
    "Call",
    "Gcra",
    "api",
    "bare_pacer",
    "closed_port",
    "rate_utilization",
    "respond_by_path",
    "respond_when",
]

ROUNDS = 3
"""How often a rate is measured. The median counts, because a stall of 25 ms spoils a round."""

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@dataclass(frozen=True, slots=True)
class Call:
    """One request as it arrived; ``at`` in seconds of the monotonic clock."""

    at: float
    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes


@dataclass(slots=True)
class API:
    """A server that returns its queued responses in order. Then it calls ``always``, or returns ``{"ok": true}``."""

    url: str = ""
    responses: deque[web.Response | Handler] = field(default_factory=deque)
    calls: list[Call] = field(default_factory=list)
    always: Handler | None = None

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Record a request and respond to it."""
        at = time.monotonic()
        body = await request.read()
        self.calls.append(Call(at, request.method, request.path, request.headers.copy(), body))

        response = self.responses.popleft() if self.responses else self.always
        if response is None:
            return web.json_response({"ok": True, "path": request.path})
        return await response(request) if callable(response) else response

    @property
    def paths(self) -> list[str]:
        """The paths that were called, in order."""
        return [call.path for call in self.calls]


def respond_by_path(**statuses: int) -> Handler:
    """Return a handler with a status for each path, by default 200. Paths that start with ``slow`` take 0.5 s."""

    async def respond(request: web.Request) -> web.Response:
        name = request.path.strip("/")
        if name.startswith("slow"):
            await asyncio.sleep(0.5)
        return web.Response(status=statuses.get(name, 200), text=name)

    return respond


def respond_when(is_free: Callable[[], object], status: int = 200) -> Handler:
    """Return a handler that responds as soon as ``is_free`` returns true."""

    async def respond(_: web.Request) -> web.Response:
        while not is_free():  # noqa: ASYNC110 - another thread decides
            await asyncio.sleep(0.01)
        return web.Response(status=status, text="done")

    return respond


class Gcra:
    """A handler with a rate limit (GCRA). It rejects requests that are early by more than ``tolerance_s``."""

    def __init__(self, rps: float, tolerance_s: float) -> None:
        self.interval = 1.0 / rps
        self.tolerance = tolerance_s
        self.due = 0.0
        self.refused = 0
        self.served: list[float] = []

    async def __call__(self, request: web.Request) -> web.Response:
        now = time.monotonic()
        if now < self.due - self.tolerance:
            self.refused += 1
            return web.Response(status=429)
        self.due = max(self.due, now) + self.interval
        self.served.append(now)
        return web.Response(text="ok")


def rate_utilization(times: list[float], rps: float) -> float:
    """Return how much of a rate was used between the first call and the last."""
    return (len(times) - 1) / (times[-1] - times[0]) / rps


@contextmanager
def closed_port() -> Iterator[str]:
    """Yield a URL on loopback that refuses connections; the port is reserved until the block ends."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


@contextmanager
def bare_pacer(rps: float) -> Iterator[Callable[[], float]]:
    """Tick at a rate in an otherwise idle thread. Yield a function that returns the share of the rate achieved so far.

    This is the baseline for a measured rate: no sender can make up for the time in which the whole machine stalls.
    """
    due = time.monotonic()
    starts = [due]
    ends = threading.Event()

    def run() -> None:
        nonlocal due
        while not ends.wait(max(0.0, due - 0.003 - time.monotonic())):
            starts.append(time.monotonic())
            due = max(due, starts[-1]) + 1.0 / rps

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield lambda: min(1.0, rate_utilization(starts, rps))
    finally:
        ends.set()
        thread.join()


@contextmanager
def api() -> Iterator[API]:
    """Run an API until the block ends."""
    server = API()
    loop = asyncio.new_event_loop()
    ready = threading.Event()
    stopping: asyncio.Event | None = None

    async def run() -> None:
        nonlocal stopping
        stopping = asyncio.Event()
        app = web.Application(client_max_size=64 * 1024 * 1024)
        app.router.add_route("*", "/{path:.*}", server.serve)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1, handler_cancellation=True)
        await runner.setup()
        listener = socket.create_server(("127.0.0.1", 0))
        await web.SockSite(runner, listener).start()
        server.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        ready.set()
        await stopping.wait()

        # asyncio leaks a connection that it has accepted but not set up when its server is closed.
        loop.remove_reader(listener)
        for _ in range(3):
            await asyncio.sleep(0)
        await runner.cleanup()
        # Closed connections need one more turn of the loop.
        await asyncio.sleep(0.01)

    def main() -> None:
        try:
            loop.run_until_complete(run())
        finally:
            loop.close()

    thread = threading.Thread(target=main)
    thread.start()
    ready.wait(10)
    try:
        yield server
    finally:
        assert stopping is not None
        loop.call_soon_threadsafe(stopping.set)
        thread.join()
