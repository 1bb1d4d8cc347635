"""Isolation on every server: a customer's p99 latency beside another one's flood, divided by its p99 alone.

The scenario of ``bench_isolation`` with eight slots, on servers as people deploy them, started by their own command
lines: gunicorn with threads (Flask, Django) and with gevent (Flask), waitress (Flask), uvicorn (Django under ASGI) and
granian (Starlette). Where requests are threads the server has 32 of them, which is what we recommend for eight slots,
and service takes 40 ms in the mean, as in Django's event loop; in Starlette's 10 ms. The flood has 16 connections per
slot; who is refused waits its Retry-After. The quiet customer uses 5 % of the capacity on a fixed schedule, its
latency counted from the intended start: 400 requests in each round of a leg, 1,200 in all.

Legs, interleaved in each round: the quiet customer alone; beside the flood behind one queue for all, on the same server
(the control, which must be bad, and needs fewer samples for that); beside it behind fair queues. The figure is the
median over the rounds. With threads two servers go through their legs side by side on the one core that servers have,
or it would take half an hour: that makes it harder for both.

Django under ASGI is measured at 10 ms too, where its own work fills the core. A floor stands beside it: a flood of one
connection less than there are slots, so nobody ever queues, and all wait for the core alone. No scheduler does better.

    python -m loadtests.bench_servers [--server gthread-flask] [--quick] [--rounds 3]
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import chain
from statistics import median
from typing import Final

from loadtests.harness.clients import Generator
from loadtests.harness.deployments import COMMANDS, Deployment
from loadtests.harness.fleets import Fleet
from loadtests.harness.legs import Leg, Load, run_legs, settle
from loadtests.harness.reports import ANYHOW, CALM, Calm, Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement, pinned
from loadtests.harness.sources import Flood, Steady, work

__all__ = ["FULL", "QUICK", "Kind", "Plan", "measure"]

SLOTS: Final = 8
PER_SLOT: Final = 16
QUIET_PART: Final = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind:
    """Servers that are measured side by side, the mean service time there, the largest ratio and the control's least.

    With ``floor`` it is not the slots that are scarce: the limit is what the ratio may be above that without any queue.
    """

    servers: tuple[str, ...]
    mean_s: float
    limit: float
    fifo_at_least: float = 5.0
    floor: bool = False

    def label(self, server: str) -> str:
        """Return what a server is called in the report."""
        return f"{server}, core full" if self.floor else server

    @property
    def legs(self) -> dict[str, str]:
        """Return the limiter of each leg."""
        return {**LEGS, FLOOR: "fair"} if self.floor else LEGS


def _threads(*servers: str) -> Kind:
    return Kind(servers=servers, mean_s=0.04, limit=2.0)


def _loop(*servers: str, mean_s: float = 0.01) -> Kind:
    return Kind(servers=servers, mean_s=mean_s, limit=1.5)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much to measure, on which servers, or on which ``server`` of them alone."""

    kinds: tuple[Kind, ...]
    rounds: int
    samples: int
    control_samples: int
    warm_up_s: float
    patience_s: float = 2.0
    calm: Calm = CALM
    server: str | None = field(default=None, metadata={"choices": list(COMMANDS)})


FULL = Plan(
    kinds=(
        _threads("gthread-flask", "gevent-flask"),
        _threads("gthread-django", "waitress-flask"),
        # Django's ASGI handler takes 2 ms of the core for each request: 800 a second, which eight slots of 10 ms would
        # be, are twice what it can serve, and the quiet customer waits for the core and not for its turn.
        _loop("uvicorn-django", mean_s=0.04),
        Kind(servers=("uvicorn-django",), mean_s=0.01, limit=1.5, floor=True),
        _loop("granian-starlette"),
    ),
    rounds=3,
    samples=400,
    control_samples=100,
    warm_up_s=2.0,
)


def _alone(server: str, kinds: Sequence[Kind]) -> list[Kind]:
    return [replace(kind, servers=(server,)) for kind in kinds if server in kind.servers]


def _quick(server: str) -> Kind:
    """Return a server alone, with the limit twice as wide; the control must exceed the same."""
    kind = _alone(server, FULL.kinds)[0]
    return replace(kind, mean_s=0.02, limit=2.0 * kind.limit, fifo_at_least=2.0 * kind.limit)


