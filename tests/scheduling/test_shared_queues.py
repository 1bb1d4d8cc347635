"""A shared queue has one customer's share of a pool, and its members keep their own limits."""

import random
from collections import Counter

import pytest

from ezthrottle_provider.scheduling import Caller, Limits, State, customers_to_report, is_within_share, share_of
from testsupport.inbound.scheduler_harness import EQUAL, SchedulerHarness, caller

pytestmark = pytest.mark.unit


def member(name, limits=EQUAL, *, key="key", tier="free", verified=True, total=EQUAL):
    return Caller(name, key, verified, limits, tier=tier, account_queue=False, tier_limits=total)


def first_turns(callers, turns):
    """Submit a request for each caller, and count who gets the first turns."""
    harness = SchedulerHarness(unit="requests", max_wait=1e6)
    blocker = harness.submit("blocker")
    for one in callers:
        harness.submit(one)
    return Counter(harness.serve(of=[blocker])[1 : turns + 1])


@pytest.mark.parametrize(("make", "expected"), [(member, 30), (caller, 1)], ids=["shared", "control"])
def test_any_number_of_members_get_the_turns_of_one_customer(make, expected):
    crowd = [make(f"free-{number}") for number in range(200)]
    turns = first_turns([caller("paying")] * 60 + crowd, 60)
    assert pytest.approx(expected, abs=1) == turns["paying"]


def test_weight_of_a_member_divides_the_queues_turns_and_adds_none():
    turns = first_turns([member("anna", Limits(weight=3)), member("ben"), caller("paying")] * 80, 80)
    assert pytest.approx({"anna": 30, "ben": 10, "paying": 40}, abs=1) == dict(turns)


def test_shares_of_members_add_up_to_that_of_their_queue():
    harness = SchedulerHarness()
    for one in (member("anna", Limits(weight=3)), member("ben"), caller("paying")):
        harness.submit(one)
    shares = {flow.id: share_of(harness.pool, flow) for flow in customers_to_report(harness.pool)}
    assert {"anna": 0.375, "ben": 0.125, "paying": 0.5} == shares
    assert 3 == harness.pool.customers_with_demand


@pytest.mark.parametrize("verified", [True, False])
@pytest.mark.parametrize("limits", [Limits(max_concurrent=1), Limits(rps=1)])
def test_member_at_its_limit_holds_back_no_other(limits, verified):
    harness = SchedulerHarness(8)
    first, second, other = (harness.submit(member(name, limits, verified=verified)) for name in ("anna", "anna", "ben"))
    assert [State.GRANTED, State.WAITING, State.GRANTED] == [first.state, second.state, other.state]
    harness.now += 1.0
    assert [second] == harness.finish(first)


def test_limit_counts_the_requests_from_before_a_change_of_tier():
    harness = SchedulerHarness(8)
    limits = Limits(max_concurrent=1)
    before = harness.submit(member("anna", limits))
    after = harness.submit(caller("anna", limits=limits))
    assert State.WAITING is after.state
    assert [after] == harness.finish(before)


def test_flooding_member_makes_room_for_another_in_a_full_backlog():
    harness = SchedulerHarness(max_queue_total=5)
    flood = [harness.submit(member("scraper")) for _ in range(6)]
    assert State.WAITING is harness.submit(member("ben")).state
    assert "max_queue_total" == flood[-1].reason


def test_crowd_of_members_makes_room_for_a_customer_in_a_full_backlog():
    harness = SchedulerHarness(max_queue_total=5)
    crowd = [harness.submit(member(f"free-{number}")) for number in range(6)]
    assert State.WAITING is harness.submit("paying").state
    assert not is_within_share(crowd[1].flow, 1)


def test_sample_of_very_many_members_has_the_flooder_and_not_the_queue():
    harness = SchedulerHarness()
    for name in [*map(str, range(2_000)), *["scraper"] * 20]:
        harness.submit(member(name))
    names = {flow.id for flow in customers_to_report(harness.pool)}
    assert {"scraper"} == names & {"scraper", "tier:free"}
    assert len(names) < 500


