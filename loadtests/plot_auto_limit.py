"""Draws the manual's plot of the automatic limit, from a real run of 45 s on uvicorn. Needs matplotlib.

python -m loadtests.plot_auto_limit
"""

import asyncio
import random
import time
from typing import Any, Final, NamedTuple

import aiohttp
import uvicorn
from matplotlib import pyplot

from ezthrottle_provider import ASGIFairQueue
from ezthrottle_provider.scheduling.protection.rules import protection_of
from testsupport.helpers import ROOT, unused_port

_FLOOD_FROM_S: Final = 15.0
_FLOOD_UNTIL_S: Final = 35.0
_END_S: Final = 45.0


class Reading(NamedTuple):
    at_s: float
    limit: float
    running: int
    waiting: int


class Recording:
    """An app with four database connections, its customers, and what they saw."""

    def __init__(self) -> None:
        self.latencies_ms: dict[str, dict[float, float]] = {"flooding customer": {}, "quiet customer": {}}
        self.readings: list[Reading] = []
        self._database = asyncio.Semaphore(4)
        self._queue = ASGIFairQueue(self._app, trust_keys=True)
        self._port = unused_port()
        self._began_at = time.monotonic()

    async def run(self) -> None:
        server = uvicorn.Server(uvicorn.Config(self._queue, port=self._port, lifespan="off", log_level="error"))
        serving = asyncio.create_task(server.serve())
        async with aiohttp.ClientSession() as self._session:
            flood = [self._call("flooding customer", _FLOOD_FROM_S, _FLOOD_UNTIL_S, 0.0) for _ in range(48)]
            await asyncio.gather(self._call("quiet customer", 1.0, _END_S, 0.05), self._read(), *flood)
        server.should_exit = True
        await serving

    def _now(self) -> float:
        return time.monotonic() - self._began_at

    async def _app(self, scope: Any, receive: Any, send: Any) -> None:
        async with self._database:
            await asyncio.sleep(random.uniform(0.08, 0.12))
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body"})

    async def _call(self, customer: str, since_s: float, until_s: float, pause_s: float) -> None:
        await asyncio.sleep(since_s)
        while (sent_at := self._now()) < until_s:
            async with self._session.get(f"http://127.0.0.1:{self._port}", headers={"x-api-key": customer}):
                self.latencies_ms[customer][sent_at] = 1000 * (self._now() - sent_at)
            await asyncio.sleep(pause_s)

    async def _read(self) -> None:
        pool = self._queue.provider.runtime.gate.scheduler.pools["default"]
        while self._now() < _END_S:
            self.readings.append(
                Reading(self._now(), protection_of(pool).automatic.window.size, pool.in_flight, pool.waiting)
            )
            await asyncio.sleep(0.1)


def draw(recording: Recording) -> None:
    figure, (latency, limit, queue) = pyplot.subplots(3, sharex=True, figsize=(8, 6), layout="constrained")
    for customer, by_time in recording.latencies_ms.items():
        latency.scatter(by_time.keys(), by_time.values(), s=4, label=customer)
    latency.set(ylabel="latency, ms", ylim=(0, None))
    latency.legend(loc="upper left")

    times_s, limits, running, waiting = zip(*recording.readings, strict=True)
    limit.plot(times_s, running, color="silver", label="running")
    limit.plot(times_s, limits, color="black", label="limit")
    limit.set(ylabel="requests")
    limit.legend(loc="upper left")

    queue.fill_between(times_s, waiting)
    queue.set(ylabel="queued requests", xlabel="seconds")
    figure.savefig(ROOT / "docs/images/automatic-limit.png", dpi=110)


if __name__ == "__main__":
    recording = Recording()
    asyncio.run(recording.run())
    draw(recording)
