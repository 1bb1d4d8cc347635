"""``AcceptPause``: a busy process pauses its queue while clients disconnect before it accepts their requests."""

import pytest

from ezthrottle_provider.inbound.concurrency.accept_pause import AcceptPause
from ezthrottle_provider.inbound.concurrency.gate import Gate
from ezthrottle_provider.instrumentation import Hooks
from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler, State
from ezthrottle_provider.scheduling.protection.rules import PoolProtection

pytestmark = pytest.mark.unit

TICK_S = 0.25
KIND = RequestClass()


class PauseHarness:
    """A gate with two slots; requests come, and some of their clients have left."""

    def __init__(self, busy: float = 1.0) -> None:
        self.now = 100.0
        self.gate = Gate(Scheduler(protect=PoolProtection, slots=2), hooks=Hooks(), clock=lambda: self.now)
        self.busy = busy
        self.accept_pause = AcceptPause(self.gate)
        self.caller = Caller("acme", "key", verified=True, limits=Limits())
        self.tick()

    def tick(self, *, arrivals: int = 0, disconnects: int = 0) -> bool:
        """Let a tick pass; return whether the next request that finds a free slot runs."""
        self.now += TICK_S
        self.gate.submitted_count += arrivals
        self.gate.disconnected_count += disconnects
        self.accept_pause.on_tick(self.now, self.busy)
        ticket = self.gate.acquire(self.now, self.caller, KIND)
        runs = ticket.state is State.GRANTED
        self.gate.abandon(ticket)
        return runs


def test_pause_ends_when_pending_connections_are_accepted() -> None:
    harness = PauseHarness()
    assert harness.tick(arrivals=50, disconnects=3)
    assert not harness.tick(arrivals=50, disconnects=20)
    assert not harness.tick(arrivals=500)
    assert not harness.tick(arrivals=400)
    assert harness.tick(arrivals=200), "they come at less than half of the rate: no more wait outside"
    assert [True] * 11 + [False] == [harness.tick(arrivals=50, disconnects=20) for _ in range(12)], "again after 3 s"


def test_pause_is_bounded_while_arrivals_keep_growing() -> None:
    harness = PauseHarness()
    pauses = [not harness.tick(arrivals=50 * 2**number, disconnects=20) for number in range(8)]
    assert [True] * 6 + [False] * 2 == pauses


def test_pause_without_pending_connections_ends_at_once_and_backs_off() -> None:
    harness = PauseHarness()
    pauses = [number for number in range(400) if not harness.tick(arrivals=50, disconnects=20)]
    assert [0, 49, 242] == pauses


@pytest.mark.parametrize(("busy", "disconnects"), [(0.9, 20), (1.0, 7)])
def test_no_pause_with_spare_cpu_or_few_disconnects(busy: float, disconnects: int) -> None:
    harness = PauseHarness(busy)
    assert all(harness.tick(arrivals=50, disconnects=disconnects) for _ in range(20))


def test_requests_queued_during_a_pause_start_after_it() -> None:
    harness = PauseHarness()
    harness.gate.pause(paused=True)
    tickets = [harness.gate.acquire(harness.now, harness.caller, KIND) for _ in range(3)]
    assert [State.WAITING] * 3 == [ticket.state for ticket in tickets]
    harness.gate.pause(paused=False)
    assert [State.GRANTED, State.GRANTED, State.WAITING] == [ticket.state for ticket in tickets]
