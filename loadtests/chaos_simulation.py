"""The cluster under one seed, ten thousand times: everything goes wrong, and every invariant holds after every step.

Resumable: ``--first`` is where to go on. The seeds are spread over the cores; the first that fail are listed with the
command that replays each.

    python -m loadtests.chaos_simulation [--first 0] [--seeds 10000] [--steps 10000]
"""

from __future__ import annotations

import os
import time
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass
from multiprocessing import get_context

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.sharing.cluster.replays import SeedError, command, replay

__all__ = ["FULL", "Plan", "measure"]

_CHUNK = 20
_SHOWN = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which seeds, how many events each has before its faults end, and in how many processes."""

    first: int
    seeds: int
    steps: int
    jobs: int


FULL = Plan(first=0, seeds=10_000, steps=10_000, jobs=os.cpu_count() or 1)


def measure(plan: Plan) -> Report:
    """Run all seeds."""
    report = Report("The simulated cluster")
    last = plan.first + plan.seeds
    chunks = [range(first, min(first + _CHUNK, last)) for first in range(plan.first, last, _CHUNK)]
    begun = time.monotonic()
    failures: list[tuple[int, str]] = []
    totals = {"seeds": 0, "events": 0, "starts": 0, "starts_alone": 0, "starts_excused": 0}
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    # Spawned: the children inherit nothing that the parent's threads might hold.
    with (
        ProcessPoolExecutor(plan.jobs, mp_context=get_context("spawn")) as workers,
        Progress(*columns, refresh_per_second=1) as progress,
    ):
        bar = progress.add_task("seeds", total=plan.seeds)
        for done in as_completed([workers.submit(run_seeds, chunk, plan.steps) for chunk in chunks]):
            figures, failed = done.result()
            failures += failed
            for key, value in figures.items():
                totals[key] += value
            progress.update(bar, advance=figures["seeds"], description=f"seeds, {len(failures)} failed")
    for seed, what in sorted(failures)[:_SHOWN]:
        print(f"{what}\n    {command(seed, plan.steps)}")
    report.at_most("violations", len(failures), 0)
    report.figure("failed_seeds", sorted(seed for seed, _ in failures)[:_SHOWN])
    report.figures(**totals, took_s=round(time.monotonic() - begun, 1))
    return report


def run_seeds(seeds: range, steps: int) -> tuple[dict[str, int], list[tuple[int, str]]]:
    """Run some seeds; return what they came to, and those that failed with what was broken."""
    figures = {"seeds": 0, "events": 0, "starts": 0, "starts_alone": 0, "starts_excused": 0}
    failed: list[tuple[int, str]] = []
    for seed in seeds:
        figures["seeds"] += 1
        try:
            simulation = replay(seed, steps)
        except SeedError as failure:
            failed.append((seed, str(failure).splitlines()[0]))
            continue
        books = simulation.books
        figures["events"] += simulation.steps
        figures["starts"] += books.starts
        figures["starts_alone"] += books.starts_alone
        figures["starts_excused"] += books.starts_excused
    return figures, failed


if __name__ == "__main__":
    run(measure, FULL)
