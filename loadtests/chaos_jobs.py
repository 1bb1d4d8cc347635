"""No accepted job and no result is lost: an engine is killed at 200 random moments of its work.

Four threads submit jobs while the engine makes their calls, and each job counts as accepted once it was acknowledged.
Each engine goes on with the store that the one before it left, and the last may finish. No job and no result may be
missing then, and no call may have been made again but those that were under way at a kill. The control is an engine
that speaks before it commits: it has to lose some.

    python -m loadtests.chaos_jobs [--kills 200]
"""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from pathlib import Path

from rich.progress import track

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.stores.sqlite.store import SQLiteStore
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.outbound.apis import API, api
from tests.outbound.engine.test_crashes import Calls, crash, kept

__all__ = ["FULL", "Plan", "lost_by_haste", "measure"]

_NUMBERS = 1_000_000  # of the jobs of each engine
_DRAIN_S = 600.0
_MOST_RECORDS = 10_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many engines are killed; ``make soak`` has 1,000."""

    kills: int


FULL = Plan(kills=200)


def measure(plan: Plan) -> Report:
    """Kill engines, and then those of the control."""
    report = Report(f"{plan.kills} kills")
    with tempfile.TemporaryDirectory() as folder, api() as destination:
        _kill(Path(folder) / "jobs.db", destination, plan.kills, report)
        report.above("control_lost", lost_by_haste(Path(folder) / "hasty.db", destination, max(plan.kills, 50)), 0)
    return report


def _kill(store: Path, destination: API, kills: int, report: Report) -> None:
    """Kill an engine so often, let one finish, and count what is missing."""
    accepted, calls = set[int](), Calls()
    for kill in track(range(kills), "killing engines", transient=True):
        accepted |= crash(store, destination.url, kill * _NUMBERS, how="patient")
        calls.take(destination, store)
    with EZThrottle(store=f"sqlite:///{store}", allow_private=True, rps=100_000) as client:
        client.close(drain=_DRAIN_S)
    calls.take(destination, store)
    opened = SQLiteStore(store)
    # A job that was not acknowledged may be there as well, and then has to be done too.
    done = {record.job.url: record.status == "completed" for record in opened.reader.list_records(limit=_MOST_RECORDS)}
    opened.close()
    report.figures(accepted=len(accepted), calls_again=calls.again)
    report.at_most("jobs_lost", sum(f"{destination.url}/{number}" not in done for number in accepted), 0)
    report.at_most("results_lost", sum(not completed for completed in done.values()), 0)
    report.at_most("calls_again_needless", calls.needless, 0)  # their result was in the store at the kill


def lost_by_haste(store: Path, destination: API, kills: int) -> int:
    """Return how many jobs an engine loses that speaks before it commits, at the first of ``kills`` that costs any."""
    for kill in range(kills):
        lost = crash(store, destination.url, kill * _NUMBERS, how="hasty") - kept(store)
        if lost:
            return len(lost)
    return 0


if __name__ == "__main__":
    run(measure, FULL)
