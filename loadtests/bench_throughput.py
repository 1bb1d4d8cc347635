"""Throughput: what fair queues complete under a flood, divided by what a plain shared FIFO completes.

The FIFO is an ``asyncio.Semaphore`` and nothing else: it does not know who asks and sends no headers.

At a service time of 10 ms the slots are the limit. Legs are short and interleaved, and the figure is the median over
three groups of rounds. The control is a FIFO with one slot of eight missing, which must not reach what is demanded of
the fair queues.

With a handler that does nothing the core is the limit, and each microsecond of ours is missing from the throughput.
Both servers then run at the same time on the same core: whatever its speed does, it does to both, and what each
completes per second of CPU time is what it would complete alone. Two equal servers differ by 1 % in this way, by 10 %
one after the other. The control is the FIFO with one more middleware, of Starlette's, that does nothing: it must show.

A handler that does nothing never waits, so there no request waits for a slot either. With one that awaits, nearly all
do. What the headers alone cost is shown by a FIFO that sends three of them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from importlib.util import find_spec
from statistics import median
from typing import Final, Literal

from loadtests.harness.apps import Framework
from loadtests.harness.clients import Generator
from loadtests.harness.legs import Leg, best, per_cpu_s, per_s, run_leg, run_legs, settle
from loadtests.harness.legs import Load as Sent
from loadtests.harness.reports import ANYHOW, CALM, Calm, Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement, Serve, Server, pinned
from loadtests.harness.sources import Flood, request, trivial, work

__all__ = ["FULL", "QUICK", "Part", "Plan", "measure"]

Side = Literal["fair", "fifo", "telling", "control"]

PER_SLOT = 16
# Enough to keep a core busy. Many more would only be slow to begin with: a busy libuv accepts one connection per turn.
# Not 64: what uvicorn holds for so many, 11 objects each, is just what sets off the garbage collector (700) in every
# turn of the loop, so that a few objects more, or a variable, decide whether a side pays for it. Here both do.
SATURATING = 128
# Where things come to lie in memory is worth 2 % for as long as a connection lives, and 1 % for as long as a process
# does: so there are many short rounds, with connections of their own, and several starts. The first after each is lost.
_PER_START = 12


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """A comparison: what the flood asks for, and with what the server is run."""

    name: str
    slots: int
    requests: Callable[[int], list[bytes]]
    sides: tuple[Side, ...] = ("fair", "fifo")
    saturates: bool = False  # the core, and not the slots
    framework: Framework = "none"

    @property
    def connections(self) -> int:
        """Return how many clients the flood has."""
        return SATURATING if self.saturates else PER_SLOT * self.slots

    def serve(self, side: Side) -> Serve:
        """Return the server of one side."""
        if side == "fair":
            serve = Serve(limiter="fair", slots=self.slots, options={"max_queue": 2 * self.connections})
        elif side == "telling":
            serve = Serve(limiter="telling", slots=self.slots)
        elif side == "control" and self.saturates:
            serve = Serve(limiter="burdened", slots=self.slots)
        else:
            serve = Serve(limiter="fifo", slots=self.slots - (side == "control"))
        return replace(serve, framework=self.framework)


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """How much to measure, and the least ratio for each load.

    Of every ``best_of`` rounds the best legs are compared, and the figure is the median over these groups: what other
    tenants of a machine take, they take from some short legs and not from all. Where a core is saturated it is the
    median over all rounds.
    """

    least: dict[Load, float]
    rounds: int
    seconds: float
    warm_up_s: float
    best_of: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What to measure where the slots are the limit, and where the core is."""

    at_work: Part | None
    saturated: Part | None
    calm: Calm = CALM


def _working(_number: int) -> list[bytes]:
    return work("free-flood", seed=0)  # always the same, so that legs of different rounds can be compared


def _trivial(_number: int) -> list[bytes]:
    return trivial("free-flood")


def _awaiting(_number: int) -> list[bytes]:
    return [request("/awaiting", "free-flood")]


AT_32 = Load(name="10 ms, 32 slots", slots=32, requests=_working)
AT_8 = Load(name="10 ms, 8 slots", slots=8, requests=_working, sides=("fair", "fifo", "control"))
TRIVIAL = Load(name="trivial handler", slots=32, requests=_trivial, saturates=True, framework="starlette")
FASTAPI = Load(name="trivial handler, FastAPI", slots=32, requests=_trivial, saturates=True, framework="fastapi")
BURDENED = Load(
    name="with an empty middleware",
    slots=32,
    requests=_trivial,
    sides=("control", "fifo"),
    saturates=True,
    framework="starlette",
)

AWAITING_8, AWAITING_32 = (
    Load(
        name=f"handler that awaits, {slots} slots",
        slots=slots,
        requests=_awaiting,
        saturates=True,
        framework="starlette",
    )
    for slots in (8, 32)
)
TELLING = replace(AWAITING_8, name="the same, FIFO with headers", sides=("telling", "fifo"))
_LEAST_AWAITING: Final = 0.95 if find_spec("ezthrottle_provider__mypyc") is not None else 0.88

FULL = Plan(
    at_work=Part(least={AT_32: 0.98, AT_8: 0.98}, rounds=30, best_of=10, seconds=0.5, warm_up_s=0.2),
    saturated=Part(
        least={
            TRIVIAL: 0.85,
            FASTAPI: 0.85,
            AWAITING_8: _LEAST_AWAITING,
            AWAITING_32: _LEAST_AWAITING,
            TELLING: 0.0,
            BURDENED: 0.85,
        },
        rounds=36,
        seconds=0.7,
        warm_up_s=0.2,
    ),
)
QUICK = Plan(
    at_work=Part(least={AT_8: 0.96}, rounds=5, best_of=5, seconds=0.3, warm_up_s=0.1),
    saturated=Part(least={TRIVIAL: 0.70, BURDENED: 0.85}, rounds=1, seconds=1.0, warm_up_s=0.1),
    calm=ANYHOW,
)


