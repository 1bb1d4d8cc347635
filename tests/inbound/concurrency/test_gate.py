"""The gate: a request has its slot exactly while its ticket is granted, whoever carries it and however that ends."""

import asyncio
import threading
from collections import Counter

import pytest

from ezthrottle_provider.inbound.concurrency.gate import Gate
from ezthrottle_provider.inbound.routes import RoutePolicy
from ezthrottle_provider.instrumentation import Abandoned, Finished, Granted, Hooks, Queued
from ezthrottle_provider.scheduling import Caller, Limits, Scheduler, State
from ezthrottle_provider.testing import FakeClock, RecordingHook
from testsupport.inbound.asgi_calls import MovingClock, turns

pytestmark = pytest.mark.unit

POLICY = RoutePolicy("GET /x")
LIMITS = Limits()


def caller(name="acme", **options):
    return Caller(name, "key of " + name, True, LIMITS, **options)


class ReadLimitedClock(FakeClock):
    """A clock that stands still, and that may not be read again and again."""

    reads_left = 1_000

    def __call__(self):
        self.reads_left -= 1
        assert self.reads_left > 0, "somebody waits for time to pass by asking for it"
        return super().__call__()


class GateHarness:
    """A gate of one slot with a recording hook and a clock that only the test moves."""

    def __init__(self, *, slots=1, clock=None, **options):
        self.clock = clock or FakeClock(100.0)
        self.seen = RecordingHook()
        self.scheduler = Scheduler(slots=slots, **options)
        self.hooks = Hooks(self.seen)
        self.gate = Gate(self.scheduler, hooks=self.hooks, clock=self.clock)
        self.pool = self.scheduler.pools["default"]

    def acquire(self, name="acme", **options):
        return self.gate.acquire(self.gate.clock(), caller(name, **options), POLICY)

    async def wait(self, ticket, is_disconnected=None):
        """Wait as the ASGI middleware does: abandon the ticket when the task is cancelled or closed."""
        future = self.gate.future_for(ticket, is_disconnected)
        if future is not None:
            try:
                await future
            except BaseException:
                self.gate.abandon(ticket)
                raise

    @property
    def kinds(self):
        return [(type(event).__name__, event.customer) for event in self.seen.events]


def test_free_slot_is_granted_at_once_and_released():
    harness = GateHarness()
    ticket = harness.acquire()
    assert State.GRANTED is ticket.state
    assert 1 == harness.pool.in_flight
    harness.gate.release(ticket)
    assert State.FINISHED is ticket.state
    assert 0 == harness.pool.in_flight


def serve_quickly(harness, requests):
    """Serve one caller's requests in a row, and return how many of them took the fast path."""
    acme = caller()
    fast = 0
    for _ in range(requests):
        ticket = harness.gate.acquire(harness.clock(), acme, POLICY)
        fast += ticket.on_fast_path
        harness.clock.advance(0.001)
        harness.gate.release(ticket)
    return fast


def test_a_hook_gets_both_events_of_the_fast_path_at_once():
    harness = GateHarness(slots=8)
    assert 9 <= serve_quickly(harness, 10)
    assert [("Granted", "acme"), ("Finished", "acme")] * 10 == harness.kinds
    assert [pytest.approx(0.001)] * 10 == [event.cost for event in harness.seen.events[1::2]]


@pytest.mark.parametrize("requests", [10, 1_000])
def test_a_counter_gets_the_same_events_in_batches(requests):
    usual, counting = GateHarness(slots=8), GateHarness(slots=8)
    counting.hooks.remove(counting.seen)
    counting.hooks.add_counter(counting.seen)
    for harness in (usual, counting):
        serve_quickly(harness, requests)
    assert 0 < 2 * requests - len(counting.seen.events) <= 256

    counting.hooks.flush()
    assert Counter(usual.seen.events) == Counter(counting.seen.events)


def test_a_counter_postpones_no_event_of_another_hook():
    harness = GateHarness(slots=8)
    harness.hooks.add_counter(RecordingHook())
    serve_quickly(harness, 10)
    assert 20 == len(harness.seen.events)


