"""``CatchingUp``: a busy process pauses its queue while clients leave before it accepts their requests."""

from __future__ import annotations

import pytest

from ezthrottle_provider.inbound.concurrency.gate import Gate
from ezthrottle_provider.inbound.concurrency.pool_limits import AcceptPause
from ezthrottle_provider.instrumentation import Hooks
from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler, State

pytestmark = pytest.mark.unit

TICK_S = 0.25
KIND = RequestClass()


class Desk:
    """A gate with two slots; requests come, and some of their clients have left."""

    def __init__(self, busy: float = 1.0) -> None:
        self.now = 100.0
        self.gate = Gate(Scheduler(slots=2), hooks=Hooks(), clock=lambda: self.now)
        self.busy = busy
        self.catching_up = AcceptPause(self.gate)
        self.caller = Caller("acme", "key", verified=True, limits=Limits())
        self.tick()

    def tick(self, *, come: int = 0, left: int = 0) -> bool:
        """Let a tick pass; return whether the next request that finds a free slot runs."""
        self.now += TICK_S
        self.gate.submitted_count += come
        self.gate.disconnected_count += left
        self.catching_up.on_tick(self.now, self.busy)
        ticket = self.gate.acquire(self.now, self.caller, KIND)
        runs = ticket.state is State.GRANTED
        self.gate.abandon(ticket)
        return runs


def test_it_lets_all_in_that_wait_outside_and_then_goes_on() -> None:
    desk = Desk()
    assert desk.tick(come=50, left=3)
    assert not desk.tick(come=50, left=20)
    assert not desk.tick(come=500)
    assert not desk.tick(come=400)
    assert desk.tick(come=200), "they come at less than half of the rate: no more wait outside"
    assert [True] * 11 + [False] == [desk.tick(come=50, left=20) for _ in range(12)], "again after 3 s"


def test_it_ends_in_time_where_more_and_more_come() -> None:
    desk = Desk()
    pauses = [not desk.tick(come=50 * 2**number, left=20) for number in range(8)]
    assert [True] * 6 + [False] * 2 == pauses


def test_where_nobody_waits_outside_it_ends_at_once_and_tries_again_ever_later() -> None:
    desk = Desk()
    pauses = [number for number in range(400) if not desk.tick(come=50, left=20)]
    assert [0, 49, 242] == pauses


@pytest.mark.parametrize(("busy", "left"), [(0.9, 20), (1.0, 7)])
def test_it_does_nothing_where_the_process_keeps_up_or_few_clients_leave(busy: float, left: int) -> None:
    desk = Desk(busy)
    assert all(desk.tick(come=50, left=left) for _ in range(20))


def test_requests_that_came_in_the_meantime_run_when_it_goes_on() -> None:
    desk = Desk()
    desk.gate.pause(paused=True)
    tickets = [desk.gate.acquire(desk.now, desk.caller, KIND) for _ in range(3)]
    assert [State.WAITING] * 3 == [ticket.state for ticket in tickets]
    desk.gate.pause(paused=False)
    assert [State.GRANTED, State.GRANTED, State.WAITING] == [ticket.state for ticket in tickets]
