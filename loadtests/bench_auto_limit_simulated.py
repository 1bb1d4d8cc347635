"""The automatic limit in random services and traffic: no harm without a flood, and protection with one.

The scenarios of ``testsupport/simulation/random_scenarios.py`` run in virtual time, so the results do not depend
on the machine.
They have capacities of 2 to 64, requests of 17 ms to 2 s and one to four processes. Their seeds were not used for
tuning.

* Normal traffic and a harmless surge pass if at most 1 % more requests are lost than without the middleware, and the
  p95 is at most 1.5 times as long plus 0.1 s.
* A flood passes if, compared with the right fixed limit, small customers lose at most 2 % more requests and take at
  most twice as long, and the throughput is at least 0.8. The control is the same floods without the middleware.
* An overload by equal customers passes with a goodput of at least 0.7.
* Exports and stuck requests pass if, compared with the same service without them, small customers lose at most 2 % more
  requests and take at most twice as long, and at least half of the capacity is used.
* On few places, a flood passes if the small customers' p95 is at most twice that with the right fixed limit.
* If the backend fails at once, small customers may lose 10 % more than with that limit, at a throughput of 0.7.
* A flood of model streams passes if the others' median wait is at most a third of a stream, and at most 2 % are lost.
* Long polls and streams pass like normal traffic, if also at most 1 % of them are rejected.

A regression bound is a share that 200 seeds of its kind have reached, less two standard errors for another number of
seeds. The default of 22 seeds finds regressions, but meets or misses a goal partly by chance: its shares can be off by
0.2. Judge the goals with 200 seeds, which take nine times as long. The report lists the seeds that fail, so that two
runs can be compared scenario by scenario.

    python -m loadtests.bench_auto_limit_simulated [--quick] [--seeds 200] [--reserve off]
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from math import sqrt
from typing import Any, Final, NamedTuple

from loadtests.harness.reports import ANY_NOISE, Report
from loadtests.harness.runner import run
from testsupport.simulation.random_scenarios import FIRST_UNSEEN, NOTHING_SET, judge

__all__ = ["FULL", "QUICK", "Plan", "measure"]


class Group(NamedTuple):
    """Scenarios that are judged together: the share that should pass, and the share that must with ``_ALL_SEEDS``."""

    label: str
    goal: float
    bound: float


_ALL_SEEDS: Final = 200
_CONTROL_SEEDS: Final = 6
# The goals pull against each other: any tuning that passed more floods also throttled more harmless surges.
_KINDS: Final = {
    "calm": Group("normal traffic", goal=0.98, bound=0.98),
    "surge": Group("harmless surge", goal=0.96, bound=0.95),
    "flood": Group("flood", goal=0.8, bound=0.805),
    "small": Group("flood of few places, drifting or pausing", goal=0.8, bound=0.915),
    "refusals": Group("flood of a backend that fails at once", goal=0.8, bound=0.45),
    "errors": Group("harmless surge beside errors", goal=0.96, bound=0.9),
    "model-flood": Group("flood of model streams", goal=0.8, bound=0.8),
    "model-surge": Group("harmless model streams", goal=0.96, bound=0.9),
    "start": Group("flood at startup", goal=0.55, bound=0.53),
    "crowd": Group("overload by equal customers", goal=0.7, bound=0.7),
    "reload": Group("reload during a flood", goal=0.72, bound=0.72),
    "rolling": Group("rolling deploy during a flood", goal=0.72, bound=0.72),
    "recycled": Group("flood with recycled workers", goal=0.72, bound=0.675),
    "large": Group("large harmless customer", goal=0.99, bound=0.99),
    "night": Group("flood that began at night", goal=0.75, bound=0.695),
    "ramp": Group("flood that grew slowly", goal=0.75, bound=0.71),
    # These two bounds lie below the shares of 100 seeds by at most two standard errors.
    "exports": Group("exports that fill the service", goal=0.8, bound=0.27),
    "stuck": Group("stuck requests that fill the service", goal=0.8, bound=0.35),
    "pool-exports": Group("exports that fill a counted pool", goal=0.95, bound=0.645),
    "pool-stuck": Group("stuck requests that fill a counted pool", goal=0.95, bound=0.69),
    "polls": Group("long polls beside a slowdown", goal=0.95, bound=0.91),
    "streams": Group("streams beside a slowdown", goal=0.95, bound=0.95),
}
_SLOW_FLOODS: Final = Group("flood, requests over 0.5 s", goal=0.7, bound=0.7)
_FOUR_PROCESSES: Final = Group("flood, four processes", goal=0.7, bound=0.64)
_SMALL_LOSSES: Final = Group("normal traffic, under 5 % lost", goal=0.99, bound=0.99)
_SLOW_REQUEST_S: Final = 0.5
_HEAVY_LOSS_PERCENT: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many seeds of each kind. The seeds go through the 11 conditions of a service in turn."""

    seeds: int
    reserve: str = field(default="on", metadata={"choices": ["on", "off"], "help": "the rules for long requests"})


