"""Paces: how much of a destination's limit an engine uses, and whether it ever breaks it.

Fifty threads share one API key at 5 and 200 calls a second, and fifty tasks at 2,000; the destination counts by GCRA
with a tolerance of 10 ms for the network. No call may be refused, no window may hold more than the rate allows, 99 % of
it must be used, and at 200/s the gaps have to be even. Strict destinations forgive nothing: there the next call is
spaced from the answer to the last. The control asks "may I? else sleep", and has to do worse.

    python -m loadtests.bench_paces [--quick]
"""

from __future__ import annotations

import asyncio
import gc
import os
import tempfile
import threading
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from itertools import pairwise
from multiprocessing import get_context
from statistics import quantiles
from typing import Any

from ezthrottle_provider import AsyncEZThrottle, EZThrottle
from loadtests.harness.cores import awake
from loadtests.harness.limited_api import LimitedAPI
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement

__all__ = ["FULL", "QUICK", "Leg", "Plan", "measure", "most_above"]

THREADS = 50
TOLERANCE_S = 0.010
_MOST_OF_THREADS = 1_000  # calls a second: fifty threads leave an engine beside them no moment to spare


@dataclass(frozen=True, slots=True, kw_only=True)
class Leg:
    """A rate, for how long, and what has to be reached."""

    rps: float
    seconds: float
    used: float = 0.99
    gap_ms: float | None = None
    strict: bool = False
    control: bool = False

    @property
    def name(self) -> str:
        """Return what it is called in the report."""
        return f"{self.rps:g}/s" + (", strict" if self.strict else "") + (", control" if self.control else "")


LEGS = (
    Leg(rps=5, seconds=80),
    Leg(rps=200, seconds=20, gap_ms=2.0),
    Leg(rps=2_000, seconds=20),
    Leg(rps=5, seconds=40, strict=True),
    Leg(rps=200, seconds=20, used=0.9, strict=True),
    Leg(rps=200, seconds=20, control=True),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which part of its time each leg runs, but two seconds at least."""

    part: float


FULL = Plan(part=1.0)
QUICK = Plan(part=0.05)


def measure(plan: Plan) -> Report:
    """Run all legs."""
    report = Report("Paces")
    for leg in LEGS:
        found = _seen(leg, max(2.0, leg.seconds * plan.part))
        most = {"refused": 0, "above": 0} | ({} if leg.gap_ms is None else {"gap_ms": leg.gap_ms})
        if leg.control:
            report.figure(leg.name, found)
            missed = sum(found[name] > limit for name, limit in most.items()) + (found["used"] < leg.used)
            report.above(f"{leg.name}: limits missed", missed, 0)
        else:
            report.limits(leg.name, found, **most)
            report.at_least(f"{leg.name}: used", found["used"], leg.used)
    return report


def _seen(leg: Leg, seconds: float) -> dict[str, float]:
    """Return what the destination saw of a leg: refusals, the part of the rate that was used, and how even it was."""
    tolerance_s = 0.0 if leg.strict else TOLERANCE_S
    # The destination is another machine in truth: who calls it here must not hold it up, and keeps to one core.
    nicely = ProcessPoolExecutor(1, mp_context=get_context("spawn"), initializer=os.nice, initargs=(5,))
    with LimitedAPI(rps=leg.rps, tolerance_s=tolerance_s) as api, awake(), Placement(), nicely as caller:
        caller.submit(_ask_and_sleep if leg.control else _submit, api.url, leg, seconds).result()
    at = api.arrivals
    span, interval = at[-1] - at[0], 1 / leg.rps
    gaps = [abs(after - before - interval) * 1000 for before, after in pairwise(at)]
    return {
        "refused": api.refused,
        "used": round((len(at) - 1) / span / leg.rps, 4),
        "above": most_above(at, leg.rps, tolerance_s),
        "gap_ms": round(quantiles(gaps, n=100)[98], 3),
    }


def most_above(at: Sequence[float], rps: float, tolerance_s: float) -> int:
    """Return by how many calls the worst window exceeds ``rate * time + 1``, with the tolerance as time."""
    worst, due = 0.0, 0.0
    for now in at:  # GCRA again, by its other description: how far the fullest window so far is ahead
        worst = max(worst, due - now)
        due = max(due, now) + 1 / rps
    return max(0, round((worst - tolerance_s) * rps))


def _ahead(leg: Leg) -> int:
    """Return how many jobs each hands in at once: there is always something to do, as in a worker's backlog."""
    return max(1, int(leg.rps * 0.25 / THREADS))


def _submit(url: str, leg: Leg, seconds: float) -> None:
    gc.freeze()  # as `ezthrottle worker` does
    if leg.rps > _MOST_OF_THREADS:
        asyncio.run(_submit_by_tasks(url, leg, seconds))
        return
    with tempfile.TemporaryDirectory() as folder:
        destinations = {"127.0.0.1": {"rps": leg.rps, "strict": leg.strict}}
        with EZThrottle(store=f"sqlite:///{folder}/jobs.db", allow_private=True, destinations=destinations) as client:
            until = time.monotonic() + seconds
            ahead = _ahead(leg)

            def work(user: str) -> None:
                waiting: deque[str] = deque()
                while time.monotonic() < until:
                    waiting.append(client.submit_many([{"url": url, "user_id": user}] * ahead)[-1]["job_id"])
                    if len(waiting) > 2:
                        client.wait(waiting.popleft())
                for job_id in waiting:
                    client.wait(job_id)

            _run_threads(work)


async def _submit_by_tasks(url: str, leg: Leg, seconds: float) -> None:
    with tempfile.TemporaryDirectory() as folder:
        store = f"sqlite:///{folder}/jobs.db"
        destinations = {"127.0.0.1": {"rps": leg.rps}}
        async with AsyncEZThrottle(store=store, allow_private=True, destinations=destinations) as client:
            until = time.monotonic() + seconds
            ahead = _ahead(leg)

            async def work(number: int) -> None:
                waiting: deque[str] = deque()
                # As they take turns, all would for ever come back at the same moment if they began alike.
                many = 1 + ahead * number // THREADS
                while time.monotonic() < until:
                    jobs = await client.submit_many([{"url": url, "user_id": str(number)}] * many)
                    waiting.append(jobs[-1]["job_id"])
                    many = ahead
                    if len(waiting) > 2:
                        await client.wait(waiting.popleft())
                for job_id in waiting:
                    await client.wait(job_id)

            await asyncio.gather(*(work(number) for number in range(THREADS)))


def _ask_and_sleep(url: str, leg: Leg, seconds: float) -> None:
    import httpx

    asking, due = threading.Lock(), [time.monotonic()]
    until = time.monotonic() + seconds

    def may() -> bool:
        with asking:
            now = time.monotonic()
            if now < due[0]:
                return False
            due[0] = now + 1 / leg.rps
            return True

    def work(_: str) -> None:
        with httpx.Client() as client:
            while time.monotonic() < until:
                if may():
                    client.get(url)
                else:
                    time.sleep(0.005)

    _run_threads(work)


def _run_threads(work: Any) -> None:
    threads = [threading.Thread(target=work, args=(str(number),)) for number in range(THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    run(measure, FULL, QUICK)
