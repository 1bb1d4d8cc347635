"""What a decision costs: submit + pick + finish with 10, 100,000 and 1,000,000 waiting customers, in time and memory.

The loop is closed (who was served asks again), its order random, and all sizes live in one process and are measured in
turns, so that the machine is the same for each. Memory is what the scheduler allocates; the callers are made before.
Then a million customers come once each, one after another and in crowds, verified or not, and nothing may be left.

    python -m loadtests.bench_decision_cost [--quick]
"""

from __future__ import annotations

import gc
import time
import tracemalloc
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from ezthrottle_provider.scheduling import Scheduler
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.inbound.attack.crowds import ClosedLoop, callers, census, in_crowds, one_after_another

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_MOST_TIMES = 2.0
_MOST_BYTES = 1_000
_MOST_OBJECTS = 100
_ROUNDS = 7
_STEPS = 20_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The most customers that wait."""

    customers: int


FULL = Plan(customers=1_000_000)
QUICK = Plan(customers=100_000)


def measure(plan: Plan) -> Report:
    """Time the decisions, weigh a customer, and count what one-off customers leave behind."""
    report = Report("submit + pick + finish, everybody waiting", "customers", "µs (median)", "times the smallest")
    times = _decision_us((10, plan.customers // 10, plan.customers))
    for size, us in times.items():
        report.row(f"{size:,}", us, us / times[10])
    report.at_most("ratio", max(times.values()) / times[10], _MOST_TIMES)
    report.at_most("bytes_per_waiting_customer", _bytes_per_customer(plan.customers // 5), _MOST_BYTES)
    left = {
        f"{who}, {how}": _left_behind(plan.customers, verified=who == "verified", crowded=how == "in crowds")
        for who in ("verified", "unverified")
        for how in ("one after another", "in crowds")
    }
    report.at_most("kinds of objects left", sum(map(len, left.values())), 0)
    report.figures(us={str(size): round(us, 2) for size, us in times.items()}, objects_left=left)
    return report


def _decision_us(sizes: Sequence[int]) -> dict[int, float]:
    loops = {size: ClosedLoop(callers(size)) for size in sizes}
    for size, loop in loops.items():
        loop.run(min(2 * size, 2 * max(sizes)) + _STEPS)  # until turns come in random order
    gc.collect()
    taken: dict[int, list[float]] = {size: [] for size in sizes}
    for _ in range(_ROUNDS):
        for size, loop in loops.items():
            begun = time.perf_counter()
            loop.run(_STEPS)
            taken[size].append((time.perf_counter() - begun) / _STEPS * 1e6)
    return {size: median(rounds) for size, rounds in taken.items()}


def _bytes_per_customer(number: int) -> float:
    crowd = callers(number)
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        loop = ClosedLoop(crowd)
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert loop.scheduler.backlog.count == number
    return (after - before) / number


def _left_behind(number: int, *, verified: bool, crowded: bool) -> dict[str, int]:
    """Serve so many customers once each; return the objects that are left, by type."""
    scheduler = Scheduler(slots=8)
    crowd = callers(number, verified=verified)
    now = in_crowds(scheduler, crowd[:1_000], 100.0, size=100) + 60.0
    before = census(scheduler, now, steps=1_000)
    now = in_crowds(scheduler, crowd, now, size=number // 10) if crowded else one_after_another(scheduler, crowd, now)
    after = census(scheduler, now + 60.0, steps=number)
    return {kind: more for kind, had in after.items() if (more := had - before[kind]) > _MOST_OBJECTS}


if __name__ == "__main__":
    run(measure, FULL, QUICK)
