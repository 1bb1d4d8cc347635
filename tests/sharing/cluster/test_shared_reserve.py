"""``max_concurrent_total`` keeps its reserve over all workers: whatever one customer holds, the others get a slot."""

import pytest
import redis

from ezthrottle_provider.scheduling import Caller, Limits

from .fleet import LIMITS, Fleet, unnamed

pytestmark = pytest.mark.slow

LOCKED_S = 1_000.0
SOON_S = 0.3
TOTAL = 12
WITH_CONTROL = pytest.mark.parametrize("keeps_reserve", [True, False], ids=["reserve", "control"])


@pytest.fixture
def client(own_server):
    with redis.Redis.from_url(own_server.url, protocol=2, decode_responses=True) as connected:
        yield connected


def calm_fleet(client, workers=4, total=TOTAL, *, keeps_reserve=True, **quiet):
    fleet = Fleet(client, workers, total, keeps_reserve=keeps_reserve)
    fleet.quiet_customers(**quiet)
    fleet.run(1)
    fleet.forget_results()
    return fleet


def others_are_served_soon(fleet, seconds=2):
    fleet.run(seconds)
    return fleet.longest_wait_s() < SOON_S


@WITH_CONTROL
@pytest.mark.parametrize(
    ("workers", "total", "at"),
    [(1, 6, None), (4, 4, None), (4, 12, None), (4, 12, [0]), (4, 12, [0, 0, 0, 1]), (16, 8, None), (40, 8, None)],
    ids=["one worker", "small", "even", "one of four", "uneven", "more workers than slots", "large cluster"],
)
def test_a_wave_of_requests_that_never_return_leaves_the_reserve(client, workers, total, at, keeps_reserve):
    fleet = Fleet(client, workers, total, keeps_reserve=keeps_reserve)
    fleet.quiet_customers()
    fleet.run(1)
    fleet.flood("heavy", 80, LOCKED_S, at=at)
    assert keeps_reserve == others_are_served_soon(fleet)
    assert total >= fleet.most
    assert fleet.most_of["heavy"] >= total // 2


@WITH_CONTROL
def test_usual_requests_that_meet_a_lock_leave_the_reserve(client, keeps_reserve):
    fleet = calm_fleet(client, keeps_reserve=keeps_reserve)
    fleet.stream("heavy", 10, lambda now: 0.05 if now < 2 else LOCKED_S)
    assert keeps_reserve == others_are_served_soon(fleet, 4)


@WITH_CONTROL
def test_a_flood_of_quick_requests_that_meets_a_lock_leaves_the_reserve(client, keeps_reserve):
    fleet = calm_fleet(client, keeps_reserve=keeps_reserve)
    fleet.flood("heavy", 60, lambda now: 0.05 if now < 2 else LOCKED_S)
    assert keeps_reserve == others_are_served_soon(fleet, 3)


@WITH_CONTROL
def test_a_worker_that_has_seen_only_the_flooder_leaves_the_reserve(client, keeps_reserve):
    fleet = calm_fleet(client, keeps_reserve=keeps_reserve, per_s=2, at=[1])
    fleet.flood("heavy", 40, LOCKED_S, at=[0])
    assert keeps_reserve == others_are_served_soon(fleet, 6)


def test_customers_that_each_have_a_worker_of_their_own_are_not_alone(client):
    fleet = Fleet(client, 2, TOTAL)
    fleet.flood("other", 1, 0.05, at=[1])
    fleet.run(0.5)
    fleet.flood("heavy", 40, LOCKED_S, at=[0])
    fleet.run(1)
    assert fleet.running["heavy"] <= 9


@WITH_CONTROL
@pytest.mark.parametrize("are_apart", [False, True], ids=["together", "apart"])
@pytest.mark.parametrize("seconds", [LOCKED_S, 1.5], ids=["locked", "exports"])
def test_several_flooders_together_leave_room(client, seconds, are_apart, keeps_reserve):
    fleet = calm_fleet(client, keeps_reserve=keeps_reserve)
    for number in range(4):
        fleet.flood(f"heavy-{number}", 20, seconds, at=[number] if are_apart else None)
    assert keeps_reserve == others_are_served_soon(fleet, 3)


@WITH_CONTROL
def test_one_credential_does_not_shut_out_the_others_of_its_address(client, keeps_reserve):
    fleet = calm_fleet(client, keeps_reserve=keeps_reserve, caller=unnamed)
    fleet.flood("heavy", 40, LOCKED_S, caller=unnamed("heavy"))
    assert keeps_reserve == others_are_served_soon(fleet)


