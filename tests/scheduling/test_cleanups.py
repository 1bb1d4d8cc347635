"""A request that waits only for the cleanup of an answered one is not rejected, and the limits hold all the same."""

import pytest

from ezthrottle_provider.scheduling import Caller, Limits, State
from testsupport.inbound.scheduler_harness import SchedulerHarness, caller

pytestmark = pytest.mark.unit

ONE_AT_A_TIME = Limits(max_concurrent=1)


def member(name):
    return Caller(name, "key", True, Limits(), tier="free", account_queue=False, tier_limits=ONE_AT_A_TIME)


# The slots of the pool, and the callers of the first request and of the next.
LIMITS = {
    "customer": (8, lambda: [caller(limits=ONE_AT_A_TIME)] * 2),
    "shared tier": (8, lambda: [member("anna"), member("anna")]),
    "pool": (1, lambda: [caller()] * 2),
    "pool, and named since": (1, lambda: [caller("ip:192.0.2.1", verified=False), caller()]),
}
every_limit = pytest.mark.parametrize("limit", LIMITS)


def answered(queue, who, **options):
    ticket = queue.submit(who)
    queue.scheduler.cleanups.note_answered(ticket, **options)
    return ticket


@every_limit
@pytest.mark.parametrize("options", [{"max_wait": 0.0}, {"max_wait": 1.0}, {"max_queue_total": 0}], ids=str)
def test_a_successor_starts_when_the_cleanup_ends(limit, options):
    slots, callers = LIMITS[limit]
    first, second = callers()
    queue = SchedulerHarness(slots, **options)
    cleanup = answered(queue, first)
    successor = queue.submit(second)
    assert [] == queue.dispatch(after_s=30.0)
    assert queue.scheduler.next_due() is None

    assert [successor] == queue.finish(cleanup)
    assert State.GRANTED is successor.state
    assert ({}, {}) == (queue.scheduler.cleanups.answered, queue.scheduler.cleanups.successors)


@every_limit
def test_control_behind_a_request_that_is_not_answered_the_next_is_rejected(limit):
    slots, callers = LIMITS[limit]
    first, second = callers()
    queue = SchedulerHarness(slots, max_wait=0.0)
    queue.submit(first)
    assert "max_wait" == queue.submit(second).reason


@every_limit
def test_of_a_flood_only_one_request_waits_for_each_cleanup(limit):
    slots, callers = LIMITS[limit]
    first, second = callers()
    queue = SchedulerHarness(slots, max_wait=0.0)
    answered(queue, first)
    assert [State.WAITING] + [State.REJECTED] * 9 == [queue.submit(second).state for _ in range(10)]


def test_two_successors_start_in_whichever_order_the_cleanups_end():
    queue = SchedulerHarness(8, max_wait=0.0)
    acme = caller(limits=Limits(max_concurrent=2))
    cleanups = [answered(queue, acme) for _ in range(2)]
    successors = [queue.submit(acme) for _ in range(2)]
    for cleanup in reversed(cleanups):
        queue.finish(cleanup)
        queue.dispatch(after_s=1.0)
    assert [State.GRANTED] * 2 == [ticket.state for ticket in successors]


def test_the_cleanup_of_another_customer_does_not_excuse_one_at_its_own_limit():
    queue = SchedulerHarness(2, max_wait=0.0)
    acme = caller(limits=ONE_AT_A_TIME)
    queue.submit(acme)
    answered(queue, "globex")
    assert State.REJECTED is queue.submit(acme).state


def test_a_cleanup_does_not_excuse_a_request_beyond_its_rate():
    queue = SchedulerHarness(8, max_wait=0.0)
    acme = caller(limits=Limits(rps=1.0, burst=2))
    answered(queue, acme)
    answered(queue, acme)
    assert State.REJECTED is queue.submit(acme).state


def test_max_wait_begins_anew_if_the_slot_goes_to_another_customer():
    queue = SchedulerHarness(1, max_wait=1.0)
    cleanup = answered(queue, "acme")
    successor = queue.submit("acme")
    queue.dispatch(after_s=5.0)
    other = queue.submit("globex")
    assert [other] == queue.finish(cleanup)

    assert [] == queue.dispatch(after_s=0.9)
    assert [successor] == queue.dispatch(after_s=0.2)
    assert "max_wait" == successor.reason


@pytest.mark.parametrize(("is_sending", "max_s"), [(False, 60.0), (True, 0.5)], ids=["cleanup", "download"])
def test_a_successor_is_rejected_if_the_slot_does_not_come_free(is_sending, max_s):
    queue = SchedulerHarness(1, max_wait=0.0)
    answered(queue, "acme", is_sending=is_sending)
    successor = queue.submit("acme")
    queue.dispatch(after_s=max_s)
    assert [successor] == queue.dispatch()
    assert "max_wait" == successor.reason
