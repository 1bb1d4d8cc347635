"""10,000 jobs under 500 order keys at 200 calls a second take at most 1.2 times as long as without order.

A tenth of the calls is answered 503, and one of three workers is killed every ten seconds. The jobs of the keys are
submitted mixed, or key after key. The run without order is the control: there jobs overtake each other.

    python -m loadtests.bench_orders
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import defaultdict
from dataclasses import dataclass
from typing import Final

from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.testing import redis_server
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from loadtests.harness.workers import Workers
from tests.outbound.apis import api

__all__ = ["FULL", "Plan", "measure"]

_EACH: Final = 20
_MOST: Final = 1.2
_KILLED_S: Final = 10.0


def _measure(plan: Plan, url: str, *, is_ordered: bool, is_mixed: bool) -> dict[str, float]:
    chance, called, served = random.Random(1), defaultdict(list), set()

    async def answer(request: web.Request) -> web.Response:
        key, number = map(int, request.path.split("/")[1:])
        # Out of order: the one before it was not served yet, or one after it was called.
        called[key].append((number and (key, number - 1) not in served) or (key, number + 1) in served)
        await asyncio.sleep(0.02)
        if chance.random() < 0.1:
            return web.Response(status=503)
        served.add((key, number))
        return web.Response()

    options = {"store": url, "namespace": f"n{time.monotonic_ns()}", "plaintext": True, "rps": 200}
    pairs = sorted(
        ((key, number) for key in range(plan.keys) for number in range(_EACH)), key=lambda pair: pair[is_mixed]
    )
    with api() as destination, Workers(3, **options) as workers, EZThrottle(**options, idle=True) as client:
        destination.always = answer
        began = killed_at = time.monotonic()
        for start in range(0, len(pairs), 500):
            client.submit_many(
                {
                    "url": f"{destination.url}/{key}/{number}",
                    "method": "POST",
                    "headers": {"Authorization": "Bearer key"},
                    "idempotent_key": f"{key}/{number}",
                    "order_key": str(key) if is_ordered else None,
                    "max_retries": -1,
                }
                for key, number in pairs[start : start + 500]
            )
        while client.waiting and time.monotonic() < began + 300:
            if time.monotonic() > killed_at + _KILLED_S:
                killed_at = time.monotonic()
                workers.kill(workers.numbers[0])
                workers.start()
            time.sleep(0.05)
        took_s = time.monotonic() - began
    return {"seconds": round(took_s, 1), "served": len(served), "keys_out_of_order": sum(map(any, called.values()))}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many order keys."""

    keys: int


FULL = Plan(keys=500)


def measure(plan: Plan) -> Report:
    """Do the jobs without order, and then with it in both ways."""
    report = Report("Jobs in order ÷ without order")
    logging.disable(logging.WARNING)
    with redis_server() as server:
        control = _measure(plan, server.url, is_ordered=False, is_mixed=False)
        for name, is_mixed in (("mixed", True), ("key after key", False)):
            found = _measure(plan, server.url, is_ordered=True, is_mixed=is_mixed)
            report.limits(name, found, keys_out_of_order=0)
            report.at_most(f"{name}: ratio", round(found["seconds"] / control["seconds"], 2), _MOST)
            report.exactly(f"{name}: served", found["served"], plan.keys * _EACH)
    report.figure("control", control)
    report.above("control: keys_out_of_order", control["keys_out_of_order"], 0)
    return report


if __name__ == "__main__":
    run(measure, FULL)
