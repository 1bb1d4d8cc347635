"""Overload: LIFO for customers whose clients disconnect, FIFO for all others, and no needless rejections."""

import pytest

from ezthrottle_provider.scheduling import State
from testsupport.inbound.scheduler_harness import SchedulerHarness, caller

pytestmark = pytest.mark.unit


def overloaded(harness: SchedulerHarness, name: str = "acme", *, timeout_s: float = 2.0) -> None:
    """Have four clients of a customer leave, one after another, whose requests waited."""
    for _ in range(4):
        ticket = harness.submit(name)
        harness.now += timeout_s
        harness.scheduler.cancel(harness.now, ticket)


def served(harness: SchedulerHarness, running: object, names: dict[object, str]) -> list[str]:
    """End what runs, and then whatever follows; return who that was."""
    order = []
    while running is not None:
        granted = [ticket for ticket in harness.finish(running) if ticket.state is State.GRANTED]
        running = granted[0] if granted else None
        if running is not None:
            order.append(names[running])
    return order


def test_queue_stays_fifo_however_long_requests_wait():
    harness = SchedulerHarness(max_wait=100.0)
    running = harness.submit()
    names = {}
    for name in "abcdef":
        harness.now += 5.0
        names[harness.submit()] = name
    assert list("abcdef") == served(harness, running, names)


def test_disconnects_switch_the_queue_to_lifo():
    harness = SchedulerHarness(max_wait=100.0)
    running = harness.submit()
    overloaded(harness)
    names = {harness.submit(): name for name in "abc"}
    assert list("cba") == served(harness, running, names)


def test_disconnects_after_short_waits_keep_fifo():
    harness = SchedulerHarness(max_wait=100.0)
    running = harness.submit()
    overloaded(harness, timeout_s=0.1)
    names = {harness.submit(): name for name in "abc"}
    assert list("abc") == served(harness, running, names)


def test_queue_returns_to_fifo_when_disconnects_stop():
    harness = SchedulerHarness(max_wait=100.0)
    running = harness.submit()
    overloaded(harness)
    harness.now += 11.0
    names = {harness.submit(): name for name in "abc"}
    assert list("abc") == served(harness, running, names)


@pytest.mark.parametrize("limit", ["max_queue", "max_queue_total"])
def test_queue_stays_lifo_while_it_rejects_requests_before_their_clients_disconnect(limit):
    harness = SchedulerHarness(max_wait=100.0, **{limit: 3})
    running = harness.submit()
    overloaded(harness)
    for _ in range(60):
        harness.now += 0.5
        harness.submit()
    names = {harness.submit(): name for name in "abc"}
    assert {State.WAITING} == {ticket.state for ticket in names}
    assert list("cba") == served(harness, running, names)


def test_queue_returns_to_fifo_when_it_overflows_no_more():
    harness = SchedulerHarness(max_wait=100.0, max_queue=3)
    running = harness.submit()
    overloaded(harness)
    names = {harness.submit(): name for name in "abcdef"}
    harness.now += 11.0
    assert list("def") == served(harness, running, names)


def test_priorities_hold_under_overload():
    harness = SchedulerHarness(max_wait=100.0)
    running = harness.submit()
    overloaded(harness)
    names = {
        harness.submit(caller(priority=priority)): name for name, priority in zip("abcd", (7, 7, 1, 1), strict=True)
    }
    assert list("badc") == served(harness, running, names)


def test_customer_without_disconnects_keeps_fifo():
    harness = SchedulerHarness(max_wait=100.0)
    running = harness.submit("acme")
    overloaded(harness, "acme")
    names = {harness.submit("patient"): name for name in "abc"}
    assert list("abc") == served(harness, running, names)


def test_simultaneous_disconnects_of_one_client_keep_fifo():
    harness = SchedulerHarness(max_wait=100.0)
    running = harness.submit()
    parts = [harness.submit() for _ in range(30)]
    harness.now += 2.0
    for part in parts:  # of a page that is closed
        harness.scheduler.cancel(harness.now, part)
    names = {harness.submit(): name for name in "abc"}
    assert list("abc") == served(harness, running, names)


