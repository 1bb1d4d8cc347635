"""A customer's rate and concurrency limits hold over many workers, and are used in full. Also through faults."""

from math import inf
from random import Random

import pytest

from ezthrottle_provider.scheduling import Limits, RouteLimit

from .fleet import BALANCERS, MACHINE, Fleet, named

pytestmark = pytest.mark.slow

LOCKED_S = 1_000.0


def fleet_of(workers, *, seed=0, one_way_s=0.001):
    """The line of totals is not in use, so only the delay tells a machine from a Redis."""
    fleet = Fleet(MACHINE, workers, 0, seed=seed)
    fleet.one_way_s = one_way_s
    return fleet


def flooded(fleet, limits, seconds=0.1, connections=24, **options):
    fleet.flood("acme", connections, seconds, caller=named("acme", limits), **options)
    return fleet


@pytest.mark.parametrize("seed", range(9))
def test_a_backlog_never_exceeds_max_concurrent_and_uses_it(seed):
    random = Random(seed)
    limit = random.choice([1, 3, 10])
    fleet = fleet_of(random.choice([2, 6, 20]), seed=seed)
    fleet.balancer = BALANCERS[seed % len(BALANCERS)]
    if seed % 2:
        fleet.route_limits = (RouteLimit(limit, "/export"),)
    flooded(fleet, Limits() if seed % 2 else Limits(max_concurrent=limit), connections=4 * limit).run(5)
    assert limit == fleet.most
    assert fleet.served_s["acme"] > 0.9 * limit * 5
    assert fleet.longest_wait_s("acme") < 3.0


@pytest.mark.parametrize("seed", range(9))
def test_a_backlog_gets_its_rate(seed):
    random = Random(seed)
    rps = random.choice([7, 20, 300])
    fleet = fleet_of(random.choice([2, 6, 20]), seed=seed)
    fleet.balancer = BALANCERS[seed % len(BALANCERS)]
    flooded(fleet, Limits(rps=rps, max_concurrent=random.choice([None, 20])), 0.02).run(6)
    assert pytest.approx(6 * rps, rel=0.03) == len(fleet.starts["acme"])


@pytest.mark.parametrize(
    ("plan", "route", "rps", "per_s"), [(2, 4, 100, 20), (4, 2, 100, 20), (4, 4, 10, 10), (3, 3, 33, 30)]
)
def test_of_several_limits_the_tightest_is_used_in_full(plan, route, rps, per_s):
    fleet = fleet_of(6)
    fleet.balancer = "at random"
    fleet.route_limits = (RouteLimit(route, "/export"),)
    flooded(fleet, Limits(max_concurrent=plan, rps=rps)).run(10)
    assert fleet.most <= min(plan, route)
    assert 0.9 * per_s <= len(fleet.starts["acme"]) / 10 <= 1.03 * rps


def test_control_workers_without_the_ledger_each_allow_the_limit():
    fleet = fleet_of(4)
    for worker in fleet.workers:
        worker.plans = None
    flooded(fleet, Limits(max_concurrent=3)).run(1)
    assert 12 == fleet.most


def test_a_tiers_rate_holds_for_its_customers_together():
    fleet = fleet_of(4)
    tier = {"tier": "free", "account_queue": False, "tier_limits": Limits(rps=20)}
    for name in "abc":
        fleet.flood("free", 8, 0.02, caller=named(name, Limits(rps=10), **tier))
    fleet.run(6)
    assert pytest.approx(120, rel=0.03) == len(fleet.starts["free"])


def test_a_worker_with_one_request_is_not_starved_by_one_with_many():
    fleet = flooded(fleet_of(2), Limits(max_concurrent=2), at=[0])
    fleet.flood("other key", 1, 0.1, at=[1], caller=named("acme", Limits(max_concurrent=2)))
    fleet.run(5)
    assert fleet.longest_wait_s("other key") < 0.3


@pytest.mark.parametrize("limits", [Limits(max_concurrent=1), Limits(rps=40)], ids=["max_concurrent", "rps"])
def test_with_a_max_wait_of_zero_a_slow_round_trip_rejects_nobody(limits):
    fleet = fleet_of(3, one_way_s=0.02)
    fleet.balancer = "in turn"
    for worker in fleet.workers:
        worker.scheduler.max_wait = 0.0
    flooded(fleet, limits, 0.03, connections=1).run(3)
    assert fleet.longest_wait_s("acme") < inf


def test_a_worker_beats_although_its_first_claim_has_taken_long():
    fleet = flooded(fleet_of(2, one_way_s=0.3), Limits(max_concurrent=1), LOCKED_S, connections=1, at=[0])
    fleet.run(3)
    flooded(fleet, Limits(max_concurrent=1), LOCKED_S, connections=1, at=[1]).run(3)
    assert 1 == fleet.most


