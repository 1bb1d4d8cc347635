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

import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing import get_context
from statistics import mean, median
from typing import NamedTuple

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.sharing.cluster.skews import Spread, measured, one_scheduler, skewed_world

__all__ = ["FULL", "Plan", "measure"]

_LEAST_RATIO = 0.99
_MOST_ALONE = 0.8
_WORLDS = ("shared", "one scheduler", "not shared")


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many seconds to simulate (at least 200), and with how many seeds."""

    seconds: int
    seeds: int


FULL = Plan(seconds=600, seeds=3)


def measure(plan: Plan) -> Report:
    """Simulate each world with each seed."""
    columns = ("spread in the second minute", "spread in the last", "÷", "min-max at the end")
    report = Report("Service per weight of 100 customers, means over the seeds", "", *columns)
    early = [float(at) for at in range(60, 121, 2)]
    late = [float(at) for at in range(plan.seconds - 60, plan.seconds + 1, 2)]
    begun = time.monotonic()
    runs: dict[str, list[_Run]] = {name: [] for name in _WORLDS}
    # Each run is a process of its own: they share nothing, and their clocks are virtual.
    with ProcessPoolExecutor(mp_context=get_context("spawn")) as workers:
        asked = [
            (seed, name, workers.submit(_run, name, seed, early, late))
            for seed in range(1, plan.seeds + 1)
            for name in _WORLDS
        ]
        for seed, name, done in asked:
            one, look = done.result()
            runs[name].append(one)
            print(f"seed {seed}: {name:>14} {look}", flush=True)
    means = {name: _Run(*map(mean, zip(*found, strict=True))) for name, found in runs.items()}
    for name, (first, last, ratio) in means.items():
        report.row(name, f"{first:.3f}", f"{last:.3f}", last / first, f"{ratio:.4f}")
    shared = means["shared"]
    chance = max(max(one.last / one.first, one.first / one.last) for one in runs["one scheduler"])
    report.at_least("ratio", min(one.ratio for one in runs["shared"]), _LEAST_RATIO)
    report.at_most("growth", shared.last / shared.first, chance)
    report.below("ratio_not_shared", max(one.ratio for one in runs["not shared"]), _MOST_ALONE)
    report.figures(
        ratio_one_scheduler=round(min(one.ratio for one in runs["one scheduler"]), 4),
        spread_second_minute=round(shared.first, 3),
        spread_last_minute=round(shared.last, 3),
        growth_by_chance=round(chance, 3),
        took_s=round(time.monotonic() - begun, 1),
    )
    return report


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
    one = _Run(_middle(spreads[: len(early)]), _middle(spreads[len(early) :] or spreads), spreads[-1].ratio)
    return one, str(spreads[-1])


def _middle(spreads: Sequence[Spread]) -> float:
    return median(spread.slot_s for spread in spreads)


if __name__ == "__main__":
    run(measure, FULL)