QUICK = Plan(
    kinds=tuple(map(_quick, COMMANDS)),
    rounds=1,
    samples=12,
    control_samples=6,
    warm_up_s=0.8,  # for half a second a flood counts as a page that loads, and may take all threads
    patience_s=0.3,
    calm=ANYHOW,
)

ALONE, FAIR, FIFO, FLOOR = "alone", "fair + flood", "shared FIFO + flood", "nobody queues"
LEGS: Final = {ALONE: "fair", FIFO: "fifo", FAIR: "fair"}


def measure(plan: Plan, placement: Placement) -> Report:
    """Run all legs on all servers."""
    columns = ("p50 ms", "p99 ms", "÷ alone", "samples", "refused", "flood/s", "refused", "server CPU", "lag p99 ms")
    report = Report("Isolation on every server (medians over the rounds)", "leg", *columns, calm=plan.calm)
    for kind in _alone(plan.server, plan.kinds) if plan.server else plan.kinds:
        _measure(plan, kind, report, placement)
    return report


def _measure(plan: Plan, kind: Kind, report: Report, placement: Placement) -> None:
    legs: dict[str, list[list[Leg]]] = {name: [] for name in kind.legs}
    with ExitStack() as running:
        fleets = {
            limiter: [
                Fleet(Deployment(server=server, limiter=limiter, slots=SLOTS), placement) for server in kind.servers
            ]
            for limiter in ("fair", "fifo")
        }
        for fleet in chain(*fleets.values()):  # all have begun to start
            running.enter_context(fleet)
        for number in range(plan.rounds):
            for name, limiter in kind.legs.items():
                legs[name].append(_leg(plan, kind, placement, fleets[limiter], name, number))
                settle()
    for index, server in enumerate(kind.servers):
        _report(plan, kind, report, server, {name: [round_[index] for round_ in legs[name]] for name in legs})


def _leg(plan: Plan, kind: Kind, placement: Placement, fleets: Sequence[Fleet], name: str, number: int) -> list[Leg]:
    per_second = QUIET_PART * SLOTS / kind.mean_s
    seconds = (plan.control_samples if name == FIFO else plan.samples) / per_second
    connections = SLOTS - 1 if name == FLOOR else PER_SLOT * SLOTS
    quiet, flood = (work(key, seed=number, mean_s=kind.mean_s) for key in ("free-quiet", "free-flood"))
    with Generator(fleets[0].port) as generator:
        loads = [
            Load(
                quiet=Steady(generator, quiet, per_second=per_second, port=fleet.port),
                floods=[] if name == ALONE else [Flood(generator, flood, connections=connections, port=fleet.port)],
                port=fleet.port,
            )
            for fleet in fleets
        ]
        return run_legs(
            generator, placement, loads, seconds=seconds, warm_up_s=plan.warm_up_s, patience_s=plan.patience_s
        )


def _report(plan: Plan, kind: Kind, report: Report, server: str, legs: dict[str, list[Leg]]) -> None:
    ratios = {
        name: median(leg.p99_s / alone.p99_s for leg, alone in zip(legs[name], legs[ALONE], strict=True))
        for name in legs
    }
    server = kind.label(server)
    for name, those in legs.items():
        report.row(
            f"{server}, {name}",
            median(leg.p50_s for leg in those) * 1e3,
            median(leg.p99_s for leg in those) * 1e3,
            ratios[name],
            sum(len(leg.latencies) for leg in those),
            sum(leg.refused for leg in those),
            median(leg.flood_per_s for leg in those),
            sum(leg.flood_refused for leg in those),
            median(leg.server_cpu for leg in those),
            max(leg.lag_s for leg in those) * 1e3,
        )
        report.disturbed(those)
    if kind.floor:
        report.figure(f"{server}: p99 ratio where nobody queues", round(ratios[FLOOR], 3))
        report.at_most(f"{server}: p99 ratio ÷ that where nobody queues", ratios[FAIR] / ratios[FLOOR], kind.limit)
    else:
        report.at_most(f"{server}: p99 ratio", ratios[FAIR], kind.limit)
    report.at_most(f"{server}: quiet refused or failed", sum(leg.refused + leg.failed for leg in legs[FAIR]), 0)
    report.at_least(f"{server}: control, p99 ratio", ratios[FIFO], kind.fifo_at_least)


if __name__ == "__main__":
    run(pinned(measure), FULL, QUICK)
