"""Shared outbound limits: many workers keep what an API announces, and use a budget, nearly to the full.

Fifty processes share one API key through the requests adapter and Redis, with nothing configured. Each sends one
request after the other, as a Celery worker does. The API announces 10 requests a second and 5 at once. The limit counts
as known a quarter of a second after its first response, and the figures begin when the requests from before have ended.
What is allowed is the rate or the slots, whichever is the tighter. The control has no Redis.

For the budget, three job workers on Redis, or one on SQLite, have a backlog under 50 requests a second.

    python -m loadtests.bench_shared_limits [--quick]
"""

import asyncio
import logging
import random
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import accumulate
from multiprocessing import get_context
from typing import Any, Final

import requests
from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.requests import EZThrottleAdapter
from loadtests.harness.limited_api import LimitedAPI
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.helpers import until as wait_until
from testsupport.outbound.fake_api import api
from testsupport.outbound.workers import Workers
from testsupport.redis_servers import redis_server

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_WORKERS: Final = 50
_RPS: Final = 10
_SLOTS: Final = 5
_ANNOUNCED: Final = {"X-EZTHROTTLE-RPS": str(_RPS), "X-EZTHROTTLE-MAX-CONCURRENT": str(_SLOTS)}
_KNOWN_AFTER_S: Final = 0.25
# A free slot then often waits for a send time: no sender that spaces its requests evenly gets more than 0.89.
_BOTH_LIMITS_BIND: Final = (0.1, 1.0)
_CALLS_S: Final = ((0.1, 0.1), _BOTH_LIMITS_BIND, (0.1, 5.0), (5.0, 5.0))  # the shortest and longest call of each trial
_BUDGET: Final = 50
_KEY: Final = {"Authorization": "Bearer one-key"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The duration of each trial."""

    seconds: float


FULL = Plan(seconds=40.0)
QUICK = Plan(seconds=20.0)


@dataclass
class _AnnouncingAPI:
    calls_s: tuple[float, float]
    spans: list[tuple[float, float]] = field(default_factory=list)
    _random: random.Random = field(default_factory=lambda: random.Random(1))

    async def __call__(self, request: web.Request) -> web.Response:
        now = time.monotonic()
        takes_s = self._random.uniform(*self.calls_s)
        self.spans.append((now, now + takes_s))
        await asyncio.sleep(takes_s)
        return web.Response(headers=_ANNOUNCED)

    def judge(self, until: float) -> tuple[int, float]:
        """Return the most requests in flight at any start once the limit is known, and the used part of the limits."""
        known_at = min(end for _, end in self.spans) + _KNOWN_AFTER_S
        changes = sorted([*((start, 1) for start, _ in self.spans), *((end, -1) for _, end in self.spans)])
        totals = zip(changes, accumulate(change for _, change in changes), strict=True)
        most = max(total for (at, change), total in totals if at > known_at and change > 0)

        since = max(end for start, end in self.spans if start < known_at)
        started = sum(since <= start < until for start, _ in self.spans)
        busy_s = sum(max(0.0, min(end, until) - max(start, since)) for start, end in self.spans)
        return most, max(started / _RPS, busy_s / _SLOTS) / (until - since)


def measure(plan: Plan) -> Report:
    """Run the transports with each kind of call, and the jobs with each store."""
    report = Report("Shared limits")
    logging.disable(logging.WARNING)  # each client warns of a Redis without persistence
    control, _ = _call_from_transports(None, (1.0, 1.0), 5.0)
    with redis_server(own=True) as redis:
        for calls_s in _CALLS_S:
            redis.flush()
            most, used = _call_from_transports(redis.url, calls_s, plan.seconds)
            name = "calls of {:g} to {:g} s".format(*calls_s)
            report.at_most(f"{name}: in flight", most, _SLOTS, control=control)
            bound = 0.78 if calls_s == _BOTH_LIMITS_BIND else 0.9
            report.at_least(f"{name}: share of what is allowed", used, bound, goal=0.9)
        report.at_least("jobs in Redis: share of the budget", _spend_budget(redis.url, 3, plan.seconds / 2), 0.9)
    with tempfile.TemporaryDirectory() as folder:
        used = _spend_budget(f"sqlite:///{folder}/jobs.db", 0, plan.seconds / 2)
        report.at_least("jobs in SQLite: share of the budget", used, 0.9)
    return report


def _call_from_transports(redis_url: str | None, calls_s: tuple[float, float], seconds: float) -> tuple[int, float]:
    context = get_context("forkserver")
    context.set_forkserver_preload(
        [name for name in sys.modules if name.startswith(("ezthrottle_provider", "testsupport"))]
    )
    with api() as server:
        server.always = announcing = _AnnouncingAPI(calls_s)
        workers = [context.Process(target=_work, args=(server.url, redis_url)) for _ in range(_WORKERS)]
        for worker in workers:
            worker.start()
        wait_until(lambda: len(announcing.spans) > 0)
        time.sleep(seconds)
        until = time.monotonic()
        for worker in workers:
            worker.kill()
            worker.join()
    return announcing.judge(until)


def _work(url: str, redis_url: str | None) -> None:
    logging.disable(logging.WARNING)
    session = requests.Session()
    session.mount("http://", EZThrottleAdapter(redis_url=redis_url, max_wait=120))
    until = time.monotonic() + 600  # in case that the benchmark is killed
    while time.monotonic() < until:
        with suppress(requests.RequestException):
            session.get(url, headers=_KEY, timeout=30)


def _spend_budget(store: str, workers: int, seconds: float) -> float:
    """Return the used part of the budget. Without ``workers``, the client that submits runs the jobs."""
    limits = {"127.0.0.1": {"budget": [f"{_BUDGET}/second"]}}
    options: dict[str, Any] = {"store": store, "plaintext": True, "allow_private": True, "destinations": limits}
    with LimitedAPI(rps=0.0, takes_s=0.02) as server, ExitStack() as stack:
        stack.enter_context(Workers(workers, **options))
        client = stack.enter_context(EZThrottle(idle=bool(workers), **options))
        client.submit_many([{"url": server.url, "headers": _KEY}] * int(2 * _BUDGET * seconds))
        time.sleep(seconds)
    return (len(server.arrivals) - 1) / (server.arrivals[-1] - server.arrivals[0]) / _BUDGET


if __name__ == "__main__":
    run(measure, FULL, QUICK)