def test_a_flooder_gets_no_pass_in_the_workers_that_cannot_name_it_yet(client):
    fleet = calm_fleet(client)
    fleet.flood("heavy", 40, LOCKED_S, at=[0])
    fleet.run(0.5)
    held = fleet.running["heavy"]
    fleet.flood("heavy", 6, LOCKED_S, at=[1, 2, 3], caller=unnamed("heavy"))
    assert others_are_served_soon(fleet)
    assert fleet.running["heavy"] <= max(held, 9)


@WITH_CONTROL
def test_invented_keys_and_addresses_count_as_one_customer(client, keeps_reserve):
    fleet = calm_fleet(client, keeps_reserve=keeps_reserve)
    for number in range(200):
        fleet.flood("scraper", 1, LOCKED_S, at=[number % 4], caller=unnamed(number, f"192.0.2.{number}"))
    assert keeps_reserve == others_are_served_soon(fleet)


def test_a_light_customer_runs_several_requests_in_the_reserve(client):
    fleet = calm_fleet(client, total=40, per_s=1)
    fleet.flood("heavy", 80, LOCKED_S)
    fleet.run(0.5)
    fleet.flood("page", 4, 0.05, at=[0])
    fleet.run(1)
    assert 4 == fleet.most_of["page"]


def test_a_customer_that_waits_for_its_own_rate_limit_takes_no_pass(client):
    fleet = calm_fleet(client)
    fleet.flood("heavy", 40, LOCKED_S)
    for number in range(8):
        caller = Caller(f"id:capped-{number}", f"capped-{number}", True, Limits(rps=0.01))
        fleet.flood("capped", 2, 0.01, at=[number % 4], caller=lambda worker, caller=caller: caller)
    assert others_are_served_soon(fleet)


# -- who gets everything


@pytest.mark.parametrize(("workers", "total"), [(1, 6), (4, 12), (16, 8)])
def test_a_lone_customer_gets_the_whole_limit_at_once(client, workers, total):
    fleet = Fleet(client, workers, total)
    fleet.flood("heavy", 40, LOCKED_S)
    fleet.run(0.1)
    assert total == fleet.running["heavy"]


def test_a_lone_customer_that_only_some_workers_have_named_gets_the_whole_limit(client):
    fleet = Fleet(client, 2, TOTAL)
    fleet.flood("heavy", 20, LOCKED_S, at=[0])
    fleet.flood("heavy", 20, LOCKED_S, at=[1], caller=unnamed("heavy"))
    fleet.run(0.5)
    assert TOTAL == fleet.running["heavy"]


def test_the_reserve_ends_a_minute_after_the_last_other_customer(client):
    fleet = Fleet(client, 2, TOTAL)
    fleet.stream("other", 1e-9, 0.05, at=[1])
    fleet.run(0.2)
    fleet.flood("heavy", 40, 5.0, at=[0])
    fleet.run(55)
    assert fleet.most_of["heavy"] <= 10
    fleet.run(10)
    assert TOTAL == fleet.running["heavy"]


def test_many_light_customers_get_the_whole_limit(client):
    fleet = Fleet(client, 4, TOTAL)
    for number in range(24):
        fleet.flood(f"light-{number}", 1, 0.2, at=[number % 4])
    fleet.run(3)
    assert TOTAL == fleet.most
    assert fleet.served_s.total() > 0.9 * TOTAL * 3


def heavy_fleet(client, seconds, *, workers=4, customers=3):
    fleet = Fleet(client, workers, 8)
    for number in range(customers):
        fleet.flood(f"heavy-{number}", 3 * workers, seconds)
    return fleet


@pytest.mark.parametrize("workers", [1, 4, 16])
def test_heavy_customers_with_quick_requests_get_the_whole_limit_among_themselves(client, workers):
    fleet = heavy_fleet(client, 0.1, workers=workers)
    fleet.run(1.5)
    fleet.forget_results()
    fleet.run(1)
    assert 8 == fleet.most
    assert fleet.served_s.total() > 0.9 * 8


def test_heavy_customers_leave_room_until_their_requests_have_been_quick(client):
    fleet = heavy_fleet(client, LOCKED_S)
    fleet.run(1)
    fleet.quiet_customers()
    assert others_are_served_soon(fleet, 1)


def test_heavy_customers_with_quick_requests_leave_what_the_others_need(client):
    fleet = heavy_fleet(client, lambda now: 0.1 if now < 5 else LOCKED_S, customers=2)
    fleet.quiet_customers()
    fleet.run(5.5)
    fleet.forget_results()
    assert others_are_served_soon(fleet, 1)


