"""Isolation: a customer's p99 latency beside another one's flood, divided by its p99 alone.

uvicorn, lognormal service times (mean 10 ms, sigma 0.5), a flood of 16 connections per slot, and a quiet customer that
uses 5 % of the capacity on a fixed schedule, its latency counted from the intended start. Legs, interleaved in each
round: the quiet customer alone; beside the flood behind a shared FIFO (the control, which must be bad); beside it
behind fair queues, with ``max_queue`` above the flood; with the default bounds; and with nothing configured, where the
API itself works on as many requests at once as there are slots elsewhere. The figure is the median over the rounds. The
control's leg is shorter in each round; over all rounds it has as many samples as one of the others.
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass
from statistics import median

from loadtests.harness.clients import Generator
from loadtests.harness.legs import Leg, best, quickness, run_leg, settle
from loadtests.harness.reports import ANYHOW, CALM, Calm, Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement, Serve, Server, pinned
from loadtests.harness.sources import Flood, Steady, work

__all__ = ["FULL", "QUICK", "Plan", "measure"]

MEAN_S = 0.01
PER_SLOT = 16
QUIET_PART = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much to measure. ``limits`` are the largest ratio for each number of slots.

    Of every ``best_of`` rounds the best legs are compared, the control's too. Where that is more than one, no more
    rounds are run than it takes.
    """

    limits: dict[int, float]
    fifo_at_least: float
    rounds: int
    samples: int
    control_samples: int
    warm_up_s: float
    best_of: int = 1
    calm: Calm = CALM


FULL = Plan(limits={32: 1.25, 8: 1.5}, fifo_at_least=5.0, rounds=3, samples=2000, control_samples=700, warm_up_s=2.0)
# Twice 1.25, which is also what the control must exceed: it fails the very assertion that fair queues pass.
QUICK = Plan(
    limits={32: 2.5},
    fifo_at_least=2.5,
    rounds=5,
    samples=150,
    control_samples=80,
    warm_up_s=0.3,
    best_of=5,
    calm=ANYHOW,
)

LEGS = {
    "alone": "fair",
    "shared FIFO + flood": "fifo",
    "fair + flood": "fair",
    "fair, default bounds + flood": "bounded",
    "fair, nothing set + flood": "unset",
}
FAIR = ("fair + flood", "fair, default bounds + flood", "fair, nothing set + flood")


def measure(plan: Plan, placement: Placement) -> Report:
    """Run all legs for each number of slots."""
    columns = ("p50 ms", "p99 ms", "÷ alone", "samples", "refused", "flood/s", "refused", "server CPU", "lag p99 ms")
    report = Report("Isolation (medians over the rounds)", "leg", *columns, calm=plan.calm)
    for slots in plan.limits:
        _measure(plan, slots, report, placement)
    return report


def _measure(plan: Plan, slots: int, report: Report, placement: Placement) -> None:
    connections = PER_SLOT * slots
    serves = {
        "fair": Serve(limiter="fair", slots=slots, options={"max_queue": 2 * connections}),
        "bounded": Serve(limiter="fair", slots=slots),
        "unset": Serve(limiter="fair", slots=slots, workers=slots, options={"max_concurrent": None}),
        "fifo": Serve(limiter="fifo", slots=slots),
    }
    legs: dict[str, list[Leg]] = {name: [] for name in LEGS}
    with ExitStack() as running:
        servers = {name: running.enter_context(Server(serve, placement)) for name, serve in serves.items()}
        for server in servers.values():
            with Generator(server.port) as generator:
                generator.ask("/figures")  # it has started
        for number in range(plan.rounds):
            for name, variant in LEGS.items():
                with Generator(servers[variant].port) as generator:
                    legs[name].append(_leg(generator, placement, plan, slots, name, number))
                settle()
            ratios = {name: _ratio(plan, those, legs["alone"]) for name, those in legs.items()}
            if plan.best_of > 1 and max(ratios[name] for name in FAIR) <= plan.limits[slots]:
                break
    for name, those in legs.items():
        report.row(
            f"{slots} slots, {name}",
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
    for name in FAIR:
        report.at_most(f"{slots} slots, {name}: p99 ratio", ratios[name], plan.limits[slots])
        refused = sum(leg.refused + leg.failed for leg in legs[name])
        report.at_most(f"{slots} slots, {name}: quiet refused or failed", refused, 0)
    report.at_least(f"{slots} slots, control: p99 ratio", ratios["shared FIFO + flood"], plan.fifo_at_least)


def _ratio(plan: Plan, those: list[Leg], alone: list[Leg]) -> float:
    pairs = zip(best(those, quickness, of=plan.best_of), best(alone, quickness, of=plan.best_of), strict=True)
    return median(leg.p99_s / base.p99_s for leg, base in pairs)


def _leg(generator: Generator, placement: Placement, plan: Plan, slots: int, name: str, number: int) -> Leg:
    per_second = QUIET_PART * slots / MEAN_S
    samples = plan.control_samples if "FIFO" in name else plan.samples
    floods = []
    if "flood" in name:
        floods.append(Flood(generator, work("free-flood", seed=number), connections=PER_SLOT * slots))
    quiet = Steady(generator, work("free-quiet", seed=number), per_second=per_second)
    seconds = samples / per_second
    return run_leg(generator, placement, seconds=seconds, warm_up_s=plan.warm_up_s, quiet=quiet, floods=floods)


if __name__ == "__main__":
    run(pinned(measure), FULL, QUICK)
