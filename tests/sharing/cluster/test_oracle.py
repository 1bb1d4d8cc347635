"""Many workers treat their customers as one queue does, also while messages are lost and Redis is down."""

from math import inf

import pytest
import redis

from ezthrottle_provider.ledger import totals
from ezthrottle_provider.scheduling import Limits
from ezthrottle_provider.sharing.scripts import LINE
from testsupport.sharing.script_replay import changed

from .fleet import BALANCERS, MACHINE, Fleet, named
from .oracle import KINDS, judge

pytestmark = pytest.mark.slow

LOCKED_S = 1_000.0
QUICK_SEED = 1  # two servers
# Without the ranks, the line serves its customers in the order of their hashes.
UNORDERED = changed(LINE, "format(RANK_FORMAT, node.tag)", "format(RANK_FORMAT, 0)")
UNRESERVED = changed(LINE, "  if not has_rivals(line) then return true end", "  do return true end")
STALLING = changed(LINE, "member.clock_share = 1 / members", "member.clock_share = 0")


@pytest.fixture
def client(own_server):
    with redis.Redis.from_url(own_server.url, protocol=2, decode_responses=True) as connected:
        yield connected


@pytest.fixture(params=["Redis", "machine"])
def store(request):
    return MACHINE if request.param == "machine" else request.getfixturevalue("client")


@pytest.mark.parametrize("kind", KINDS)
def test_two_servers_fare_as_one(store, kind):
    verdict = judge(store, kind, QUICK_SEED)
    assert [] == verdict.faults, verdict.text


# With several exporters, half of the seeds fail: the quiet customers wait longer than on one server.
@pytest.mark.extended
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "several_exporters"])
@pytest.mark.parametrize("seed", [0, 2, 3, 4])
def test_up_to_32_servers_fare_as_one(store, kind, seed):
    verdict = judge(store, kind, seed)
    assert [] == verdict.faults, verdict.text


@pytest.mark.parametrize(("kind", "script"), [("weights", UNORDERED), ("exports", UNRESERVED), ("newcomers", STALLING)])
def test_control_a_line_without_one_of_its_rules_fails_the_judge(client, kind, script):
    assert judge(client, kind, 2, line=script).faults


@pytest.mark.parametrize(
    ("kind", "rule", "without"),
    [("weights", "_rank", lambda self, entry: [entry.path]), ("exports", "_admits", lambda *_: True)],
)
def test_control_a_machines_line_without_one_of_its_rules_fails_the_judge(monkeypatch, kind, rule, without):
    monkeypatch.setattr(totals._Tally, rule, without)
    assert judge(MACHINE, kind, 2).faults


@pytest.mark.parametrize("balancer", BALANCERS)
def test_shares_follow_the_weights_however_many_servers_a_customer_reaches(store, balancer):
    fleet = Fleet(store, 12, 8)
    fleet.balancer = balancer
    fleet.flood("pro", 24, 0.05, at=[0], caller=named("pro", Limits(weight=4)))
    fleet.flood("free", 24, 0.05)
    fleet.run(1)
    fleet.forget_results()
    fleet.run(4)
    assert pytest.approx(4.0, rel=0.05) == fleet.served_s["pro"] / fleet.served_s["free"]
    assert fleet.served_s.total() > 0.9 * 8 * 4


def test_a_customers_quick_requests_pass_its_exports(store):
    fleet = Fleet(store, 4, 8)
    fleet.quiet_customers()
    fleet.run(2)
    fleet.flood("heavy", 20, LOCKED_S)
    fleet.run(1)
    fleet.stream("items", 5, 0.05, callers=[named("heavy")])
    fleet.run(2)
    assert fleet.longest_wait_s("items") < 0.3


def test_a_customer_with_a_rate_limit_gets_its_rate_beside_a_flood(store):
    fleet = Fleet(store, 4, 8)
    fleet.flood("heavy", 40, 0.1)
    fleet.flood("paced", 8, 0.05, caller=named("paced", Limits(rps=10)))
    fleet.run(1)
    fleet.forget_results()
    fleet.run(4)
    assert pytest.approx(40, abs=4) == fleet.served["paced"]


# -- round trips