def test_repeated_release_frees_one_slot():
    harness = GateHarness(slots=2)
    first = harness.acquire()
    _second = harness.acquire()
    for _ in range(3):
        harness.gate.release(first)
    assert 1 == harness.pool.in_flight


def test_release_under_the_lock_is_deferred_to_the_next_poll():
    """This relies on the private ``RLock._is_owned``."""
    harness = GateHarness()
    ticket = harness.acquire()
    with harness.gate.lock:
        harness.gate.release(ticket)
    assert State.GRANTED is ticket.state

    harness.gate.poll()
    assert State.FINISHED is ticket.state


def test_abandoning_a_request_that_was_granted_meanwhile_frees_its_slot():
    harness = GateHarness()
    first = harness.acquire()
    second = harness.acquire()
    harness.gate.release(first)
    assert State.GRANTED is second.state
    harness.gate.abandon(second)
    assert 0 == harness.pool.in_flight


def test_abandoning_a_rejected_or_finished_request_changes_nothing():
    harness = GateHarness(max_queue=1)
    first = harness.acquire()
    _second = harness.acquire()
    third = harness.acquire()
    assert State.REJECTED is third.state
    harness.gate.abandon(third)
    assert State.REJECTED is third.state
    harness.gate.release(first)
    harness.gate.abandon(first)
    assert State.FINISHED is first.state


async def test_a_task_is_woken_when_its_turn_comes():
    harness = GateHarness()
    first = harness.acquire()
    second = harness.acquire()
    waiting = asyncio.ensure_future(harness.wait(second))
    await turns()
    assert not waiting.done()
    harness.gate.release(first)
    await turns()
    assert waiting.done()
    assert State.GRANTED is second.state


async def test_waiting_for_a_granted_ticket_returns_at_once():
    harness = GateHarness()
    first = harness.acquire()
    second = harness.acquire()
    harness.gate.release(first)
    await harness.wait(second)
    assert State.GRANTED is second.state


async def test_cancelled_wait_leaves_the_queue():
    harness = GateHarness()
    _first = harness.acquire()
    second = harness.acquire()
    waiting = asyncio.ensure_future(harness.wait(second))
    await turns()
    waiting.cancel()
    await turns()
    assert waiting.cancelled()
    assert State.ABANDONED is second.state
    assert 0 == harness.pool.root.active_count


async def test_cancellation_racing_with_the_grant_releases_the_slot():
    harness = GateHarness()
    first = harness.acquire()
    second = harness.acquire()
    waiting = asyncio.ensure_future(harness.wait(second))
    await turns()
    harness.gate.release(first)  # wakes it: its task is scheduled, but has not run
    waiting.cancel()
    await turns()
    assert waiting.cancelled()
    assert State.FINISHED is second.state
    assert 0 == harness.pool.in_flight


async def test_closed_coroutine_leaves_the_queue():
    harness = GateHarness()
    _first = harness.acquire()
    second = harness.acquire()
    waiting = harness.wait(second)
    waiting.send(None)
    waiting.close()  # what the interpreter does with a coroutine that nobody will resume
    assert State.ABANDONED is second.state
    assert 0 == harness.scheduler.backlog.count


def test_a_waiter_whose_loop_was_closed_neither_fails_nor_blocks_the_others():
    harness = GateHarness()
    first = harness.acquire()
    second = harness.acquire()
    loop = asyncio.new_event_loop()
    waiting = loop.create_task(harness.wait(second))
    waiting._log_destroy_pending = False  # asyncio would complain about what this test does on purpose
    loop.run_until_complete(turns())
    loop.close()  # a server that was torn down in the middle: nobody cancelled its tasks
    harness.gate.release(first)
    assert State.GRANTED is harness.acquire("other").state


async def test_a_request_that_waits_too_long_is_rejected_by_the_tick():
    harness = GateHarness(max_wait=10.0, clock=MovingClock(100.0))
    _first = harness.acquire()
    second = harness.acquire()
    waiting = asyncio.ensure_future(harness.wait(second))
    await turns()
    harness.clock.advance(9.9)
    harness.gate.ticks.tick()
    assert State.WAITING is second.state
    harness.clock.advance(0.1)
    harness.gate.ticks.tick()
    await turns()
    assert waiting.done()
    assert (State.REJECTED, "max_wait") == (second.state, second.reason)


