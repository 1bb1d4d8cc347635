"""How much of Redis's core 12, 50 and 200 containers take with no limits set, calm and in a flood.

Each container is one worker with the real middleware, in virtual time. Its scripts run on a real Redis. It gets ten
requests a second, whose statement takes 50 ms. The database has one core for each container. In a flood, one more
customer sends statements of 250 ms on ten connections for each container.

The figure is the CPU time of Redis's process, including the kernel's, for each simulated second. It includes the two
commands with which each simulated sync sets the time and reads wake-ups, and leaves out the workers' statuses. The
peer is the same calm traffic without statements and under a fixed limit, where floods are not counted.

    python -m loadtests.bench_containers [--quick]
"""

import logging
from dataclasses import dataclass, replace
from typing import Final

from loadtests.harness.reports import ANY_NOISE, Report
from loadtests.harness.runner import run
from testsupport.fleets import Fleet, Layout, Outcome, run_fleet

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_GOAL_CORES: Final = 0.5
_MAX_CORES: Final = 1.0
_MAX_WAITING_PART: Final = 0.05
_NEVER_FULL: Final = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The sizes of the fleet, and the simulated length of a trial."""

    workers: tuple[int, ...]
    seconds: float


FULL = Plan(workers=(12, 50, 200), seconds=5.0)
QUICK = Plan(workers=(12,), seconds=3.0)


def measure(plan: Plan) -> Report:
    """Run the calm, its peer and the flood at each size."""
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)
    columns = ("workers", "cores, calm", "÷ uncounted", "part that waits for Redis", "cores, flood", "others' p95, s")
    report = Report("Load on Redis", *columns, max_noise=ANY_NOISE)
    for workers in plan.workers:
        fleet = _calm_fleet(workers, plan.seconds)
        calm = run_fleet(fleet)
        uncounted = run_fleet(replace(fleet, has_statements=False), max_concurrent=_NEVER_FULL)
        flood = run_fleet(replace(fleet, clients=10 * workers))

        waiting = _waiting_part(calm, fleet)
        ratio = calm.redis_cores / uncounted.redis_cores
        report.row(workers, calm.redis_cores, ratio, waiting, flood.redis_cores, flood.quiet_p95_s(plan.seconds / 2))
        report.at_most(f"{workers} workers: quick requests that wait for Redis", waiting, _MAX_WAITING_PART)
        report.at_most(f"{workers} workers: cores of Redis in a flood", flood.redis_cores, _MAX_CORES, goal=_GOAL_CORES)
    return report


def _calm_fleet(workers: int, seconds: float) -> Fleet:
    fleet = Fleet(pool_size=0, cores=workers, quiet_per_s=10.0 * workers, calm_s=8.0, length_s=seconds)
    return Layout(workers, has_redis=True).of(fleet)


def _waiting_part(outcome: Outcome, fleet: Fleet) -> float:
    waits_s = [wait_s for at, _, wait_s in outcome.waits_s if at >= 0.0]
    return sum(wait_s > fleet.redis_s for wait_s in waits_s) / len(waits_s)


if __name__ == "__main__":
    run(measure, FULL, QUICK)