def assert_queues_agree_with_members(pool):
    for queue in pool.shared_queues.values():
        members = queue.sublevel.children.values()
        assert sum(one.waiting for one in members) == queue.waiting
        assert sum(one.in_flight for one in members) == queue.in_flight
        assert (any(one.is_active for one in members) and not queue.parked) == queue.is_active
        assert all(one.is_active or one.parked for one in members if one.waiting)
    assert bool(pool.unverified.active_count) == pool.unverified_flow.is_active
    assert pool.in_flight == pool.slots or not pool.root.active_count


def random_caller(rng, limits, total):
    name = rng.choice(list(limits))
    options = {"key": rng.choice("xy"), "verified": name > "b"}
    if rng.random() < 0.2:
        return caller(name, limits=limits[name], **options)
    return member(name, limits[name], tier=rng.choice(["free", "free", "trial"]), total=total, **options)


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("total", [EQUAL, Limits(max_concurrent=2), Limits(max_concurrent=2, rps=3)])
@pytest.mark.slow
def test_random_traffic_keeps_the_limits_and_leaves_nothing_behind(seed, total):
    rng = random.Random(seed)
    harness = SchedulerHarness(3, pools={"other": 2}, max_queue_total=12, max_wait=3.0)
    scheduler = harness.scheduler
    limits = {name: rng.choice([EQUAL, Limits(weight=3), Limits(rps=2), Limits(max_concurrent=1)]) for name in "abcdef"}
    tickets = []
    steps = 0
    while steps < 400 or tickets:
        steps += 1
        if steps < 400 and rng.random() < 0.6:
            tickets.append(harness.submit(random_caller(rng, limits, total), pool=rng.choice(["default", "other"])))
        elif tickets:
            ticket = rng.choice(tickets)
            if ticket.state is State.WAITING:
                scheduler.cancel(harness.now, ticket)
            elif ticket.holds_slot and rng.random() < 0.2:
                scheduler.detach(harness.now, ticket)
            else:
                harness.finish(ticket)
        harness.dispatch(rng.choice([0.0] * 20 + [0.1] * 10 + [2.5]))
        scheduler.evict_idle(harness.now)

        tickets = [one for one in tickets if one.state in (State.WAITING, State.GRANTED)]
        running = Counter(one.customer for one in tickets if one.state is State.GRANTED and one.holds_slot)
        assert all(count <= (limits[name].max_concurrent or count) for name, count in running.items())
        for pool in scheduler.pools.values():
            assert_queues_agree_with_members(pool)
            for queue in pool.shared_queues.values():
                assert scheduler.parking.in_flight(queue) <= (total.max_concurrent or 5)
                assert not queue.parked or scheduler.parking.blocking_limit(harness.now, queue, pool)

    for _ in range(30):
        harness.dispatch(3.0)
        scheduler.evict_idle(harness.now)
    assert [] == harness.table()
    assert not any(level.demand_count for pool in scheduler.pools.values() for level in pool.levels)


@pytest.mark.parametrize("verified", [True, False])
@pytest.mark.parametrize("total", [Limits(max_concurrent=1), Limits(rps=1)])
def test_limit_of_a_tier_holds_across_pools_and_holds_back_no_other_customer(total, verified):
    harness = SchedulerHarness(8, pools={"other": 8})
    first = harness.submit(member("anna", total=total))
    second = harness.submit(member("ben", total=total, verified=verified), pool="other")
    other = harness.submit(caller("other", verified=verified), pool="other")
    assert [State.GRANTED, State.WAITING, State.GRANTED] == [first.state, second.state, other.state]
    harness.now += 1.0
    assert [second] == harness.finish(first)


def test_members_take_turns_within_the_rate_of_their_tier():
    harness = SchedulerHarness(99, unit="requests", max_wait=1e6)
    total = Limits(rps=2)
    for name in ["scraper"] * 30 + ["ben"] * 10:
        harness.submit(member(name, total=total))
    started = Counter(ticket.customer for _ in range(40) for ticket in harness.dispatch(0.125))
    assert 10 == started.total()
    assert pytest.approx(5, abs=1) == started["ben"]


def test_a_wait_for_the_rate_of_a_tier_is_predicted():
    harness = SchedulerHarness(99, max_wait=2.0)
    anna = member("anna", total=Limits(rps=1))
    *_, last = [harness.submit(anna) for _ in range(6)]
    assert ("predicted_wait", 5.0) == (last.reason, last.predicted_s)
