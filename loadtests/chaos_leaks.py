"""No leaks: 10,000 requests with random disconnects, resets, cancellations, errors, timeouts, streams on each server.

In the end no slot may be in use, nothing may wait, and nothing may be kept for anybody who has left; the server must
still fill all of its slots. The control serves the same storm through a wrapper that forgets to leave now and then.

    python -m loadtests.chaos_leaks [--requests 10000]
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from math import inf

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.inbound.attack.servers import SERVERS, Server
from tests.inbound.attack.storms import storm

__all__ = ["FULL", "Plan", "measure"]

_SLOTS = 6  # as tests/inbound/attack/apps.py says
_LONGEST_DISCONNECT_S = 1.5
_UNAWARE = ("granian",)  # it does not tell that a client has left: its place is free after its turn, or max_wait


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many requests each server gets."""

    requests: int


FULL = Plan(requests=10_000)


def measure(plan: Plan) -> Report:
    """Send the storm to each server, and a twentieth of it to the control."""
    report = Report("What is held after the storm", "server", "answered", "given up by the client", "still held")
    for kind in SERVERS:
        with Server(kind) as server:
            begun = time.monotonic()
            ended = asyncio.run(storm(server.port, plan.requests, seed=len(kind)))
            held = server.at_rest(within_s=10.0)
            freed_s = _free_a_place(server)
            storm_s = round(time.monotonic() - begun, 1)
        answered = sum(number for how, number in ended.items() if how.startswith("read "))
        report.row(kind, answered, plan.requests - answered, held)
        report.figure(kind, {"held": held, "storm_s": storm_s, "ended": dict(sorted(ended.items()))})
        report.at_most(f"{kind}: kinds of things held", len(held), 0)
        if kind in _UNAWARE:
            report.below(f"{kind}: place_freed_s", freed_s, inf)
        else:
            report.at_most(f"{kind}: place_freed_s", freed_s, _LONGEST_DISCONNECT_S)
    with Server("uvicorn", app="forgetful") as server:
        asyncio.run(storm(server.port, plan.requests // 20))
        held = server.at_rest(within_s=2.0)
    report.figure("control_held", held)
    report.above("control: kinds of things held", len(held), 0)
    return report


def _free_a_place(server: Server) -> float:
    """Fill all slots, let one more wait and leave; return the seconds until its place is free."""
    with server.filled(_SLOTS):
        waiting = server.send("GET", "/work")
        state, _ = server.await_state(0.3, waiting=1)
        if (state["in_flight"], state["waiting"]) != (_SLOTS, 1):
            return inf  # slots or places are missing: the storm has left something behind
        waiting.close()
        state, took_s = server.await_state(10.0, waiting=0)
        return took_s if not state["waiting"] else inf


if __name__ == "__main__":
    run(measure, FULL)
