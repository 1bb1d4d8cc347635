"""``enforce = false``: nobody is delayed, and about as much is reported as the same config delays and rejects."""

import random

import pytest

from ezthrottle_provider import Provider
from ezthrottle_provider.inbound.routes import RoutePolicy
from ezthrottle_provider.instrumentation import Granted, Queued, Refused
from ezthrottle_provider.scheduling import Caller, State
from ezthrottle_provider.testing import FakeClock, RecordingHook
from testsupport.inbound.scheduler_harness import EQUAL

pytestmark = pytest.mark.unit

PLAIN = RoutePolicy()


class Traffic:
    """Requests with known times of service through a gate, on a clock that goes from event to event."""

    def __init__(self, **options):
        self.clock = FakeClock(100.0)
        self.provider = Provider(clock=self.clock, trust_keys=True, **options)
        self.seen = RecordingHook()
        self.provider.hooks.add(self.seen)
        self.running = []

    def submit(self, customer, service_s, limits):
        gate = self.provider.runtime.gate
        now = self.clock()
        caller = Caller(customer, customer, True, limits)
        if gate.dry_run is None:
            ticket = gate.acquire(now, caller, PLAIN)
        else:
            ticket = gate.force_acquire(now, caller, PLAIN)
            gate.dry_run.submit(now, ticket)
        self.running.append((ticket, service_s))

    def pass_time(self, seconds):
        """Let time pass in small steps; each request ends in time."""
        gate = self.provider.runtime.gate
        until = self.clock() + seconds
        while self.clock() < until:
            self.clock.advance(0.01)
            for ticket, service_s in tuple(self.running):
                if ticket.state is State.GRANTED and self.clock() >= ticket.granted_at + service_s:
                    gate.release(ticket)
                    self.running.remove((ticket, service_s))
                elif ticket.state is State.REJECTED:
                    if gate.dry_run is None:
                        self.seen.events.append(rejection(ticket))
                    self.running.remove((ticket, service_s))
            gate.ticks.tick()

    def reasons(self):
        return sorted(event.reason for event in self.seen.of(Refused))


def rejection(ticket):
    """What the provider reports of a ticket that was rejected."""
    return Refused(
        at=0.0,
        customer="",
        key="",
        tier="",
        route="",
        pool="",
        reason=ticket.reason,
        retry_after_s=1.0,
        position=None,
        enforced=True,
    )


def drive(limits=EQUAL, **options):
    """The same traffic for any config: bursts of several customers, for ten seconds."""
    traffic = Traffic(**options)
    chance = random.Random(7)
    for _ in range(100):
        for _ in range(chance.randrange(5)):
            traffic.submit(f"c{chance.randrange(3)}", chance.uniform(0.05, 0.3), limits)
        traffic.pass_time(0.1)
    traffic.pass_time(20.0)
    return traffic


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"max_concurrent": 1, "max_wait": 0.5},
        {"max_concurrent": 2, "max_queue": 2},
        {"max_concurrent": 1, "max_queue_total": 5},
        {"max_concurrent": 2, "max_wait": 2.0},
    ],
    ids=str,
)
def test_dry_run_reports_about_as_many_rejections_as_enforcement(options):
    enforced = drive(**options)
    dry_run = drive(**options, enforce=False)
    assert len(enforced.reasons()) > 10
    assert len(dry_run.reasons()) == pytest.approx(len(enforced.reasons()), rel=0.1, abs=3)
    assert set(dry_run.reasons()) == set(enforced.reasons())
    waits = [sum(event.wait_s for event in one.seen.of(Granted)) for one in (enforced, dry_run)]
    assert waits[1] == pytest.approx(waits[0], rel=0.2)


def test_dry_run_delays_nothing_and_marks_events_as_not_enforced():
    traffic = Traffic(max_concurrent=1, enforce=False)
    for _ in range(3):
        traffic.submit("acme", 1.0, EQUAL)
    assert {State.GRANTED} == {ticket.state for ticket, _ in traffic.running}
    assert [1, 2] == [event.depth for event in traffic.seen.of(Queued)]
    assert 2 == traffic.provider.snapshot().pools[0].would_wait
    traffic.pass_time(4.0)
    assert [0.0] * 3 == [event.wait_s for event in traffic.seen.of(Granted) if event.enforced]
    assert [1.0, 2.0] == [pytest.approx(one.wait_s, abs=0.05) for one in traffic.seen.of(Granted) if not one.enforced]
    assert 0 == traffic.provider.snapshot().pools[0].would_wait
    assert not any(event.enforced for event in traffic.seen.of(Queued))


@pytest.mark.slow
def test_a_customers_own_limits_are_simulated():
    traffic = drive(limits=type(EQUAL)(rps=2.0, max_concurrent=1), max_concurrent=8, max_wait=1.0, enforce=False)
    assert traffic.reasons()


@pytest.mark.parametrize(
    ("options", "would_wait"), [({}, 0), ({"max_concurrent": "2-40"}, 60), ({"max_concurrent": 32}, 68)]
)
def test_dry_run_simulates_only_a_configured_maximum(options, would_wait):
    traffic = Traffic(enforce=False, **options)
    for place in range(100):
        traffic.submit(f"c{place % 5}", 1.0, EQUAL)
    assert would_wait == traffic.provider.snapshot().pools[0].would_wait


@pytest.mark.slow
def test_dry_run_queue_keeps_no_finished_requests():
    traffic = drive(max_concurrent=1, max_wait=0.5, enforce=False)
    dry_run = traffic.provider.runtime.gate.dry_run
    assert not dry_run._simulated
    assert not dry_run.is_busy
    assert not dry_run.scheduler.pools["default"].in_flight


def test_an_enforced_provider_simulates_nothing():
    provider = Provider(enforce=False)
    assert provider.runtime.gate.dry_run is not None
    provider.update(enforce=True)
    assert provider.runtime.gate.dry_run is None
