"""Thirty real processes share a total on a machine whose cores are all taken by something else.

The total is never exceeded, customers get their shares, no process starves, and none blames Redis for the busy machine.

    python -m loadtests.chaos_crowd [--processes 30] [--seconds 300]
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from ezthrottle_provider.testing import redis_server
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.sharing.sharing_workers import Workers

__all__ = ["FULL", "Plan", "measure"]

TOTAL = 40
WEIGHTS = (1, 2, 4)
_MOST_OFF = 0.05
_MOST_ALONE = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many processes, and for how long."""

    processes: int
    seconds: float


FULL = Plan(processes=30, seconds=300.0)


def measure(plan: Plan) -> Report:
    """Let them share while all cores are taken."""
    report = Report("A total on a busy machine")
    tiers = {f"w{weight}": {"weight": weight} for weight in WEIGHTS}
    with (
        redis_server(own=True) as server,
        Workers(plan.processes, url=server.url, tiers=tiers, max_concurrent_total=TOTAL, max_wait=30) as workers,
        _all_cores_taken(plan.seconds + 30.0),
    ):
        _measure(workers, plan.seconds, report)
    return report


@contextmanager
def _all_cores_taken(seconds: float) -> Iterator[None]:
    spin = f"import time\nend = time.monotonic() + {seconds}\nwhile time.monotonic() < end: pass"
    with ExitStack() as stack:
        for _ in range(os.cpu_count() or 1):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", spin]))
            stack.callback(process.kill)
        yield


def _measure(workers: Workers, seconds: float, report: Report) -> None:
    for weight in WEIGHTS:
        workers.clients(f"w{weight}-{weight}", 3, service_us=200_000)
    workers.run(3.0)
    begun = time.monotonic()
    workers.run(seconds)
    observer = workers.observer
    used = [observer.used(weight, begun, begun + seconds) for weight in WEIGHTS]
    served = Counter(span.worker for weight in WEIGHTS for span in observer.spans[weight])
    states = workers.states()
    shares = [round(one / sum(used) * sum(WEIGHTS) / weight, 3) for one, weight in zip(used, WEIGHTS, strict=True)]
    least = min(served[one.number] for one in workers.alive) * len(states) / served.total()
    alone_s = max(_alone_s(state["changes"], begun) for state in states)
    report.figures(used=round(sum(used) / TOTAL, 3), shares=shares)
    report.at_most("most at once", observer.most_of_all, TOTAL)
    report.at_most("shares off by", max(abs(share - 1.0) for share in shares), _MOST_OFF)
    report.above("least of a process", round(least, 3), 0.5)
    report.at_most("longest alone", round(alone_s / seconds, 4), _MOST_ALONE)


def _alone_s(changes: Sequence[tuple[str, float, str]], begun: float) -> float:
    lost = [at for name, at, _ in changes if name == "SharingLost"]
    resumed = [*(at for name, at, _ in changes if name == "SharingResumed"), time.monotonic()]
    return sum(max(0.0, end - max(begun, start)) for start, end in zip(lost, resumed, strict=False))


if __name__ == "__main__":
    run(measure, FULL)