@pytest.mark.parametrize(
    ("limit", "reason"),
    [
        ({"max_queue": 30}, "max_queue"),
        ({"max_queue_total": 30}, "max_queue_total"),
        ({"max_wait": 10.0}, "predicted_wait"),
    ],
)
@pytest.mark.parametrize(("since_rejection_s", "order"), [(0.1, "cba"), (2.0, "abc")])
def test_simultaneous_disconnects_begin_lifo_only_while_the_queue_rejects(limit, reason, since_rejection_s, order):
    harness = SchedulerHarness(**{"max_wait": 100.0, **limit})
    for _ in range(5):
        earlier = harness.submit()
        harness.now += 1.0
        harness.finish(earlier)  # a request takes a second
    running = harness.submit()
    flood = [harness.submit() for _ in range(40)]
    harness.now += 2.0
    assert reason == harness.submit().reason

    harness.now += since_rejection_s
    for ticket in flood:
        if ticket.state is State.WAITING:
            harness.scheduler.cancel(harness.now, ticket)
    names = {harness.submit(): name for name in "abc"}
    assert list(order) == served(harness, running, names)


def test_requests_that_reach_max_wait_together_keep_fifo_although_the_queue_rejects():
    harness = SchedulerHarness(max_wait=5.0, max_queue=30)
    running = harness.submit()
    for _ in range(30):
        harness.submit()
    harness.now += 4.9
    assert "max_queue" == harness.submit().reason
    assert 30 == len(harness.dispatch(after_s=0.2))

    names = {harness.submit(): name for name in "abc"}
    assert list("abc") == served(harness, running, names)


def test_single_disconnect_long_after_an_overload_keeps_fifo():
    harness = SchedulerHarness(max_wait=100.0)
    running = harness.submit()
    overloaded(harness)
    harness.now += 60.0
    leaving = harness.submit()
    harness.now += 2.0
    harness.scheduler.cancel(harness.now, leaving)
    names = {harness.submit(): name for name in "abc"}
    assert list("abc") == served(harness, running, names)


def test_short_timeouts_of_other_clients_cause_no_rejections():
    harness = SchedulerHarness(max_wait=10.0)
    first = harness.submit()
    harness.now += 1.0
    harness.finish(first)  # a request takes a second
    harness.submit()
    overloaded(harness, timeout_s=0.6)
    assert {State.WAITING} == {harness.submit().state for _ in range(8)}


@pytest.mark.parametrize("service_s", [0.01, 1.0, 3.0])
def test_burst_that_fits_max_wait_is_served_after_any_idle_time(service_s):
    harness = SchedulerHarness(slots=8, max_wait=10.0, max_queue=1_000)
    for idle_s in (0.0, 5.0, 600.0):
        harness.now += idle_s
        burst = [harness.submit() for _ in range(8 * (1 + int(9.0 / service_s) if service_s > 0.5 else 10))]
        running = [ticket for ticket in burst if ticket.state is State.GRANTED]
        while running:
            harness.now += service_s
            running = [granted for ticket in running for granted in harness.finish(ticket)]
        assert {State.FINISHED} == {ticket.state for ticket in burst}


def test_rejection_predicts_when_a_retry_would_succeed():
    harness = SchedulerHarness(slots=2, max_wait=10.0)
    for ticket in [harness.submit() for _ in range(2)]:
        harness.now += 1.0
        harness.finish(ticket)
    running = [harness.submit() for _ in range(2)]
    for _ in range(20):
        harness.submit()
    rejected = harness.dispatch(after_s=10.0)
    assert 20 == len(rejected)
    assert {0.75} == {round(ticket.predicted_s, 2) for ticket in rejected}  # all of them have left the queue
    assert 2 == len(running)


@pytest.mark.parametrize(("sees_disconnects", "order"), [(False, "fed"), (True, "abc")])
def test_overflowing_queue_switches_to_lifo_only_if_disconnects_are_hidden(sees_disconnects, order):
    harness = SchedulerHarness(max_wait=100.0, max_queue_total=3)
    harness.scheduler.sees_disconnects = sees_disconnects
    running = harness.submit()
    names = {harness.submit(): name for name in "abc"}
    for _ in range(7):
        harness.now += 1.5
        names |= {harness.submit(): name for name in "def"}
    assert list(order) == served(harness, running, names)