def measure(plan: Plan, placement: Placement) -> Report:
    """Run what the plan has."""
    report = Report("Throughput", calm=plan.calm)
    if plan.at_work is not None:
        _in_turn(plan.at_work, placement, report)
    if plan.saturated is not None:
        _at_once(plan.saturated, placement, report)
    return report


def _in_turn(plan: Part, placement: Placement, report: Report) -> None:
    """Run all sides of each load, in turn."""
    columns = ("requests/s", "÷ FIFO", "server CPU", "requests per CPU second", "÷ FIFO")
    report.table("In turn (the best legs; ratios: medians over groups of rounds)", "load", *columns)
    with ExitStack() as running:
        servers = {
            (load, side): running.enter_context(Server(load.serve(side), placement))
            for load in plan.least
            for side in load.sides
        }
        for server in servers.values():
            with Generator(server.port) as generator:
                generator.ask("/figures")  # it has started
        legs: dict[tuple[Load, Side], list[Leg]] = {key: [] for key in servers}
        for number in range(plan.rounds):
            # Backwards every other time: whatever drifts must not favour a side.
            for load, side in legs if number % 2 == 0 else reversed(legs):
                legs[load, side].append(_leg(servers[load, side], placement, plan, load, number))
                settle()
    for load, least in plan.least.items():
        _judge(report, plan, load, least, {side: legs[load, side] for side in load.sides})


def _judge(report: Report, plan: Part, load: Load, least: float, sides: dict[Side, list[Leg]]) -> None:
    for side, those in sides.items():
        by_time, by_cpu = (_ratio(plan, rate, those, sides["fifo"]) for rate in (per_s, per_cpu_s))
        report.row(
            f"{load.name}, {side}",
            f"{max(map(per_s, those)):.0f}",
            by_time,
            median(leg.server_cpu for leg in those),
            f"{max(map(per_cpu_s, those)):.0f}",
            by_cpu,
        )
        if side == "fair":
            report.at_least(f"{load.name}: throughput ratio", by_time, least)
        elif side == "control":
            report.at_most(f"{load.name}, control: throughput ratio", by_time, least)
        report.at_most(f"{load.name}, {side}: lost connections", sum(leg.failed for leg in those), 0)
        report.disturbed(best(those, per_s, of=plan.best_of))


def _ratio(plan: Part, rate: Callable[[Leg], float], those: list[Leg], fifo: list[Leg]) -> float:
    pairs = zip(best(those, rate, of=plan.best_of), best(fifo, rate, of=plan.best_of), strict=True)
    return median(rate(leg) / rate(base) for leg, base in pairs)


def _at_once(plan: Part, placement: Placement, report: Report) -> None:
    """Run both sides of each load at the same time, on one core that they saturate."""
    report.table("On a saturated core, both at once (medians)", "load", "requests per CPU second", "part of the core")
    for load, least in plan.least.items():
        rounds: list[list[Leg]] = []
        while len(rounds) < plan.rounds:
            with ExitStack() as running:
                servers = [running.enter_context(Server(load.serve(side), placement)) for side in load.sides]
                _both(servers, placement, plan, load, 0)
                for _ in range(min(_PER_START, plan.rounds - len(rounds))):
                    rounds.append(_both(servers, placement, plan, load, len(rounds)))
        for side, those in zip(load.sides, zip(*rounds, strict=True), strict=True):
            rate, part = median(map(per_cpu_s, those)), median(leg.server_cpu for leg in those)
            report.row(f"{load.name}, {side}", f"{rate:.0f}", part)
            report.at_most(f"{load.name}, {side}: lost connections", sum(leg.failed for leg in those), 0)
        # Of the middle round is the figure, and only what disturbed that one counts against it.
        middle = sorted(rounds, key=_cost_ratio)[len(rounds) // 2]
        ratio = _cost_ratio(middle)
        if "control" in load.sides:
            report.at_most(f"{load.name}, control: throughput ratio", ratio, least)
        elif "telling" in load.sides:
            report.row(f"{load.name}: throughput ratio", ratio, "")
        else:
            report.at_least(f"{load.name}: throughput ratio", ratio, least)
        report.disturbed(middle)
        report.saturated(load.name, [sum(leg.server_cpu for leg in both) for both in rounds])


def _cost_ratio(both: list[Leg]) -> float:
    fair, fifo = both
    return per_cpu_s(fair) / per_cpu_s(fifo)


def _both(servers: list[Server], placement: Placement, plan: Part, load: Load, number: int) -> list[Leg]:
    with Generator(servers[0].port) as generator:
        sent = [
            Sent(
                floods=[Flood(generator, load.requests(number), connections=load.connections, port=server.port)],
                port=server.port,
            )
            for server in servers
        ]
        return run_legs(generator, placement, sent, seconds=plan.seconds, warm_up_s=plan.warm_up_s)


def _leg(server: Server, placement: Placement, plan: Part, load: Load, number: int) -> Leg:
    with Generator(server.port) as generator:
        flood = Flood(generator, load.requests(number), connections=load.connections)
        return run_leg(generator, placement, seconds=plan.seconds, warm_up_s=plan.warm_up_s, floods=[flood])


if __name__ == "__main__":
    run(pinned(measure), FULL, QUICK)