FULL: Final = Plan(seeds=22)
QUICK: Final = Plan(seeds=3)


class Outcome(NamedTuple):
    """The verdict on a scenario, and the properties by which floods are grouped."""

    seed: int
    has_passed: bool
    extra_loss_percent: float
    service_s: float
    processes: int


def measure(plan: Plan) -> Report:
    """Simulate the scenarios on all cores."""
    settings = "nothing set" if plan.reserve == "on" else "reserve = false"
    columns = ("Kind", "Scenarios", "Passed", f"Failed seeds, less {FIRST_UNSEEN:,}")
    report = Report(f"Random scenarios with {settings}", *columns, max_noise=ANY_NOISE)
    seeds = range(FIRST_UNSEEN, FIRST_UNSEEN + plan.seeds)
    queue = NOTHING_SET if plan.reserve == "on" else {**NOTHING_SET, "reserve": False}
    with ProcessPoolExecutor() as pool:
        pending = {kind: pool.map(partial(_simulate, kind, queue), seeds) for kind in _KINDS}
        controls = [one.has_passed for one in pool.map(partial(_simulate, "flood", None), seeds[:_CONTROL_SEEDS])]
        found = {kind: list(outcomes) for kind, outcomes in pending.items()}

    def check(group: Group, outcomes: Sequence[Outcome], control: float | None = None) -> None:
        if not outcomes:
            return
        passes = [one.has_passed for one in outcomes]
        failed = " ".join(str(one.seed - FIRST_UNSEEN) for one in outcomes if not one.has_passed)
        report.row(group.label, len(passes), sum(passes), failed)

        # Only the seeds that this run and the whole sample do not have in common make their shares differ.
        unshared = abs(1.0 - plan.seeds / _ALL_SEEDS)
        standard_error = sqrt(group.bound * (1.0 - group.bound) / len(passes) * unshared)
        bound = group.bound - 2.0 * standard_error
        if bound > 0.0:  # else the sample is too small to show anything
            share = sum(passes) / len(passes)
            report.at_least(f"{group.label}: share that passes", share, bound, goal=group.goal, control=control)

    for kind, group in _KINDS.items():
        control = sum(controls) / len(controls) if kind == "flood" else None
        check(group, found[kind], control)
    check(_SLOW_FLOODS, [one for one in found["flood"] if one.service_s > _SLOW_REQUEST_S])
    check(_FOUR_PROCESSES, [one for one in found["flood"] if one.processes == 4])
    by_loss = [one._replace(has_passed=one.extra_loss_percent <= _HEAVY_LOSS_PERCENT) for one in found["calm"]]
    check(_SMALL_LOSSES, by_loss)
    return report


def _simulate(kind: str, queue: dict[str, Any] | None, seed: int) -> Outcome:
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)  # simulated overloads would fill the screen
    scenario, verdict = judge(kind, seed, queue)
    return Outcome(seed, verdict.is_right, verdict.extra_loss, scenario.work_s, scenario.processes)


if __name__ == "__main__":
    run(measure, FULL, QUICK)