@pytest.mark.parametrize("meets_lock", [False, True])
def test_a_newcomer_is_served_soon_beside_heavy_customers_that_have_the_whole_limit(client, meets_lock):
    fleet = Fleet(client, 4, 8)
    fleet.flood("heavy", 12, lambda now: LOCKED_S if meets_lock and now > 1 else 0.1)
    fleet.flood("other", 12, 0.1)
    fleet.run(1.5)
    fleet.quiet_customers()
    assert others_are_served_soon(fleet, 1)


def test_a_heavy_customer_beside_others_gets_all_but_the_reserve(client):
    fleet = calm_fleet(client, total=40)
    fleet.flood("heavy", 80, 0.2)
    fleet.run(2)
    assert fleet.served_s["heavy"] > 0.9 * 30 * 1.9


def test_the_end_of_a_long_request_does_not_widen_the_reserve(client):
    fleet = Fleet(client, 1, 20)
    fleet.stream("stream", 1e-9, 100.0)
    fleet.run(1)
    while fleet.running["stream"]:
        fleet.run(1)
    fleet.flood("heavy", 40, LOCKED_S)
    fleet.run(1)
    assert fleet.running["heavy"] >= 16


# -- faults and deploys


@pytest.mark.parametrize(
    ("is_down_first", "keeps_reserve"),
    [(True, True), (False, True), (True, False)],
    ids=["before the wave", "after it", "control"],
)
@pytest.mark.parametrize(("workers", "at"), [(2, None), (4, None), (4, [0]), (16, None)])
def test_while_redis_is_down_each_worker_keeps_room(client, workers, at, is_down_first, keeps_reserve):
    fleet = calm_fleet(client, workers, keeps_reserve=keeps_reserve)
    fleet.is_redis_down = is_down_first
    fleet.run(1)
    fleet.flood("heavy", 16 * workers, LOCKED_S, at=at)
    fleet.run(0.7)
    fleet.is_redis_down = True
    fleet.run(1)
    fleet.forget_results()
    assert keeps_reserve == others_are_served_soon(fleet, 8)


def test_the_reserve_outlives_an_outage_in_which_redis_loses_its_data(client):
    fleet = calm_fleet(client)
    fleet.flood("heavy", 40, LOCKED_S)
    fleet.run(1)
    fleet.is_redis_down = True
    fleet.run(1)
    client.flushall()
    fleet.is_redis_down = False
    fleet.run(2)
    fleet.forget_results()
    assert others_are_served_soon(fleet)
    assert TOTAL >= fleet.most


def test_what_a_dead_worker_held_is_counted_no_longer(client):
    fleet = calm_fleet(client, at=[1, 2])
    fleet.flood("heavy", 40, LOCKED_S, at=[0])
    fleet.run(1)
    fleet.kill(fleet.workers[0])
    fleet.flood("heavy", 40, LOCKED_S, at=[3])
    assert others_are_served_soon(fleet, 3)
    assert fleet.running["heavy"] >= 6


def test_a_reserve_that_grows_and_shrinks_leases_no_slot_twice(client):
    fleet = calm_fleet(client, per_s=5)
    fleet.flood("heavy", 40, LOCKED_S, at=[0])
    fleet.run(0.5)
    fleet.flood("heavy", 40, LOCKED_S, at=[1])
    fleet.flood("busy", 2, lambda now: 0.1 if now < 8 else 0.001, at=[2])
    fleet.run(7)
    fleet.kill(fleet.workers[2])
    fleet.run(20)
    assert fleet.running["heavy"] <= TOTAL - 2


# -- the cost


def test_light_traffic_needs_hardly_more_syncs_than_without_a_reserve(client):
    def syncs(keeps_reserve):
        fleet = calm_fleet(client, total=20, keeps_reserve=keeps_reserve, per_s=40)
        fleet.run(3)
        return fleet.syncs

    assert syncs(True) < 1.3 * syncs(False)


def test_a_message_does_not_grow_with_the_number_of_customers(client):
    def entries(customers):
        worker = Fleet(client, 1, 1_000).workers[0]
        worker.state.shares.enter_fallback(0.0, 2)
        for number in range(customers):
            worker.scheduler.submit(0.0, Caller(f"id:{number}", f"key-{number}", True, LIMITS))
        worker.state.shares.leave_fallback()
        [report] = worker.state.build_request(0.0).line.reports
        return len(report.entries)

    assert entries(600) == entries(3_000)
