"""A flood beside quiet customers, behind ours and behind each framework's usual limiter.

The apps and their servers are those of ``bench_cost``.

The handler takes 50 ms and four can work at once, which makes 80 requests a second. The peers allow each
customer 20 a second, a quarter of that. A higher rate gives a lone customer more, and protects the others less. Ours
has the automatic limit, and a daily quota that is not reached. Four quiet customers send at random times. After a calm
period, another floods over 48 connections, and retries 0.1 s after a 429. At the end it is alone, on 8 connections; its
use of the service is its rate ÷ that without a limiter.

The controls are the app without a limiter and, for the lone customer, the peer.

    python -m loadtests.bench_peers [--quick] [--only Flask] [--peer-per-s 40]
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from loadtests.harness.flood_clients import FloodPlan
from loadtests.harness.limiters import packages
from loadtests.harness.limiters.flood import Service, measure_floods
from loadtests.harness.limiters.setups import FRAMEWORKS, Framework, Setup, setups_of
from loadtests.harness.reports import Report
from loadtests.harness.runner import run

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_MAX_QUIET_MS: Final = 250  # five times the handler's time
_MIN_LONE_PERCENT: Final = 85
_COLUMNS: Final = ("App", "Limiter", "Quiet median in a flood", "Quiet p95", "Lone customer's use")


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A setup's measurements. The last is relative to the app without a limiter."""

    setup: Setup
    service: Service
    lone_percent: float

    def cells(self) -> list[str]:
        return [
            self.setup.framework.name,
            str(self.setup),
            f"{self.service.median_ms:,.0f} ms",
            f"{self.service.p95_ms:,.0f} ms",
            f"{self.lone_percent:.0f} %",
        ]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan(FloodPlan):
    """The peers' rate in the flood, and how long the flooding customer is alone."""

    peer_per_s: int = 20
    lone_s: int  # whole windows of the peers
    only: tuple[str, ...] = field(default=(), metadata={"choices": [framework.name for framework in FRAMEWORKS]})


FULL = Plan(calm_s=10.0, settle_s=6.0, measured_s=14.0, lone_s=4)
QUICK = Plan(calm_s=6.0, settle_s=4.0, measured_s=3.0, lone_s=2)


def measure(plan: Plan) -> Report:
    """Compare the setups of each framework."""
    # An installation that fails must do so before the measurements.
    packages.for_servers()

    report = Report("Beside each framework's usual limiter", *_COLUMNS)
    for framework in FRAMEWORKS:
        if plan.only and framework.name not in plan.only:
            continue
        print(f"==> {framework.name}", flush=True)
        rows = _compare(framework, plan)
        _check_flood(report, framework, rows)
        for row in rows.values():
            report.row(*row.cells())
    return report


def _compare(framework: Framework, plan: Plan) -> dict[Setup, Row]:
    setups = setups_of(framework)

    # The rejections of two peers at once would take too much of the CPU.
    services: dict[Setup, Service] = {}
    for store in ("memory", "Redis"):
        group = [setup for setup in setups if setup.store == store]
        services |= measure_floods(group, plan, peer_per_s=plan.peer_per_s, lone_s=plan.lone_s)

    bare = Setup(framework, "none")
    return {
        setup: Row(
            setup=setup,
            service=services[setup],
            lone_percent=100 * services[setup].lone_per_s / services[bare].lone_per_s,
        )
        for setup in setups
    }


def _check_flood(report: Report, framework: Framework, rows: Mapping[Setup, Row]) -> None:
    """Check the worse of our two stores."""
    bare = rows[Setup(framework, "none")]
    peers = [row for setup, row in rows.items() if setup.limiter == "peer"]
    ours = [row for setup, row in rows.items() if setup.limiter == "ours"]
    report.at_most(
        f"{framework.name}: quiet median in a flood, ms",
        max(row.service.median_ms for row in ours),
        _MAX_QUIET_MS,
        control=bare.service.median_ms,
    )
    report.at_least(
        f"{framework.name}: lone customer's use, %",
        min(row.lone_percent for row in ours),
        _MIN_LONE_PERCENT,
        control=max(row.lone_percent for row in peers),
    )

    # A rejection is fast, and would pass for a good latency.
    failures = sum(row.service.quiet_failures for row in rows.values())
    report.at_most(f"{framework.name}: quiet failures in any setup", failures, 0)


if __name__ == "__main__":
    run(measure, FULL, QUICK)
