"""Many calls to an API of which one response in a hundred is late, and how long they took."""

import asyncio
import multiprocessing
import random
import tempfile
import time
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, Final
from unittest.mock import patch

from aiohttp import web

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.engine.sending.attempt import Attempt, AttemptRunner

_RPS: Final = 200  # well within what both sides can do: a call that waits for its process is not late
_USUAL_S: Final = 0.01
_LATE_SHARE: Final = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class TailLatency:
    """The 99.5th percentile of the calls in seconds, and how many requests they took."""

    p995: float
    calls: int
    requests: int


def measure_tail_latency(count: int, *, hedge: bool, slow_s: float) -> TailLatency:
    """Send ``count`` requests to an API in its own process, and measure their latency."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    api = context.Process(target=_serve, args=(theirs, slow_s), daemon=True)
    api.start()
    url = ours.recv()
    took: list[float] = []
    attempt = AttemptRunner.run

    async def timed(*args: Any, **kwargs: Any) -> Attempt:
        began = time.monotonic()
        result = await attempt(*args, **kwargs)
        # The time includes the hedge.
        took.append(time.monotonic() - began)
        return result

    try:
        with tempfile.TemporaryDirectory() as folder, patch.object(AttemptRunner, "run", timed):
            store, options = f"sqlite:///{folder}/jobs.db", {"max_concurrent": 100, "hedge": hedge}
            with EZThrottle(store=store, idle=True) as client:  # accepting them must not disturb the first calls
                client.submit_many([{"url": f"{url}/{number}"} for number in range(count)])
            with EZThrottle(store=store, allow_private=True, rps=_RPS, destinations={"127.0.0.1": options}) as client:
                while client.waiting:
                    time.sleep(0.05)
        ours.send(None)
        requests = ours.recv()
    finally:
        api.terminate()
        api.join()
    return TailLatency(p995=sorted(took)[int(len(took) * 0.995)], calls=len(took), requests=requests)


def _serve(pipe: Connection, slow_s: float) -> None:
    """Send the API's URL and, when asked, the number of its requests."""
    rng, requests = random.Random(1), 0

    async def respond(request: web.Request) -> web.Response:
        nonlocal requests
        requests += 1
        await asyncio.sleep(slow_s if rng.random() < _LATE_SHARE else _USUAL_S)
        return web.Response(text="ok")

    async def serve() -> None:
        app = web.Application()
        app.router.add_get("/{path:.*}", respond)
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        pipe.send(f"http://127.0.0.1:{runner.addresses[0][1]}")
        await asyncio.to_thread(pipe.recv)
        pipe.send(requests)

    asyncio.run(serve())