async def test_disconnected_request_leaves_the_queue_at_the_next_tick():
    harness = GateHarness(clock=MovingClock(100.0))
    _first = harness.acquire()
    second = harness.acquire()
    left = []
    waiting = asyncio.ensure_future(harness.wait(second, lambda: bool(left)))
    await turns()
    harness.gate.ticks.tick()
    assert State.WAITING is second.state
    left.append(True)
    harness.gate.ticks.tick()
    await waiting
    assert State.ABANDONED is second.state


def test_the_tick_stops_when_nothing_is_left_to_do():
    harness = GateHarness(slots=4, clock=MovingClock(100.0))
    for _ in range(5):
        harness.gate.release(harness.acquire())
    pauses = []
    for _ in range(40):  # ten seconds of ticks
        harness.clock.advance(0.25)
        pauses.append(harness.gate.ticks.tick())
        if pauses[-1] is None:
            break
    assert pauses[-1] is None


@pytest.mark.parametrize("idle_s", [1.0, 60.0])
def test_tick_does_not_spin_when_nothing_is_left_to_evict(idle_s):
    harness = GateHarness(
        slots=4, clock=ReadLimitedClock(100.0)
    )  # a tick that spins until its time is up meets the limit of reads
    for _ in range(5):
        harness.gate.release(harness.acquire())
    harness.clock.advance(idle_s)
    harness.clock.reads_left = 100
    harness.gate.ticks.tick()


def test_idle_gate_evicts_every_customer():
    harness = GateHarness(slots=4, clock=MovingClock(100.0))
    for number in range(50):
        for _ in range(4):
            harness.gate.release(harness.acquire(f"customer{number}"))
    for _ in range(80):
        harness.clock.advance(0.25)
        harness.gate.ticks.tick()
    assert [] == [flow.id for _, flow in harness.scheduler.customers()]


def test_draining_rejects_only_requests_that_have_to_wait():
    harness = GateHarness(slots=2)
    first = harness.acquire()
    _second = harness.acquire()
    third = harness.acquire()
    harness.gate.drain()
    assert (State.REJECTED, "draining") == (third.state, third.reason)
    fourth = harness.acquire()
    assert (State.REJECTED, "draining") == (fourth.state, fourth.reason)
    harness.gate.release(first)
    assert State.GRANTED is harness.acquire().state


def test_a_thread_waits_for_its_turn_and_gets_it():
    harness = GateHarness()
    first = harness.acquire()
    second = harness.acquire()
    thread = threading.Thread(target=harness.gate.wait_blocking, args=(second,))
    thread.start()
    harness.gate.release(first)
    thread.join(10.0)
    assert not thread.is_alive()
    assert State.GRANTED is second.state


def test_interrupted_thread_leaves_the_queue():
    class Interrupted(BaseException):
        """What a worker's timeout raises in the thread that serves the request."""

    class AlarmClock(FakeClock):
        armed = False

        def __call__(self):
            if self.armed:
                self.armed = False
                raise Interrupted
            return super().__call__()

    harness = GateHarness(clock=AlarmClock(100.0))
    _first = harness.acquire()
    second = harness.acquire()
    harness.clock.armed = True  # the wait reads the clock first
    with pytest.raises(Interrupted):
        harness.gate.wait_blocking(second)
    assert State.ABANDONED is second.state


def test_detaching_gives_the_slot_to_the_next():
    harness = GateHarness()
    first = harness.acquire("slow")
    second = harness.acquire("next")
    harness.gate.detach(first)
    assert State.GRANTED is second.state
    assert (1, 1) == (harness.pool.in_flight, harness.pool.streams)
    harness.gate.detach(first)
    assert (1, 1) == (harness.pool.in_flight, harness.pool.streams)
    harness.gate.release(first)
    assert (1, 0) == (harness.pool.in_flight, harness.pool.streams)


def test_force_grant_exceeds_the_limit_and_emits_the_usual_events():
    harness = GateHarness()
    first = harness.acquire("first")
    second = harness.acquire("second")
    harness.gate.force_grant(second)
    assert 2 == harness.pool.in_flight
    harness.gate.release(second)
    harness.gate.release(first)
    assert 0 == harness.pool.in_flight
    emitted = [kind for kind, customer in harness.kinds if customer == "second"]
    assert ["Granted", "Finished"] == [kind for kind in emitted if kind != "Queued"]


