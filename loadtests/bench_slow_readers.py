"""Slow clients: 200 read a byte per second of a large body, and 200 send one, beside a quiet customer.

Each of these transfers would take months. After five seconds the quiet customer comes, and its p95 is compared with its
p95 alone. The slow clients are one customer's, and one that is cut off comes back a second later. In the control all
share one queue, and the quiet customer must be shut out. The figure is the median over the rounds; each round's slow
clients are a new customer, else what is remembered of the last would help.
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass
from statistics import median
from typing import Literal

from loadtests.harness.clients import Generator
from loadtests.harness.legs import Leg, percentile, run_leg, settle
from loadtests.harness.reports import ANYHOW, CALM, Calm, Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement, Serve, Server, pinned
from loadtests.harness.sources import Readers, Senders, Steady, work

__all__ = ["FULL", "QUICK", "Plan", "measure"]

SLOTS = 32
CLIENTS = 200  # of each kind
PER_SECOND = 0.05 * SLOTS / 0.01  # 5 % of the capacity
# Requests that nobody answers: what they are still owed after this is what they took.
PATIENCE_S = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much to measure, and the largest ratio."""

    limit: float
    rounds: int
    after_s: float
    samples: int
    control_samples: int
    warm_up_s: float
    calm: Calm = CALM


FULL = Plan(limit=1.25, rounds=3, after_s=5.0, samples=2000, control_samples=320, warm_up_s=2.0)
QUICK = Plan(limit=2.5, rounds=1, after_s=3.0, samples=150, control_samples=50, warm_up_s=0.3, calm=ANYHOW)
LEGS: dict[str, Literal["fair", "fifo"]] = {
    "alone": "fair",
    "control: one shared queue": "fifo",
    "beside slow clients": "fair",
}


def measure(plan: Plan, placement: Placement) -> Report:
    """Run all legs."""
    columns = ("p50 ms", "p95 ms", "÷ alone", "samples", "refused", "transfers closed", "lag p99 ms")
    report = Report("Slow clients (medians over the rounds)", "leg", *columns, calm=plan.calm)
    legs: dict[str, list[Leg]] = {name: [] for name in LEGS}
    closed = dict.fromkeys(LEGS, 0)
    with ExitStack() as running:
        servers = {
            limiter: running.enter_context(Server(Serve(limiter=limiter, slots=SLOTS), placement))
            for limiter in set(LEGS.values())
        }
        for number in range(plan.rounds):
            for name, limiter in LEGS.items():
                with Generator(servers[limiter].port) as generator:
                    leg, cut_off = _leg(generator, placement, plan, name, number)
                legs[name].append(leg)
                closed[name] += cut_off
                settle()
    p95_s = {name: [percentile(leg.latencies, 0.95) for leg in those] for name, those in legs.items()}
    ratios = {
        name: median(beside / alone for beside, alone in zip(those, p95_s["alone"], strict=True))
        for name, those in p95_s.items()
    }
    for name, those in legs.items():
        report.row(
            name,
            median(leg.p50_s for leg in those) * 1e3,
            median(p95_s[name]) * 1e3,
            ratios[name],
            sum(len(leg.latencies) for leg in those),
            sum(leg.refused for leg in those),
            closed[name],
            max(leg.lag_s for leg in those) * 1e3,
        )
        report.disturbed(those)
    report.at_most("beside slow clients: p95 ratio", ratios["beside slow clients"], plan.limit)
    spoiled = sum(leg.refused + leg.failed for leg in legs["beside slow clients"])
    report.at_most("beside slow clients: quiet refused or failed", spoiled, 0)
    report.at_least("control: p95 ratio", ratios["control: one shared queue"], plan.limit)
    return report


def _leg(generator: Generator, placement: Placement, plan: Plan, name: str, number: int) -> tuple[Leg, int]:
    crowd: list[Readers] = []
    if name != "alone":
        crowd = [kind(generator, f"free-slow-{number}", count=CLIENTS) for kind in (Readers, Senders)]
        generator.run(plan.after_s)
    quiet = Steady(generator, work("free-quiet", seed=number), per_second=PER_SECOND)
    seconds = (plan.control_samples if "control" in name else plan.samples) / PER_SECOND
    leg = run_leg(generator, placement, seconds=seconds, warm_up_s=plan.warm_up_s, quiet=quiet, patience_s=PATIENCE_S)
    for clients in crowd:
        clients.stop()
    return leg, sum(clients.closed for clients in crowd)


if __name__ == "__main__":
    run(pinned(measure), FULL, QUICK)