def test_without_wakeups_a_worker_finds_its_turn_by_itself():
    fleet = flooded(fleet_of(4), Limits(max_concurrent=2), connections=8)
    fleet.lost_wakeups = 1.0
    fleet.run(5)
    assert 2 == fleet.most
    assert fleet.longest_wait_s("acme") < 3.0


def test_nothing_is_left_once_all_requests_have_ended():
    fleet = fleet_of(4)
    for worker in fleet.workers:
        worker.scheduler.max_wait = 0.3
    flooded(fleet, Limits(max_concurrent=2, rps=15)).run(2)
    fleet.stop_traffic()
    fleet.run(1)
    assert [({}, {})] == [(line.held, line.places) for line in fleet.store.lines.values()]
    assert not any(worker.scheduler.places for worker in fleet.workers)


# -- faults

THREE = Limits(max_concurrent=3)


def with_all_slots_in_the_first_worker():
    fleet = flooded(fleet_of(2), THREE, LOCKED_S, connections=3, at=[0])
    fleet.run(0.6)
    fleet.flood("next", 3, LOCKED_S, at=[1], caller=named("acme", THREE))
    return fleet


@pytest.mark.parametrize("fault", ["kill", "freeze", "control"])
def test_the_slots_of_a_silent_worker_are_back_within_two_seconds(fault):
    fleet = with_all_slots_in_the_first_worker()
    if fault == "kill":
        fleet.kill(fleet.workers[0])
    elif fault == "freeze":
        fleet.freeze(fleet.workers[0], 10)
    fleet.run(2)
    assert (0 if fault == "control" else 3) == fleet.running["next"]


def test_a_worker_that_was_frozen_starts_nothing_on_a_grant_from_before():
    fleet = flooded(fleet_of(2, one_way_s=0.01), THREE, LOCKED_S, connections=3, at=[0])
    fleet.run(0.015)
    fleet.freeze(fleet.workers[0], 3)
    flooded(fleet, THREE, LOCKED_S, connections=3, at=[1]).run(5)
    assert 3 == fleet.most


def test_a_worker_that_was_frozen_counts_its_running_requests_again():
    fleet = flooded(fleet_of(2), THREE, LOCKED_S, connections=2, at=[0])
    fleet.run(0.5)
    fleet.freeze(fleet.workers[0], 3)
    fleet.run(2)
    fleet.flood("brief", 3, 0.1, at=[1], caller=named("acme", THREE))
    fleet.run(2)
    fleet.forget_results()
    fleet.run(2)
    assert 1 == fleet.most_of["brief"]


@pytest.mark.parametrize("fault", ["flush", "outage"])
def test_a_flood_that_is_under_way_keeps_to_its_limit_through_a_fault(fault):
    fleet = flooded(fleet_of(4), Limits(max_concurrent=5), 0.02)
    fleet.run(1)
    fleet.store.flush()
    fleet.is_redis_down = fault == "outage"
    fleet.run(4)
    # The workers come back one after the other.
    fleet.is_redis_down = False
    for worker in fleet.workers:
        worker.ledger.session += fault == "outage"
        fleet.run(0.2)
    fleet.run(2)
    assert 5 == fleet.most
    assert fleet.longest_wait_s("acme") < 1.0


def test_in_an_outage_a_customer_without_a_backlog_has_its_whole_limit_in_one_worker():
    fleet = flooded(fleet_of(4), Limits(max_concurrent=8), connections=4)
    fleet.run(1)
    fleet.is_redis_down = True
    flooded(fleet, Limits(max_concurrent=8), connections=4, at=[0]).run(3)
    assert fleet.longest_wait_s("acme") < 0.01


@pytest.mark.parametrize("fault", ["flush", "outage", "lost replies"])
def test_the_limit_is_exact_again_within_two_seconds_of_a_fault(fault):
    fleet = flooded(fleet_of(4), THREE, LOCKED_S, connections=1, at=[0])
    fleet.run(0.1)
    fleet.flood("brief", 12, 0.1, caller=named("acme", THREE))
    fleet.run(1)
    fleet.is_redis_down = fault == "outage"
    fleet.lost_replies = 0.3 * (fault == "lost replies")
    fleet.run(1)
    if fault == "flush":
        fleet.store.flush()
    fleet.is_redis_down = False
    fleet.lost_replies = 0.0
    for worker in fleet.workers:
        worker.ledger.session += fault == "outage"

    fleet.run(2)
    fleet.forget_results()
    fleet.run(3)
    assert 2 == fleet.most_of["brief"]
    assert fleet.served_s["brief"] > 0.9 * 2 * 3
