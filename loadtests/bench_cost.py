"""What an ordinary request costs behind ours, and behind its framework's usual limiter.

FastAPI runs on uvicorn, the others on gunicorn with 32 threads, each with one worker. The handler names its customer,
and runs three statements on SQLite: through SQLAlchemy's pool, or Django's connection. FastAPI's handler is a ``def``.
With ``--statements 0`` there is no database, and FastAPI's handler is an ``async def``.

A peer has one quota, its default strategy, and no rate limit headers. Ours sends its five default headers. It runs with
that quota, and with a whole plan: the quota, ``rps`` and ``max_concurrent``. All use hiredis, and Django's peers use
django-redis. The first run installs these two in ``build/``. Without Redis, the peers count in each worker's memory,
and we in a file.

1,000 customers with a long tail send 100 requests a second, and a tenth of the requests have a new key. No request is
rejected. The limiters of one store and the app without a limiter get their requests together, so that the machine's
speed cancels out.

The measurement begins after a minute, when the first windows have ended. CPU time is that of the whole server and of
its Redis, minus that of the app without a limiter. A figure is the median of five periods. Redis's commands include
those inside scripts.

    python -m loadtests.bench_cost [--quick] [--only Flask]
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import groupby
from statistics import median
from typing import Final

from loadtests.harness.cores import awake
from loadtests.harness.limiters import packages
from loadtests.harness.limiters.cost import Cost, Traffic, measure_costs
from loadtests.harness.limiters.setups import FRAMEWORKS, Framework, Setup, Store, setups_of
from loadtests.harness.reports import Report
from loadtests.harness.runner import run

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_QUOTA_PER_MINUTE: Final = 1_200
_GOAL: Final = 0.5
_MAX_RATIOS: Final[Mapping[Store, float]] = {"Redis": 1.0, "machine": 0.8}
_MAX_COMMANDS: Final = 30
# Django's peers only increment a number in a dictionary, which costs less than sending our headers.
_COMPARED_WITHOUT_REDIS: Final = ("FastAPI", "Flask")
_MIN_OF_RATE: Final = 0.9


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The traffic, and how long it is measured."""

    customers: int
    settle_s: float
    period_s: float
    periods: int = 5
    per_s: float = 100.0
    statements: int = 3
    only: tuple[str, ...] = field(default=(), metadata={"choices": [framework.name for framework in FRAMEWORKS]})


FULL = Plan(customers=1_000, settle_s=55.0, period_s=12.0)
QUICK = Plan(customers=1_000, settle_s=3.0, period_s=4.0, periods=3)


def measure(plan: Plan) -> Report:
    """Compare the setups of each framework."""
    # An installation that fails must do so before the measurements.
    packages.for_servers()

    report = Report("One request", "App", "Limiter", "Added µs", "Of these in Redis", "Redis commands")
    traffic = Traffic(
        customers=plan.customers, per_s=plan.per_s, quota_per_minute=_QUOTA_PER_MINUTE, statements=plan.statements
    )
    for framework in FRAMEWORKS:
        if not plan.only or framework.name in plan.only:
            print(f"==> {framework.name}", flush=True)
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
        report.row(framework.name, str(setup), added, redis_us, commands)
        if setup.limiter == "plan" and setup.store == "Redis":
            report.at_most(f"{framework.name}: Redis commands with a whole plan", commands, _MAX_COMMANDS)

    _check_ratios(report, framework, added_us)
    report.exactly(
        f"{framework.name}: limiters that do not count, or not in their store",
        sum(not _counts_in_its_store(setup, cost) for setup, cost in costs.items()),
        0,
        control=int(not _counts_in_its_store(unlimited, bare)),
    )


def _added_us(cost: Cost, bare: Cost) -> list[float]:
    return [own.server_us + own.redis_us - base.server_us for own, base in zip(cost.periods, bare.periods, strict=True)]


def _check_ratios(report: Report, framework: Framework, added_us: Mapping[Setup, list[float]]) -> None:
    for store, bound in _MAX_RATIOS.items():
        if store == "Redis" or framework.name in _COMPARED_WITHOUT_REDIS:
            peer, quota, plan = (added_us[Setup(framework, limiter, store)] for limiter in ("peer", "ours", "plan"))
            name = f"{framework.name}, {store}: added CPU ÷ that of {framework.peer}"
            report.at_most(f"{name}, with a quota", _ratio(quota, peer), bound, goal=_GOAL)
            report.goal_at_most(f"{name}, with a whole plan", _ratio(plan, peer), _GOAL)


def _ratio(ours_us: list[float], peer_us: list[float]) -> float:
    return median(ours / peer if peer > 0 else math.inf for ours, peer in zip(ours_us, peer_us, strict=True))


def _counts_in_its_store(setup: Setup, cost: Cost) -> bool:
    """Return whether a limiter did its work. One that is off, or has fallen back to memory, would look cheap."""
    ignores_redis = setup.store == "Redis" and not all(usage.redis_commands for usage in cost.periods)
    return cost.enforces_quota and not ignores_redis


if __name__ == "__main__":
    run(measure, FULL, QUICK)
