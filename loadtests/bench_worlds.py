"""Nothing set, in services and traffic drawn at random: no harm while nobody floods, and protection when somebody does.

Runs the worlds of ``tests/scheduling/slots/worlds.py`` in virtual time, with seeds that were not used to tune the
adaptive limit, on all cores. The control is the same floods without the queue.

    python -m loadtests.bench_worlds [--quick] [--seeds 300]
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from loadtests.harness.reports import ANYHOW, Report
from loadtests.harness.runner import run
from tests.scheduling.slots.worlds import FIRST_UNSEEN, NOTHING_SET, judge

__all__ = ["FULL", "QUICK", "Plan", "measure"]

RIGHT: Final = {"calm": 0.98, "surge": 0.85, "flood": 0.8, "start": 0.55, "crowd": 0.7}  # of the worlds, at least
_HARD_FLOODS: Final = 0.7  # of those with long requests, and of those with four processes
_LONG_S: Final = 0.5
_HEAVY_LOSS: Final = 5.0  # per cent of the requests beyond the twin's,
_HEAVY_LOSSES: Final = 0.01  # in this part of the calm worlds at most
_CONTROLS: Final = 10  # seeds


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many seeds of each kind, and by how much a share may miss its limit because they are few."""

    seeds: int
    slack: float


FULL: Final = Plan(seeds=300, slack=0.0)
QUICK: Final = Plan(seeds=11, slack=0.3)


class Outcome(NamedTuple):
    """What counts of one world."""

    is_right: bool
    extra_loss: float
    work_s: float
    processes: int


def measure(plan: Plan) -> Report:
    """Run all kinds."""
    report = Report("Random worlds, nothing set", "kind", "worlds", "right", calm=ANYHOW)
    seeds = range(FIRST_UNSEEN, FIRST_UNSEEN + plan.seeds)
    with ProcessPoolExecutor() as pool:
        found = {kind: list(pool.map(partial(_run, kind, NOTHING_SET), seeds)) for kind in RIGHT}
        controls = list(pool.map(partial(_run, "flood", None), seeds[:_CONTROLS]))
    groups = [(kind, found[kind], least) for kind, least in RIGHT.items()]
    groups.append(("flood, long requests", [one for one in found["flood"] if one.work_s > _LONG_S], _HARD_FLOODS))
    groups.append(("flood, four processes", [one for one in found["flood"] if one.processes == 4], _HARD_FLOODS))
    for name, outcomes, least in groups:
        if outcomes:
            report.row(name, len(outcomes), _right(outcomes))
            report.at_least(f"{name}: worlds that are right", _right(outcomes), least - plan.slack)
    losses = sum(one.extra_loss > _HEAVY_LOSS for one in found["calm"]) / plan.seeds
    report.at_most("calm: worlds that lose 5 % more than the twin", losses, _HEAVY_LOSSES + plan.slack)
    report.at_most("control, floods without the queue: worlds that are right", _right(controls), 0.2)
    return report


def _run(kind: str, queue: dict[str, Any] | None, seed: int) -> Outcome:
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)  # simulated overloads would fill the screen
    world, verdict = judge(kind, seed, queue)
    return Outcome(verdict.is_right, verdict.extra_loss, world.work_s, world.processes)


def _right(outcomes: Sequence[Outcome]) -> float:
    return sum(one.is_right for one in outcomes) / len(outcomes)


if __name__ == "__main__":
    run(measure, FULL, QUICK)
