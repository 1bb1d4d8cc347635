"""Shares over a skewed cluster: 8 processes × 8 slots, 100 customers with weights 1-10 and unknown costs, ten minutes.

Simulated: the real schedulers, members and store logic on a virtual clock, for several seeds. Each customer's
connections lead to a random subset of the processes, unevenly, and something of it always waits at each. Beside it: one
ideal scheduler that has all 64 slots, and the same cluster without sharing, which must fall far short.

Whether the spread grows is judged by what it is in the second minute and in the last one (medians of a look every two
seconds, means over the seeds). Both are moments of something that moves, so the ideal tells how far they may differ by
chance: the spread of the shared cluster may have grown by no more than that of the ideal did in any seed, or shrank.

    python -m loadtests.bench_cluster_fairness [--seconds 600] [--seeds 3]
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from statistics import mean, median
from typing import NamedTuple

from rich.console import Console
from rich.table import Table

from tests.sharing.cluster.skews import Spread, measured, one_scheduler, skewed_world

__all__ = ["main"]

_LEAST_RATIO = 0.99
_MOST_ALONE = 0.8
_WORLDS = ("shared", "one scheduler", "not shared")


def main(argv: Sequence[str] | None = None) -> int:
    """The command line; returns 0 when the shared cluster is fair and the control is not."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seconds", type=int, default=600, metavar="S", help="simulated, at least 200")
    parser.add_argument("--seeds", type=int, default=3, metavar="N")
    options = parser.parse_args(argv)
    early = [float(at) for at in range(60, 121, 2)]
    late = [float(at) for at in range(options.seconds - 60, options.seconds + 1, 2)]
    console = Console(width=120)
    begun = time.monotonic()
    runs: dict[str, list[_Run]] = {name: [] for name in _WORLDS}
    # Each run is a process of its own: they share nothing, and their clocks are virtual.
    with ProcessPoolExecutor(mp_context=get_context("spawn")) as workers:
        asked = [
            (seed, name, workers.submit(_run, name, seed, early, late))
            for seed in range(1, options.seeds + 1)
            for name in _WORLDS
        ]
        for seed, name, done in asked:
            run, last = done.result()
            runs[name].append(run)
            console.print(f"seed {seed}: {name:>14} {last}", highlight=False)
    table = Table(title="Service per weight of 100 customers, means over the seeds", title_justify="left")
    for column in ("", "spread in the second minute", "spread in the last", "÷", "min-max at the end"):
        table.add_column(column)
    for name, found in runs.items():
        first, last = mean(run.first for run in found), mean(run.last for run in found)
        ratio = mean(run.ratio for run in found)
        table.add_row(name, f"{first:.3f}", f"{last:.3f}", f"{last / first:.2f}", f"{ratio:.4f}")
    console.print(table)
    shared = runs["shared"]
    growth = mean(run.last for run in shared) / mean(run.first for run in shared)
    chance = max(max(run.last / run.first, run.first / run.last) for run in runs["one scheduler"])
    least = min(run.ratio for run in shared)
    ok = least >= _LEAST_RATIO and growth <= chance and max(run.ratio for run in runs["not shared"]) < _MOST_ALONE
    figures = {
        "ok": ok,
        "seconds": options.seconds,
        "seeds": options.seeds,
        "ratio": round(least, 4),
        "ratio_one_scheduler": round(min(run.ratio for run in runs["one scheduler"]), 4),
        "ratio_not_shared": round(max(run.ratio for run in runs["not shared"]), 4),
        "spread_second_minute": round(mean(run.first for run in shared), 3),
        "spread_last_minute": round(mean(run.last for run in shared), 3),
        "growth": round(growth, 3),
        "growth_by_chance": round(chance, 3),
        "took_s": round(time.monotonic() - begun, 1),
    }
    print("RESULT " + json.dumps(figures), flush=True)
    return 0 if ok else 1


class _Run(NamedTuple):
    first: float
    last: float
    ratio: float


def _run(name: str, seed: int, early: Sequence[float], late: Sequence[float]) -> tuple[_Run, str]:
    """Simulate one world; return what it showed, and its last look in words."""
    world = skewed_world(processes=8, slots=8, customers=100, seed=seed)
    alone = name == "not shared"
    times = early if alone else [*early, *late]
    spreads = list(measured(one_scheduler(world) if name == "one scheduler" else world, times, alone=alone))
    run = _Run(_middle(spreads[: len(early)]), _middle(spreads[len(early) :] or spreads), spreads[-1].ratio)
    return run, str(spreads[-1])


def _middle(spreads: Sequence[Spread]) -> float:
    return median(spread.slot_s for spread in spreads)


if __name__ == "__main__":
    sys.exit(main())