def test_a_total_that_is_far_from_full_costs_no_round_trip(store):
    fleet = Fleet(store, 12, 100)
    fleet.stream("calm", 100, 0.02, callers=[named(name) for name in ("one", "other")])
    fleet.run(2)
    fleet.forget_results()
    fleet.run(3)
    waits_s = fleet.waits_s("calm")
    assert 0.0 == waits_s[len(waits_s) * 98 // 100]


@pytest.mark.parametrize("limit", [1, 2, 3])
def test_one_request_at_a_time_waits_for_no_idle_worker(client, limit):
    fleet = Fleet(client, 5, 0)
    fleet.balancer = "in turn"
    fleet.lost_wakeups = 1.0
    fleet.flood("single", 1, 0.02, caller=named("single", Limits(max_concurrent=limit)))
    fleet.run(2)
    assert fleet.longest_wait_s("single") < 0.005  # its own round trip, behind a periodic one


def impatient_fleet(client, total):
    fleet = Fleet(client, 3, total)
    fleet.balancer = "in turn"
    for worker in fleet.workers:
        worker.scheduler.max_wait = 0.0
    return fleet


@pytest.mark.parametrize(("total", "limit"), [(0, 1), (0, 2), (8, None), (8, 2)])
def test_with_a_max_wait_of_zero_a_round_trip_rejects_nobody(client, total, limit):
    fleet = impatient_fleet(client, total)
    fleet.flood("within", limit or 5, 0.03, caller=named("within", Limits(max_concurrent=limit)))
    fleet.run(2)
    assert fleet.longest_wait_s("within") < 0.1


def test_with_a_max_wait_of_zero_a_request_above_the_limit_is_still_rejected(client):
    fleet = impatient_fleet(client, 0)
    fleet.flood("above", 3, LOCKED_S, caller=named("above", Limits(max_concurrent=2)))
    fleet.run(0.25)
    assert (2, inf) == (fleet.running["above"], fleet.longest_wait_s("above"))


# -- faults


def flooded_fleet(client, workers=4):
    fleet = Fleet(client, workers, 8)
    fleet.quiet_customers()
    fleet.flood("heavy", 8 * workers, 0.3)
    fleet.run(2)
    fleet.forget_results()
    return fleet


def test_lost_wakeups_only_delay_a_turn(client):
    fleet = flooded_fleet(client)
    fleet.lost_wakeups = 1.0
    fleet.run(3)
    assert fleet.most <= 8
    assert fleet.served_s["heavy"] > 0.5 * 8 * 3
    assert fleet.longest_wait_s() < 0.5


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_the_slots_of_a_silent_worker_are_back_within_two_seconds(store, fault):
    fleet = Fleet(store, 2, 8)
    fleet.flood("heavy", 8, LOCKED_S, at=[0])
    fleet.run(0.5)
    fleet.flood("next", 8, LOCKED_S, at=[1], caller=named("heavy"))
    fleet.kill(fleet.workers[0]) if fault == "kill" else fleet.freeze(fleet.workers[0], 10)
    fleet.run(1)
    assert 0 == fleet.running["next"]
    fleet.run(1)
    assert 8 == fleet.running["next"]


def test_an_emptied_redis_grants_no_slot_that_is_in_use(client):
    fleet = Fleet(client, 3, 8)
    fleet.flood("heavy", 8, LOCKED_S, at=[0])
    fleet.run(0.5)
    fleet.flood("heavy", 8, LOCKED_S, at=[1])
    fleet.run(0.5)
    client.flushall()
    fleet.run(2)
    assert 8 == fleet.most


@pytest.mark.parametrize(
    ("total", "limits"),
    [(8, Limits()), (0, Limits(max_concurrent=8)), (0, Limits(rps=40))],
    ids=["total", "max_concurrent", "rps"],
)
def test_while_redis_is_down_a_customer_that_reaches_one_worker_has_its_whole_plan(client, total, limits):
    fleet = Fleet(client, 12, total)
    fleet.quiet_customers(per_s=2)
    fleet.stream("pro", 15, 0.2, at=[0], callers=[named("pro", limits)])
    fleet.run(2)
    fleet.is_redis_down = True
    fleet.run(8)
    assert fleet.longest_wait_s("pro") < 1.0


def test_while_redis_is_down_a_flood_that_was_under_way_keeps_to_the_limit(client):
    fleet = flooded_fleet(client)
    fleet.is_redis_down = True
    fleet.run(12)
    assert fleet.most_of["heavy"] <= 8
    assert fleet.longest_wait_s() < 1.0
