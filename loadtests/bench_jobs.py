"""Jobs done per second by one worker process, beside the best of huey, saq, arq and taskiq at equal durability.

A job is a GET to a server that costs next to nothing, accepted while the worker works, and done when its result is
kept. All are durable before they are accepted: ours in its file, huey in a SQLite file with ``fsync``, the others in a
Redis that appends to a file and synchronises it always. Each has its best setting: 100 jobs at once, no logs, uvloop,
and 50 callers (huey: one, as more are slower); ours takes its jobs in batches. Callers are tasks of an event loop where
a queue is made for that, else threads. The legs take turns, and a figure is the
median of its rounds. A leg in which a single job is missing has no figure, and then nothing holds.

``accepts`` is how many jobs one can hand in per second, without a worker. The peers have no call for batches: there
ours is beside the best that they reach with 64 callers. The control is our engine doing one thing after another. What
is not durable is printed for comparison, and never counted.

    python -m loadtests.bench_jobs [--quick] [--rounds 5]
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Final

from loadtests.harness.peers.destination import Destination
from loadtests.harness.peers.environment import PEERS, peers_python
from loadtests.harness.peers.legs import IN_FILES, Legs, best
from loadtests.harness.reports import ANYHOW, Report
from loadtests.harness.runner import run

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_CALLERS: Final = 64
_USERS: Final = 64
_BATCH: Final = 1_000
# What ours is measured by, what it is set beside, and by how much it has to be better.
_LIMITS: Final = {
    "done": ("done", 3.0),
    "done, 64 queues": ("done", 2.5),
    "accepts, 1 caller": ("accepts, 1 caller", 0.8),
    "accepts, 64 callers": ("accepts, 64 callers", 1.5),
    "accepts, batches": ("accepts, 64 callers", 1.5),
}
_CONTROL: Final = "done, control"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much to measure, and by how much ours may miss its limits (1: not at all).

    ``single`` jobs are handed in one after another, ``repeats`` times in each round: that measures the disk, which on
    shared machines is ten times as fast in one second as in the next.
    """

    rounds: int
    jobs: int
    peer_jobs: int
    single: int
    repeats: int
    slack: float = 1.0


FULL = Plan(rounds=5, jobs=20_000, peer_jobs=2_000, single=500, repeats=3)
QUICK = Plan(rounds=1, jobs=2_000, peer_jobs=300, single=100, repeats=1, slack=2.0)


def measure(plan: Plan) -> Report:
    """Run all legs."""
    report = Report("jobs per second (medians over the rounds)", "what", "who", "median", "÷ best peer", calm=ANYHOW)
    with Destination() as destination:
        legs = Legs(destination, peers_python())
        rates: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
        for _ in range(plan.rounds):
            for what, who, leg in _round(legs, plan):
                rates[what, who].append(leg())
        found = {leg: median(taken) if all(map(math.isfinite, taken)) else math.nan for leg, taken in rates.items()}
        fastest = max((peer for peer in PEERS if peer not in IN_FILES), key=lambda peer: found["done", peer])
        unsafe = {
            "ours": legs.ours("done-unsafe", plan.jobs, 1),
            fastest: legs.peer(fastest, "done", plan.peer_jobs, 50, durable=False),
        }
    for what, (beside, limit) in {**_LIMITS, _CONTROL: ("done", 0.0)}.items():
        most = best(found[beside, peer] for peer in PEERS)
        for who in ("ours", *PEERS):
            if (what, who) in found:
                report.row(what, who, _written(found[what, who]), found[what, who] / most)
        ratio = found[what, "ours"] / most
        if what == _CONTROL:
            report.at_most("control: one thing after another ÷ best peer", ratio, _LIMITS["done"][1])
        else:
            report.at_least(f"{what}: ours ÷ best peer", ratio, limit / plan.slack)
    for who, rate in unsafe.items():
        report.row("done, not durable: not counted", who, _written(rate), "")
    report.figure("per_s", {f"{what}: {who}": _whole(rate) for (what, who), rate in found.items()})
    report.figure("not_durable_per_s", {who: _whole(rate) for who, rate in unsafe.items()})
    return report


def _round(legs: Legs, plan: Plan) -> Iterator[tuple[str, str, Callable[[], float]]]:
    """Yield the legs of a round: what is measured, of whom, and how."""
    yield "done", "ours", partial(legs.ours, "done", plan.jobs, 1)
    for peer in PEERS:
        yield "done", peer, partial(legs.peer, peer, "done", plan.peer_jobs, 1 if peer in IN_FILES else 50)
    yield "done, 64 queues", "ours", partial(legs.ours, "done", plan.jobs, _USERS)
    yield _CONTROL, "ours", partial(legs.ours, "done-singly", plan.single, 1)
    for _ in range(plan.repeats):
        yield "accepts, 1 caller", "ours", partial(legs.ours, "accepts", plan.single, 1)
        for peer in PEERS:
            yield "accepts, 1 caller", peer, partial(legs.peer, peer, "accepts", plan.single, 1)
    yield "accepts, 64 callers", "ours", partial(legs.ours, "accepts", plan.jobs, _CALLERS)
    for peer in PEERS:
        yield "accepts, 64 callers", peer, partial(legs.peer, peer, "accepts", 2 * plan.peer_jobs, _CALLERS)
    yield "accepts, batches", "ours", partial(legs.ours, "accepts-batches", plan.jobs, _BATCH)


def _written(rate: float) -> str:
    return f"{rate:,.0f}" if math.isfinite(rate) else "failed"


def _whole(rate: float) -> int | None:
    return round(rate) if math.isfinite(rate) else None


if __name__ == "__main__":
    run(measure, FULL, QUICK)
