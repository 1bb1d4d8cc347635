"""How far the scheduler is from the weighted max-min oracle in each scenario, beside what people use instead.

    python -m loadtests.bench_oracle [--seeds 5]

On a fake clock, so the figures do not depend on the machine. Holds when the scheduler's error is at most 1 % in every
scenario and for every seed, and both controls fail every scenario.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.scheduling.fairness.controls import NoLimit, SharedFifo
from tests.scheduling.fairness.judge import LIMIT, judge, unbounded
from tests.scheduling.fairness.scenarios import SCENARIOS, Scenario
from tests.scheduling.fairness.simulator import Policy

__all__ = ["FULL", "Plan", "measure"]


def worst_of(scenario: Scenario, make: Callable[[int], Policy], *, seeds: int) -> float:
    """The largest error over the seeds; a run that does not test what it claims counts as failed."""
    worst = 0.0
    for seed in range(1, seeds + 1):
        verdict = judge(replace(scenario, seed=seed), make)
        if make is unbounded and verdict.flaws:
            raise SystemExit(f"{scenario}, seed {seed}: {verdict.flaws[0]}")
        worst = max(worst, verdict.error)
    return worst


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Of how many seeds the largest error counts; controls have one."""

    seeds: int


FULL = Plan(seeds=5)


def measure(plan: Plan) -> Report:
    """Run each scenario with the scheduler and with both controls."""
    report = Report("Share error against the weighted max-min oracle", "scenario", "scheduler", "one FIFO", "no limit")
    errors, controls = dict[str, float](), list[float]()
    for scenario in SCENARIOS:
        error = errors[scenario.name] = worst_of(scenario, unbounded, seeds=plan.seeds)
        fifo = worst_of(scenario, lambda slots: SharedFifo(slots=slots), seeds=1)
        none = worst_of(scenario, lambda slots: NoLimit(), seeds=1)
        controls += fifo, none
        report.row(scenario.name, f"{error:.3%}", f"{fifo:.1%}", f"{none:.1%}")
    report.at_most("worst_error", max(errors.values()), LIMIT)
    report.above("least_control_error", min(controls), LIMIT)
    report.figures(worst_scenario=max(errors, key=errors.__getitem__), scenarios=len(errors))
    return report


if __name__ == "__main__":
    run(measure, FULL)
