"""Long work: a batch of 100,000 records is killed after a third of them, and goes on where it was.

Every record has to arrive, and no call may be made again but those that were under way, or whose result was not yet on
the disk, at the kill.

    python -m loadtests.chaos_batch [--records 100000]
"""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from pathlib import Path

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.outbound.apis import api
from tests.outbound.test_long_work import AT_RISK, killed_batch

__all__ = ["FULL", "Plan", "measure"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many records the batch has."""

    records: int


FULL = Plan(records=100_000)


def measure(plan: Plan) -> Report:
    """Kill the batch and let it go on. Raises ``AssertionError`` when a record is missing."""
    report = Report(f"All of {plan.records:,} records arrived")
    with tempfile.TemporaryDirectory() as folder, api() as destination:
        report.at_most("calls again", killed_batch(destination, Path(folder), plan.records), AT_RISK)
    return report


if __name__ == "__main__":
    run(measure, FULL)
