"""What an ordinary request costs with a quota, behind ours and behind its framework's usual limiter.

FastAPI runs on uvicorn, the others on gunicorn with 32 threads, each with one worker. The handler names its customer,
and runs three statements on SQLite: through SQLAlchemy's pool, or Django's connection. FastAPI's handler is a ``def``.
With ``--statements 0`` there is no database, and FastAPI's handler is an ``async def``.

The peers have their default strategy and send no rate limit headers; ours sends its five default headers.
All use hiredis, and Django's peers use django-redis. The first run installs these two in ``build/``.

1,000 customers with a long tail send 100 requests a second, and 3 % of the requests come from new customers. With a
quota of 1,200 a minute, the largest customer sends an eighth of all requests. With 60 a minute, the largest ones are
cut to two thirds of their quota. No request is rejected.

Three servers get their requests together, so that the machine's speed cancels out: ours, the peer's, and the app
without a limiter. Two slow cores cannot carry five, so each store is measured by itself.

The measurement begins after a minute, when the first windows have ended. CPU time is that of the whole server, with our
background threads, minus that of the app without a limiter. A figure is the median of five periods. Redis's commands
include those inside scripts. Without Redis, the peers count in each worker's memory, and we in a file.

    python -m loadtests.bench_cost [--quick] [--only Flask]
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import groupby, product
from statistics import median
from typing import Final

from loadtests.harness.cores import awake
from loadtests.harness.limiters import packages
from loadtests.harness.limiters.cost import Cost, Traffic, measure_costs
from loadtests.harness.limiters.setups import FRAMEWORKS, Framework, Setup, Store, setups_of
from loadtests.harness.reports import Report
from loadtests.harness.runner import run

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_GOALS: Final[Mapping[Store, float]] = {"Redis": 0.6, "memory": 0.7}
_MAX_RATIO: Final = 1.0
# Django's peers only increment a number in a dictionary, which costs less than sending our headers.
_COMPARED_IN_MEMORY: Final = ("FastAPI", "Flask")
_MIN_OF_RATE: Final = 0.9


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The traffic, the quotas for each minute, and how long they are measured."""

    customers: int
    settle_s: float
    period_s: float
    periods: int = 5
    per_s: float = 100.0
    statements: int = 3
    quotas: tuple[int, ...] = (1_200, 60)
    only: tuple[str, ...] = field(default=(), metadata={"choices": [framework.name for framework in FRAMEWORKS]})


FULL = Plan(customers=1_000, settle_s=55.0, period_s=12.0)
QUICK = Plan(customers=1_000, settle_s=3.0, period_s=4.0, periods=3)


def measure(plan: Plan) -> Report:
    """Compare the setups of each framework."""
    # An installation that fails must do so before the measurements.
    packages.for_servers()

    columns = ("App", "Quota a minute", "Limiter", "Added µs", "Redis commands", "Redis's µs")
    report = Report("One request", *columns)
    frameworks = [framework for framework in FRAMEWORKS if not plan.only or framework.name in plan.only]
    for framework, quota in product(frameworks, plan.quotas):
        print(f"==> {framework.name}, {quota}/minute", flush=True)
        traffic = Traffic(
            customers=plan.customers, per_s=plan.per_s, quota_per_minute=quota, statements=plan.statements
        )
        _compare(report, framework, traffic, plan)
    return report


def _compare(report: Report, framework: Framework, traffic: Traffic, plan: Plan) -> None:
    unlimited, *limited = setups_of(framework)
    groups = [list(of_store) for _, of_store in groupby(limited, key=lambda setup: setup.store)]

    costs: dict[Setup, Cost] = {}
    added_us: dict[Setup, list[float]] = {}
    for group in groups:
        with awake():
            costs |= measure_costs(
                [unlimited, *group], traffic, settle_s=plan.settle_s, periods=plan.periods, period_s=plan.period_s
            )
        bare = costs.pop(unlimited)
        if bare.per_s < _MIN_OF_RATE * plan.per_s:
            report.invalid = f"{framework.name} got {bare.per_s:.0f} requests a second instead of {plan.per_s:.0f}"
        added_us |= {setup: _added_us(costs[setup], bare) for setup in group}

    for setup, cost in costs.items():
        commands = round(median(usage.redis_commands for usage in cost.periods), 1)
        redis_us = round(median(usage.redis_us for usage in cost.periods))
        added = round(median(added_us[setup]))
        report.row(framework.name, traffic.quota_per_minute, str(setup), added, commands, redis_us)

    _check_ratios(report, framework, traffic, added_us)
    report.exactly(
        f"{framework.name}, {traffic.quota_per_minute}/minute: limiters that do not count, or not in their store",
        sum(not _counts_in_its_store(setup, cost) for setup, cost in costs.items()),
        0,
        control=int(not _counts_in_its_store(unlimited, bare)),
    )


def _added_us(cost: Cost, bare: Cost) -> list[float]:
    return [own.server_us - base.server_us for own, base in zip(cost.periods, bare.periods, strict=True)]


def _check_ratios(
    report: Report, framework: Framework, traffic: Traffic, added_us: Mapping[Setup, list[float]]
) -> None:
    for store, goal in _GOALS.items():
        if store == "memory" and framework.name not in _COMPARED_IN_MEMORY:
            continue

        ours_us = added_us[Setup(framework, "ours", store)]
        peer_us = added_us[Setup(framework, "peer", store)]
        pairs = zip(ours_us, peer_us, strict=True)
        ratio = median(ours / peer if peer > 0 else math.inf for ours, peer in pairs)
        name = f"{framework.name}, {traffic.quota_per_minute}/minute, {store}: added CPU ÷ that of {framework.peer}"
        report.at_most(name, ratio, _MAX_RATIO, goal=goal)


def _counts_in_its_store(setup: Setup, cost: Cost) -> bool:
    """Return whether a limiter did its work. One that is off, or has fallen back to memory, would look cheap."""
    ignores_redis = setup.store == "Redis" and not all(usage.redis_commands for usage in cost.periods)
    return cost.enforces_quota and not ignores_redis


if __name__ == "__main__":
    run(measure, FULL, QUICK)