def test_force_grant_racing_with_a_rejection_emits_granted_once():
    harness = GateHarness(max_wait=1.0)
    harness.acquire("first")
    second = harness.acquire("second")
    third = harness.acquire("third")
    second.waker = lambda: harness.gate.force_grant(third)  # as a thread may that finds out before it is woken
    harness.clock.advance(2.0)
    harness.gate.poll()
    assert State.GRANTED is third.state
    assert 1 == harness.kinds.count(("Granted", "third"))


def test_every_request_is_granted_once_and_finished_once_in_the_events():
    harness = GateHarness()
    first = harness.acquire("first")
    second = harness.acquire("second")
    third = harness.acquire("third")
    harness.gate.abandon(third)
    harness.clock.advance(2.0)
    harness.gate.release(first)
    harness.clock.advance(1.0)
    harness.gate.release(second)
    assert 1 == len(harness.seen.of(Abandoned))
    assert [("second", 2), ("third", 2)] == [(event.customer, event.depth + 1) for event in harness.seen.of(Queued)]
    assert [("first", 0.0), ("second", 2.0)] == [(event.customer, event.wait_s) for event in harness.seen.of(Granted)]
    finished = harness.seen.of(Finished)
    assert [("first", 2.0, 0.0), ("second", 1.0, 2.0)] == [(f.customer, f.held_s, f.wait_s) for f in finished]


def test_requests_granted_together_each_emit_granted_once():
    harness = GateHarness()
    harness.acquire("first")
    harness.acquire("second")
    harness.scheduler.resize({"default": 3})
    harness.acquire("second")  # behind the one that waits
    harness.gate.poll()
    assert ["first", "second", "second"] == [event.customer for event in harness.seen.of(Granted)]


def test_request_that_finishes_before_its_wakeup_still_emits_granted():
    harness = GateHarness(slots=1)
    harness.acquire("first")
    harness.acquire("second")
    third = harness.acquire("third")

    def be_quick(event):  # as the third request's own thread may be, while this one still tells of the second
        if isinstance(event, Granted) and event.customer == "second":
            harness.gate.release(third)

    harness.hooks.add(be_quick)
    harness.scheduler.resize({"default": 3})
    harness.gate.poll()
    assert State.FINISHED is third.state
    assert ["first", "second", "third"] == [event.customer for event in harness.seen.of(Granted)]


def test_error_in_acquire_after_the_grant_releases_the_slot():
    harness = GateHarness(slots=1)

    def fail():
        raise RuntimeError("the sync thread cannot start")

    harness.gate.request_sync = fail
    harness.gate.scheduler.share_limits({"default": 1})
    harness.gate.scheduler.shared.enter_fallback(0.0, 1)
    harness.gate.scheduler.shared.sync_urgent = True
    with pytest.raises(RuntimeError):
        harness.acquire()
    harness.gate.request_sync = None
    assert 0 == harness.gate.scheduler.pools["default"].in_flight
    assert State.GRANTED is harness.acquire().state


class FakeLoop:
    """An event loop that only remembers for when something was planned, and calls it when the test says so."""

    def is_closed(self):
        return False

    def call_later(self, delay, function):
        self.delay = delay
        self.fire = function
        return self

    def cancel(self):
        self.fire = None


def test_rate_limit_brings_the_next_tick_forward():
    harness = GateHarness()
    loop = FakeLoop()
    harness.gate.release(harness.acquire("gone"))
    harness.gate.loops.start(loop)
    loop.fire()
    assert 1.0 == loop.delay, "nobody waits: there is only the switch to look at"
    rate_limited = Caller("paced", "key of paced", True, Limits(rps=2.0))
    tickets = [harness.gate.acquire(harness.clock(), rate_limited, POLICY) for _ in range(3)]
    for ticket in tickets[:2]:
        harness.gate.release(ticket)
    assert State.WAITING is tickets[2].state
    assert 0.5 == pytest.approx(loop.delay)
