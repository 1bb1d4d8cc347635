"""What a request costs that waits for its turn, beside a plain semaphore around the same app.

Direct ASGI calls under uvloop, no server: a Starlette app whose handler awaits once, called by many clients at once, so
that nearly every request waits. Only the CPU time of this process counts. The trials are short and take turns, and a
figure is the median over the rounds, each compared within itself: the speed of a virtual core changes from second to
second. The figures are given in calls of the bare app: what a waiting request costs beyond the semaphore's, also where
the number of slots is automatic. Then the number of clients that wait and that of customers vary; the customers come in
random order, and each has called before. The first call of a customer is a figure of its own.

The bounds are the measured figures and about a fifth for the spread between runs. The control is slowapi inside the
semaphore: it must miss the bound for fixed slots.

    python -m loadtests.bench_waiting_cost [--quick] [--rounds 40]
"""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import time
from contextlib import closing
from dataclasses import dataclass
from statistics import median
from typing import Any

import uvloop

from loadtests.harness.calls import App, call_at_once, slowapi_app, starlette_app
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from starlette_ezthrottle import FairQueueMiddleware

__all__ = ["FULL", "QUICK", "Plan", "measure"]

# In calls of the bare app, except for the growth, which is a factor.
_GOALS = {"fixed": 1.6, "automatic": 2.0, "first": 3.2, "growth": 1.5}
_BOUNDS = {"fixed": 2.8, "automatic": 3.7, "first": 5.4, "growth": 1.5}
_LEAST_CALLS = 400
_WARM_UP = 2


@dataclass(frozen=True, slots=True)
class _Load:
    slots: int
    clients: int
    customers: int  # 0: each call is the first of a new one
    automatic: bool = False  # the number of slots, which stays the same here

    def __str__(self) -> str:
        slots = f"{self.slots} {'automatic ' if self.automatic else ''}slots"
        customers = f"{self.customers:,} customers" if self.customers else "first calls"
        return f"{slots}, {self.clients:,} clients, {customers}"


_USUAL = (_Load(8, 64, 10), _Load(32, 64, 10), _Load(8, 64, 10, automatic=True))
_FIRST = _Load(8, 64, 0)
_MORE = (_Load(8, 2_000, 10), _Load(8, 64, 100_000))


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which loads, in ten rounds or more; ``slack`` multiplies the bounds."""

    loads: tuple[_Load, ...]
    rounds: int = 40
    slack: float = 1.0


FULL = Plan(loads=(*_USUAL, *_MORE, _FIRST))
QUICK = Plan(loads=_USUAL, slack=1.5)


def measure(plan: Plan) -> Report:
    """Run all loads, and the control."""
    columns = ("bare", "semaphore", "fair queue", "beyond the semaphore, in bare calls")
    report = Report("CPU time of a request, µs", "load", *columns)
    beyond = {}
    logging.disable()  # the queue says what it finds: far too few slots
    for load in plan.loads:
        us = _measure(load, rounds=plan.rounds)
        beyond[load] = _in_bare_calls(us, "fair")
        report.row(load, *map(median, us.values()), beyond[load])

    slowapi = _behind_semaphore(slowapi_app(awaits=True), _USUAL[0].slots)
    control = _in_bare_calls(_measure(_USUAL[0], rounds=10, control=slowapi), "control")
    *fixed, automatic = (beyond[load] for load in _USUAL)
    report.at_most("fixed slots", max(fixed), _BOUNDS["fixed"] * plan.slack, goal=_GOALS["fixed"], control=control)
    report.at_most("automatic slots", automatic, _BOUNDS["automatic"] * plan.slack, goal=_GOALS["automatic"])
    if _FIRST in beyond:
        growth = max(beyond[load] for load in _MORE) / fixed[0]
        report.at_most("growth with clients or customers", growth, _BOUNDS["growth"], goal=_GOALS["growth"])
        report.at_most("first call of a customer", beyond[_FIRST], _BOUNDS["first"], goal=_GOALS["first"])
    return report


def _in_bare_calls(us: dict[str, list[float]], side: str) -> float:
    rounds = zip(us[side], us["semaphore"], us["bare"], strict=True)
    return median((own - semaphore) / bare for own, semaphore, bare in rounds)


def _measure(load: _Load, *, rounds: int, **more_sides: App) -> dict[str, list[float]]:
    """Return the CPU time of a request on each side in each round, in µs."""
    fair = FairQueueMiddleware(
        starlette_app(awaits=True),
        identify="header:x-api-key",
        trust_keys=True,
        max_concurrent=f"{load.slots}-{load.slots}" if load.automatic else load.slots,
        max_queue=10_000,
        max_wait=600,
    )
    sides: dict[str, App] = {
        "bare": starlette_app(awaits=True),
        "semaphore": _behind_semaphore(starlette_app(awaits=True), load.slots),
        "fair": fair,
        **more_sides,
    }
    # A queue that stayed open would go on evicting its customers, in the time of the next load.
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner, closing(fair.provider):
        return _take_turns(runner, load, sides, rounds=rounds)


def _behind_semaphore(app: App, slots: int) -> App:
    semaphore = asyncio.Semaphore(slots)

    async def wait(scope: Any, receive: Any, send: Any) -> None:
        async with semaphore:
            await app(scope, receive, send)

    return wait


def _take_turns(runner: asyncio.Runner, load: _Load, sides: dict[str, App], *, rounds: int) -> dict[str, list[float]]:
    draw = random.Random(0)
    calls = max(_LEAST_CALLS, 2 * load.clients)
    taken: dict[str, list[float]] = {side: [] for side in sides}
    known = [b"key-of-%d" % number for number in range(load.customers)]
    runner.run(call_at_once(sides["fair"], known, clients=load.clients))
    gc.collect()
    gc.freeze()  # else a full collection of the modules would fall into one trial
    for number in range(rounds + _WARM_UP):
        keys = [draw.choice(known) if known else b"key-%d-%d" % (number, call) for call in range(calls)]
        for side in sides if number % 2 else reversed(sides):  # whatever drifts must not favour a side
            begun = time.process_time()
            runner.run(call_at_once(sides[side], keys, clients=load.clients))
            taken[side].append((time.process_time() - begun) / calls * 1e6)
    return {side: us[_WARM_UP:] for side, us in taken.items()}


if __name__ == "__main__":
    run(measure, FULL, QUICK)
