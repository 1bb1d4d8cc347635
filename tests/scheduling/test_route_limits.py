"""A route's limit for each customer, and requests that the app names while they run."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.scheduling import Caller, Limits, RouteLimit, State
from testsupport.inbound.scheduler_harness import SchedulerHarness, caller, unverified_caller

pytestmark = pytest.mark.unit

GRANTED, WAITING, REJECTED = State.GRANTED, State.WAITING, State.REJECTED
EXPORT = {"route": "/export", "limits": (RouteLimit(1, "/export"),)}
ROUTER = RouteLimit(2, "router /*")


def states(*tickets):
    return [ticket.state for ticket in tickets]


def test_exports_run_one_at_a_time_in_their_order():
    queue = SchedulerHarness(slots=8)
    first, second, third = (queue.submit(**EXPORT) for _ in range(3))
    assert [GRANTED, WAITING, WAITING] == states(first, second, third)
    assert "max_concurrent" == second.wait.cause

    assert [second] == queue.finish(first)
    assert [third] == queue.finish(second)


def test_control_without_a_limit_they_all_run():
    queue = SchedulerHarness(slots=8)
    assert [GRANTED] * 3 == states(*(queue.submit(route="/export") for _ in range(3)))


def test_waiting_exports_take_nothing_from_other_routes_or_customers():
    queue = SchedulerHarness(slots=8)
    acme = caller(limits=Limits(max_concurrent=2))
    for _ in range(50):
        queue.submit(acme, **EXPORT)
    assert [GRANTED, GRANTED] == states(queue.submit(acme, route="/items"), queue.submit("globex", **EXPORT))


def test_an_export_with_its_slot_still_waits_for_its_turn():
    queue = SchedulerHarness(slots=1)
    first, second = queue.submit(**EXPORT), queue.submit(**EXPORT)
    other = queue.submit("globex")
    queue.now += 1.0
    assert [other] == queue.finish(first)
    assert [second] == queue.finish(other)


def test_a_request_waits_for_the_narrow_limit_without_a_slot_of_the_wide_one():
    queue = SchedulerHarness(slots=8)
    exports = [queue.submit(limits=(*EXPORT["limits"], ROUTER)) for _ in range(3)]
    others = [queue.submit(limits=(ROUTER,)) for _ in range(2)]
    assert [GRANTED, WAITING, WAITING, GRANTED, WAITING] == states(*exports, *others)


def test_a_request_is_rejected_after_max_wait_and_told_how_long_exports_take():
    queue = SchedulerHarness(slots=8, max_wait=2.0)
    for _ in range(2):
        earlier = queue.submit(**EXPORT)
        queue.now += 30.0
        queue.finish(earlier)

    _, late = queue.submit(**EXPORT), queue.submit(**EXPORT)
    assert [late] == queue.dispatch(after_s=2.0)
    assert ("max_wait", pytest.approx(30.0)) == (late.reason, late.predicted_s)


@pytest.mark.parametrize("options", [{"max_queue": 3}, {"max_queue_total": 6}])
def test_few_exports_wait(options):
    queue = SchedulerHarness(slots=8, **options)
    assert [GRANTED, *[WAITING] * 3, REJECTED] == states(*(queue.submit(**EXPORT) for _ in range(5)))


def test_a_wait_for_the_cleanup_of_the_last_export_is_no_reason_to_reject():
    queue = SchedulerHarness(slots=8, max_wait=0.0)
    first = queue.submit(**EXPORT)
    queue.scheduler.cleanups.note_answered(first)
    second, third = queue.submit(**EXPORT), queue.submit(**EXPORT)
    queue.dispatch(after_s=5.0)
    assert [WAITING, REJECTED] == states(second, third)
    assert [second] == queue.finish(first)


def test_a_named_request_frees_its_address_and_takes_its_customers_slot():
    queue = SchedulerHarness(slots=8)
    first, of_address = (queue.submit(unverified_caller("ip:192.0.2.7"), **EXPORT) for _ in range(2))
    queue.scheduler.requeue_named(queue.now, first, caller("acme"), may_wait=True)
    assert [of_address] == queue.dispatch()

    known = queue.submit("acme", **EXPORT)
    assert WAITING == known.state
    assert [known] == queue.finish(first)


@pytest.mark.parametrize("is_of_tier", [False, True])
def test_a_named_request_counts_against_the_plan_for_as_long_as_it_runs(is_of_tier):
    one = Limits(max_concurrent=1)
    acme = caller(limits=one)
    if is_of_tier:
        acme = Caller("acme", "key", True, Limits(), tier="free", account_queue=False, tier_limits=one)
    queue = SchedulerHarness(slots=8)
    first = queue.submit(unverified_caller("ip:192.0.2.7"))
    queue.scheduler.requeue_named(queue.now, first, acme, may_wait=True)
    queue.now += 60.0
    queue.scheduler.evict_idle(queue.now)

    second = queue.submit(acme)
    assert WAITING == second.state
    assert [second] == queue.finish(first)


@pytest.mark.parametrize(
    ("acme", "request_class"),
    [(caller(limits=Limits(max_concurrent=1)), {}), (caller(), EXPORT)],
    ids=["plan", "route"],
)
def test_a_named_request_waits_for_its_customers_slot_and_holds_none_meanwhile(acme, request_class):
    queue = SchedulerHarness(slots=2)
    known = queue.submit(acme, **request_class)
    named = queue.submit(unverified_caller("ip:192.0.2.7"), **request_class)
    stand_in = queue.scheduler.requeue_named(queue.now, named, acme, may_wait=True)
    other = queue.submit("globex")
    assert [WAITING, GRANTED] == states(stand_in, other)

    assert [stand_in] == queue.finish(known)
    assert (State.FINISHED, True) == (stand_in.state, named.holds_slot)
    assert WAITING == queue.submit(acme, **request_class).state


KINDS = ((), EXPORT["limits"], (ROUTER,), (*EXPORT["limits"], ROUTER))
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["submit"] * 4 + ["end"] * 3 + ["wait", "reassign", "drain"]),
        st.sampled_from(["acme", "globex"]),
        st.integers(0, 20),
    ),
    max_size=60,
)


@given(STEPS)
def test_no_limit_is_exceeded_no_slot_idles_and_nothing_is_left(steps):
    queue = SchedulerHarness(slots=50, max_wait=3.0, max_queue=4)
    scheduler = queue.scheduler
    live = []

    def end(ticket):
        (scheduler.finish if ticket.state is GRANTED else scheduler.cancel)(queue.now, ticket)

    for step, name, number in steps:
        chosen = live[number % len(live)] if live else None
        if step == "submit":
            live.append(queue.submit(name, limits=KINDS[number % 4], credential=f"key:{name}" * (number % 3 == 0)))
        elif step == "end" and chosen:
            end(chosen)
        elif step == "reassign" and chosen and chosen.state is WAITING and not chosen.request_class.credential:
            scheduler.reassign(queue.now, chosen, caller(name))
        elif step == "drain":
            scheduler.reject_all(queue.now, "paused", [name])
        queue.dispatch(after_s=2.0 if step == "wait" else 0.0)
        scheduler.evict_idle(queue.now)

        live = [ticket for ticket in live if ticket.state in (GRANTED, WAITING)]
        running = [
            (one.caller.account, limit) for one in live if one.state is GRANTED for limit in one.request_class.limits
        ]
        assert all(running.count((account, limit)) <= limit.amount for account, limit in running)
        waiting = [one for one in live if one.state is WAITING]
        assert len(waiting) == scheduler.backlog.count == queue.pool.set_aside
        assert len(waiting) == sum(len(flow.set_aside or ()) for _, flow in scheduler.customers())
        assert {one.caller.account for one in waiting} <= {account for account, _ in running}

    for ticket in live:
        end(ticket)
    queue.dispatch()
    limits = scheduler.route_limits
    assert not (limits.by_name or limits.held or limits.awaited or limits.due or scheduler.backlog.count)
