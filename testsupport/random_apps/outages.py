"""One customer's outage at a real pool of 15 connections, in virtual time. Eight quiet customers go on."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from math import nan
from random import Random

from ezthrottle_provider import ASGIFairQueue, set_customer
from testsupport.inbound.asgi_calls import Exchange, hello
from testsupport.virtual_time import VirtualLoop

from .pools import TIMEOUT_ERRORS, open_pool

POOL_SIZE = 15
_USUAL_S = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class Outage:
    clients: int = 0  # of each culprit; a client sends one request at a time
    burst: int = 0  # requests that come at once
    query_s: float = _USUAL_S  # of both
    path: str = "/items"
    culprits: int = 1
    is_locked: bool = False  # no query of a culprit ends
    usual_per_s: float = 4.0  # each culprit's requests besides these
    quiet_per_s: float = 10.0
    calm_s: float = 12.0
    length_s: float = 20.0
    pool_timeout_s: float | None = 30.0


@dataclass(slots=True)
class Outcome:
    quiet_s: list[float] = field(default_factory=list)  # the latencies during the outage
    quiet_failed: int = 0
    culprits_statuses: list[int] = field(default_factory=list)
    work: float = 0.0  # the part of the connections' time in which they served requests

    @property
    def quiet_p95_s(self) -> float:
        return sorted(self.quiet_s)[int(0.95 * len(self.quiet_s))]

    @property
    def is_contained(self) -> bool:
        return not self.quiet_failed and self.quiet_p95_s <= 0.25 and max(self.quiet_s) <= 1.0


def run_outage(outage: Outage, seed: int = 0, **options) -> Outcome:
    """``options`` are the middleware's."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(_Trial(outage, seed).run(options))


class _Trial:
    def __init__(self, outage, seed):
        self._outage = outage
        self._random = Random(seed)
        self._outcome = Outcome()
        self._ends_at = outage.calm_s + outage.length_s

    async def run(self, options):
        outage = self._outage
        self._clock = asyncio.get_running_loop().time
        self._queue = ASGIFairQueue(self._serve, clock=self._clock, **options)
        self._queue.provider.runtime.cpu_s = lambda: nan

        pool = open_pool("SQLAlchemy", "", POOL_SIZE, outage.pool_timeout_s)
        async with pool as self._pool, asyncio.TaskGroup() as self._tasks:
            self._start(self._arrive(outage.quiet_per_s, [f"quiet-{number}" for number in range(8)]))
            for culprit in (f"culprit-{number}" for number in range(outage.culprits)):
                self._start(self._arrive(outage.usual_per_s, [culprit]))
                for _ in range(outage.clients):
                    self._start(self._send_heavy(culprit, count()))
                for _ in range(outage.burst):
                    self._start(self._send_heavy(culprit, range(1)))
        self._queue.provider.close()
        return self._outcome

    def _start(self, coroutine):
        self._tasks.create_task(coroutine)

    async def _arrive(self, per_s, customers):
        while self._clock() < self._ends_at:
            await asyncio.sleep(self._random.expovariate(per_s))
            self._start(self._send(self._random.choice(customers), "/items", _USUAL_S))

    async def _send_heavy(self, culprit, requests):
        outage = self._outage
        await asyncio.sleep(outage.calm_s + self._random.random() / 10)
        for _ in requests:
            if self._clock() >= self._ends_at:
                return
            if await self._send(culprit, outage.path, outage.query_s) != 200:
                await asyncio.sleep(1.0)

    async def _send(self, customer, path, query_s):
        state = {"customer": customer, "query_s": query_s * self._random.uniform(0.7, 1.3)}
        exchange = Exchange(path, key=customer.encode(), state=state)
        sent_at = self._clock()
        with suppress(*TIMEOUT_ERRORS):
            await exchange.start(self._queue)

        status = exchange.status or 500
        if customer.startswith("culprit"):
            self._outcome.culprits_statuses.append(status)
        elif self._outage.calm_s <= sent_at < self._ends_at:
            self._outcome.quiet_s.append(self._clock() - sent_at)
            self._outcome.quiet_failed += status != 200
        return status

    async def _serve(self, scope, receive, send):
        outage = self._outage
        customer = scope["state"]["customer"]
        set_customer(scope, customer)

        take, give_back = self._pool
        connection = await take()
        if outage.is_locked and customer.startswith("culprit") and self._clock() >= outage.calm_s:
            await asyncio.sleep(self._ends_at - self._clock())
        began_at = self._clock()
        await asyncio.sleep(scope["state"]["query_s"])
        await give_back(connection)

        busy_s = min(self._clock(), self._ends_at) - max(began_at, outage.calm_s)
        self._outcome.work += max(0.0, busy_s) / POOL_SIZE / outage.length_s
        await hello(scope, receive, send)
