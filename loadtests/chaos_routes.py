"""Failover: what a route costs that dies with 1, 5 and 50 calls under way: it answers 503, is killed, or falls silent.

No job may fail while another route works, and no more calls than were under way and five. Once two calls have told,
none begins there but the one that finds out whether the route is back. The same holds for five processes that share the
calls through one Redis, all of them together.

    python -m loadtests.chaos_routes
"""

from __future__ import annotations

import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.outbound.dying_routes import HARMS, die, die_for_all

__all__ = ["FULL", "Plan", "measure"]

_PROCESSES = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """In which ways the route dies."""

    harms: tuple[str, ...] = field(metadata={"choices": list(HARMS)})


FULL = Plan(harms=tuple(HARMS))


def measure(plan: Plan) -> Report:
    """Let it die in each way, with each number of calls under way."""
    report = Report("What a route costs that dies")
    for harm in plan.harms:
        for at_once, processes in ((1, 1), (5, 1), (50, 1), (50, _PROCESSES)):
            with tempfile.TemporaryDirectory() as folder:
                shared = processes > 1
                death = die_for_all(harm, at_once, processes=processes) if shared else die(Path(folder), harm, at_once)
            name = f"{harm}, {at_once} calls under way" + f", {processes} processes" * shared
            report.at_most(f"{name}: jobs failed", death.jobs_failed, 0)
            report.at_most(f"{name}: calls failed", death.calls_failed, at_once + 5)
            report.at_most(f"{name}: tried", death.tried, 1 + death.lasted_s)
            report.figure(f"{name}: last ms", round(death.last_s * 1000))
    return report


if __name__ == "__main__":
    run(measure, FULL)
