"""The cluster under one seed, ten thousand times: everything goes wrong, and every invariant holds after every step.

Resumable: ``--first`` is where to go on. The seeds are spread over the cores; the first that fail are listed with the
command that replays each.

    python -m loadtests.chaos_simulation [--first 0] [--seeds 10000] [--steps 10000]
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from tests.sharing.cluster.replays import SeedError, command, replay

__all__ = ["main"]

_CHUNK = 20
_SHOWN = 10


def main(argv: Sequence[str] | None = None) -> int:
    """The command line; returns 0 when no invariant was broken."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--first", type=int, default=0, metavar="SEED")
    parser.add_argument("--seeds", type=int, default=10_000, metavar="N")
    parser.add_argument("--steps", type=int, default=10_000, metavar="N", help="events of each before its faults end")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, metavar="N")
    options = parser.parse_args(argv)
    last = options.first + options.seeds
    chunks = [range(first, min(first + _CHUNK, last)) for first in range(options.first, last, _CHUNK)]
    begun = time.monotonic()
    failures: list[tuple[int, str]] = []
    totals = {"seeds": 0, "events": 0, "starts": 0, "starts_alone": 0, "starts_excused": 0}
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    # Spawned: the children inherit nothing that the parent's threads might hold.
    with (
        ProcessPoolExecutor(options.jobs, mp_context=get_context("spawn")) as workers,
        Progress(*columns, refresh_per_second=1) as progress,
    ):
        bar = progress.add_task("seeds", total=options.seeds)
        for done in as_completed([workers.submit(run_seeds, chunk, options.steps) for chunk in chunks]):
            figures, failed = done.result()
            failures += failed
            for key, value in figures.items():
                totals[key] += value
            progress.update(bar, advance=figures["seeds"], description=f"seeds, {len(failures)} failed")
    for seed, what in sorted(failures)[:_SHOWN]:
        print(f"{what}\n    {command(seed, options.steps)}")
    print(
        "RESULT "
        + json.dumps(
            {
                "ok": not failures,
                "first": options.first,
                "steps": options.steps,
                **totals,
                "violations": len(failures),
                "failed_seeds": sorted(seed for seed, _ in failures)[:_SHOWN],
                "took_s": round(time.monotonic() - begun, 1),
            }
        ),
        flush=True,
    )
    return 1 if failures else 0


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
    sys.exit(main())
