"""What each feature costs through the interface that users call, beside its peer. The worst row comes first.

A figure is CPU time, that of Redis included, as the median of five rounds in which ours and the peer take turns. For a
request or a call, it is what the limiter adds. For a command or a page, it is the time until its end. Without Redis,
slowapi counts in one worker's memory, while pyrate-limiter, huey and we use a file.

The goal is half of a peer's cost, unless the table has another. The inputs come from ``--seed``. The first run installs
the peers in ``build/``. It needs Linux.

    python -m loadtests.bench_breadth [--only jobs] [--stores Redis] [--seed 7]
"""

import logging
import os
import sys
from contextlib import chdir
from dataclasses import dataclass, field
from importlib import import_module
from itertools import product
from operator import attrgetter
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final, get_args

from loadtests.bench_ledger import in_processes
from loadtests.harness.breadth.timing import Row
from loadtests.harness.cores import awake
from loadtests.harness.limiters import packages
from loadtests.harness.limiters.setups import Store
from loadtests.harness.reports import ANY_NOISE, Report
from loadtests.harness.runner import run

__all__ = ["FULL", "Plan", "measure"]

_GROUPS: Final = ("requests", "calls", "jobs", "operations")
_STORES: Final = get_args(Store)
# A row that is compared with ourselves, or with a fixed time, fails at this multiple of its goal.
_PEERS: Final = ("slowapi", "pyrate-limiter", "huey")
_MAX_OF_GOAL: Final = 1.5


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    seed: int
    only: tuple[str, ...] = field(default=(), metadata={"choices": _GROUPS})
    stores: tuple[str, ...] = field(default=(), metadata={"choices": _STORES})


FULL = Plan(seed=2027)


def measure(plan: Plan) -> Report:
    """Measure each group in a process of its own."""
    peers = packages.for_clients()
    rows: list[Row] = []
    with awake():
        for group, store in product(plan.only or _GROUPS, plan.stores or _STORES):
            print(f"==> {group}, {store}", flush=True)
            [found] = in_processes((_rows_of, group, store, plan.seed, peers))
            rows += [row._replace(name=f"{row.name} ({store})") for row in found]

    report = Report("Breadth", "What", "Ours, µs", "Beside", "µs", "Ratio", max_noise=ANY_NOISE)
    for row in sorted(rows, key=attrgetter("ratio"), reverse=True):
        report.row(row.name, round(1e6 * row.ours_s), row.other, round(1e6 * row.other_s), row.ratio)
        if row.other in _PEERS:
            report.goal_at_most(f"{row.name} ÷ {row.other}", row.ratio, row.goal)
        else:
            report.at_most(f"{row.name} ÷ {row.other}", row.ratio, _MAX_OF_GOAL * row.goal, goal=row.goal)
    return report


def _rows_of(group: str, store: Store, seed: int, peers: Path) -> list[Row]:
    sys.path.append(str(peers))
    logging.disable(logging.WARNING)
    module = import_module(f"loadtests.harness.breadth.{group}")
    with TemporaryDirectory() as folder, chdir(folder):
        os.environ |= {"EZTHROTTLE_STATE_DIR": folder, "PYTHONPATH": str(Path(__file__).parents[1])}
        return list(module.rows(store, Random(seed)))


if __name__ == "__main__":
    run(measure, FULL)
