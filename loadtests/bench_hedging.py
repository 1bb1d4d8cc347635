"""Hedging: what a second try for late calls does to the slowest answers, and what it costs in calls.

One answer in a hundred takes a second; the others take 10 ms (the flat base), or are exponential around it (the tail).
Each is run with hedging and without, which is the control. The budget of second tries is a token bucket, and no run may
exceed it.

    python -m loadtests.bench_hedging [--calls 20000]
"""

from __future__ import annotations

import multiprocessing
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from rich.progress import Progress

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.engine.attempt import Attempt, AttemptRunner
from loadtests.harness.late_api import BASES, Base, serve
from loadtests.harness.reports import Report
from loadtests.harness.runner import run

__all__ = ["FULL", "Plan", "Tail", "measure", "tail_of"]

_RPS: Final = 500  # well within what both sides can do: a call that waits for its process is not late
_GAIN: Final = 10.0  # of the flat base
_MOST_EXTRA: Final = 0.04


@dataclass(frozen=True, slots=True, kw_only=True)
class Tail:
    """The times of many calls in seconds, and how many requests they took."""

    p50: float
    p995: float
    p999: float
    calls: int
    requests: int

    @property
    def extra(self) -> float:
        """The requests beyond one for each call, by call."""
        return self.requests / self.calls - 1


def tail_of(base: Base, count: int, *, hedge: bool, slow_s: float = 1.0) -> Tail:
    """Make so many calls to an API in a process of its own."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    api = context.Process(target=serve, args=(theirs, base, slow_s), daemon=True)
    api.start()
    url = ours.recv()
    took: list[float] = []
    attempt = AttemptRunner.run

    async def timed(*given: Any, **named: Any) -> Attempt:
        began = time.monotonic()
        made = await attempt(*given, **named)
        took.append(time.monotonic() - began)  # its second try included
        return made

    AttemptRunner.run = timed  # type: ignore[method-assign]
    try:
        with tempfile.TemporaryDirectory() as folder, Progress(transient=True) as progress:
            options = {"max_concurrent": 100, "hedge": hedge}
            store = f"sqlite:///{Path(folder) / 'jobs.db'}"
            bar = progress.add_task(f"{base}, {'hedged' if hedge else 'not hedged'}", total=count)
            with EZThrottle(store=store, idle=True) as client:  # accepting them must not disturb the first calls
                client.submit_many([{"url": f"{url}/{number}"} for number in range(count)])
            with EZThrottle(store=store, allow_private=True, rps=_RPS, destinations={"127.0.0.1": options}) as client:
                while client.waiting:
                    progress.update(bar, completed=len(took))
                    time.sleep(0.05)
        ours.send(None)
        requests = ours.recv()
    finally:
        AttemptRunner.run = attempt  # type: ignore[method-assign]
        api.terminate()
        api.join()
    took.sort()
    p50, p995, p999 = (took[int(len(took) * part)] for part in (0.5, 0.995, 0.999))
    return Tail(p50=p50, p995=p995, p999=p999, calls=len(took), requests=requests)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many calls each run makes."""

    calls: int


FULL = Plan(calls=20_000)


def measure(plan: Plan) -> Report:
    """Run each base with hedging and without."""
    report = Report("Hedging", "base", "p50 ms", "hedged", "p99.9 ms", "hedged")
    for base in BASES:
        plain, hedged = (tail_of(base, plan.calls, hedge=hedge) for hedge in (False, True))
        report.row(base, plain.p50 * 1e3, hedged.p50 * 1e3, plain.p999 * 1e3, hedged.p999 * 1e3)
        report.at_least(f"{base}: gain", plain.p999 / hedged.p999, _GAIN if base == "flat" else 1.0)
        report.at_most(f"{base}: extra requests", hedged.extra, _MOST_EXTRA)
    return report


if __name__ == "__main__":
    run(measure, FULL)
