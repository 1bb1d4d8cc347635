"""What a calm request costs with a whole plan (a quota, ``rps`` and ``max_concurrent``), against one with only a quota.

The apps, the traffic and the method are those of ``bench_cost``. No request comes near a limit. One ratio compares
the server's whole CPU time, and one what the limiter adds to it. Redis's commands include those inside scripts, and
the background work.

    python -m loadtests.bench_plans [--quick] [--only Flask]
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import product
from statistics import median
from typing import Final

from loadtests.harness.cores import awake
from loadtests.harness.limiters import packages
from loadtests.harness.limiters.cost import Traffic, measure_costs
from loadtests.harness.limiters.setups import FRAMEWORKS, Framework, Setup, Store
from loadtests.harness.reports import Report
from loadtests.harness.runner import run

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_TRAFFIC: Final = Traffic(customers=1_000, per_s=100.0, quota_per_minute=1_200, statements=3)
_STORES: Final[tuple[Store, ...]] = ("memory", "Redis")
_MAX_RATIO: Final = 1.3
_MAX_COMMANDS: Final = 30


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How long each pair is measured."""

    settle_s: float
    period_s: float
    periods: int
    only: tuple[str, ...] = field(default=(), metadata={"choices": [framework.name for framework in FRAMEWORKS]})


FULL = Plan(settle_s=10.0, period_s=8.0, periods=5)
QUICK = Plan(settle_s=3.0, period_s=4.0, periods=3)


def measure(plan: Plan) -> Report:
    """Compare the two setups of each framework and store."""
    packages.for_servers()
    report = Report("A whole plan", "App", "Store", "Quota adds, µs", "Plan adds, µs", "Redis commands", "Redis's µs")
    frameworks = [framework for framework in FRAMEWORKS if not plan.only or framework.name in plan.only]
    for framework, store in product(frameworks, _STORES):
        _compare(report, framework, store, plan)
    return report


def _compare(report: Report, framework: Framework, store: Store, plan: Plan) -> None:
    setups = [Setup(framework, "none"), Setup(framework, "ours", store), Setup(framework, "plan", store)]
    with awake():
        costs = measure_costs(setups, _TRAFFIC, settle_s=plan.settle_s, periods=plan.periods, period_s=plan.period_s)

    periods = list(zip(*(costs[setup].periods for setup in setups), strict=True))
    quota_us = [quota.server_us - bare.server_us for bare, quota, _ in periods]
    plan_us = [whole.server_us - bare.server_us for bare, _, whole in periods]
    commands = median(whole.redis_commands for _, _, whole in periods)
    redis_us = median(whole.redis_us for _, _, whole in periods)
    where = "Redis" if store == "Redis" else "file"
    report.row(framework.name, where, round(median(quota_us)), round(median(plan_us)), commands, round(redis_us))

    ratio = median(whole.server_us / quota.server_us for _, quota, whole in periods)
    report.at_most(f"{framework.name}, {where}: CPU of a request ÷ that with only a quota", ratio, _MAX_RATIO)
    added = median(whole / quota for whole, quota in zip(plan_us, quota_us, strict=True))
    report.figure(f"{framework.name}, {where}: the same of the added CPU", round(added, 2))
    if store == "Redis":
        report.at_most(f"{framework.name}: commands in Redis", commands, _MAX_COMMANDS)


if __name__ == "__main__":
    run(measure, FULL, QUICK)
