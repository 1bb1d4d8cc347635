"""Servers with one worker each, which count together through Redis. The scripts are real, and time is virtual."""

from dataclasses import replace
from math import inf

import pytest

from ezthrottle_provider.scheduling.protection.floods.fleet import Fleet as FleetStore
from testsupport.fleet_judge import compare
from testsupport.fleets import Action, Fleet, Flood, Query, run_fleet
from testsupport.judge import lost_and_won

pytestmark = pytest.mark.slow

CALM = Fleet(workers=8, servers=8, has_redis=True, cores=6, calm_s=10.0, length_s=10.0)
SCRIPT = replace(CALM, clients=120, query_s=0.25)
EXPORTS = replace(CALM, clients=40, query_s=3.0, path="/export")
OUTAGES = {
    "a script": replace(SCRIPT, length_s=20.0),
    "exports": EXPORTS,
    "a lock behind PgBouncer": replace(CALM, cores=inf, bouncer=20, is_locked=True, usual_per_s=6.0),
    "a script without statements": replace(SCRIPT, has_statements=False, pool_size=0, length_s=20.0),
    "exports on threads": replace(EXPORTS, workers=6, servers=6, threads=10, pool_size=0),
    "exports on servers with two workers": replace(EXPORTS, servers=4),
    "exports, with Redis 5 ms away": replace(EXPORTS, redis_s=0.005),
    "exports, with clocks that differ by 10 s": replace(EXPORTS, skew_s=10.0),
    "a lock, with clocks that differ by 10 s": replace(CALM, cores=inf, bouncer=20, is_locked=True, skew_s=10.0),
}


def waits_s(outcome, path):
    return [wait_s for at, its_path, wait_s in outcome.waits_s if at >= 0.0 and its_path == path]


# -- floods


@pytest.mark.parametrize("name", OUTAGES)
def test_an_outage_is_contained_from_its_first_second(name):
    outcome = run_fleet(OUTAGES[name])
    assert outcome.is_contained()
    assert outcome.work >= 0.6 or OUTAGES[name].is_locked


@pytest.mark.parametrize("name", ["exports", "a lock behind PgBouncer"])
def test_control_without_redis(name):
    assert not run_fleet(replace(OUTAGES[name], has_redis=False)).is_contained()


def test_control_a_wave_that_starts_on_an_old_count(monkeypatch):
    monkeypatch.setattr(FleetStore, "awaits_count", lambda *_: False)
    assert not run_fleet(replace(EXPORTS, ramp_s=0.0)).is_contained()


def test_a_wave_that_reaches_all_servers_at_the_same_moment_is_contained():
    assert run_fleet(replace(EXPORTS, ramp_s=0.0)).is_contained()


def test_the_window_can_be_smaller_than_the_number_of_servers():
    outcome = run_fleet(replace(EXPORTS, workers=12, servers=12, cores=3, query_s=1.0, quiet_per_s=15.0))
    assert outcome.is_contained(start=5.0)


def test_flooders_share_the_window_by_weight():
    floods = (Flood("acme", 60, "/search", 0.25), Flood("globex", 60, "/search", 0.25))
    served = run_fleet(replace(CALM, cores=8, floods=floods, weights={"acme": 3}, length_s=20.0)).served_by_flooder
    assert pytest.approx(3.0, rel=0.25) == served["acme"] / served["globex"]


def test_a_request_takes_only_its_part_of_the_window():
    """These requests spend half of their time at the database."""
    outcome = run_fleet(replace(SCRIPT, then_s=0.25, path="/chat"))
    assert outcome.is_contained(start=3.0)
    assert outcome.work >= 0.7


def test_a_flooders_people_can_log_in():
    login = Action(6.0, "login", "acme", (Query("/login", 0.02),), 1)
    assert run_fleet(replace(EXPORTS, actions=(login,))).action_s[0] < 0.4


@pytest.mark.parametrize("flood", [SCRIPT, EXPORTS], ids=["script", "exports"])
def test_no_quiet_request_fails_while_redis_is_gone_and_the_flood_is_contained_afterwards(flood):
    outcome = run_fleet(replace(flood, redis_outage_s=(5.0, 10.0), length_s=18.0))
    assert 0 == outcome.quiet_failed
    assert outcome.quiet_p95_s(5.0, 10.0) <= 0.5
    assert outcome.is_contained(start=13.0)


# -- ordinary traffic


@pytest.mark.parametrize("per_s", [20.0, 120.0])
def test_few_quick_requests_wait_for_redis(per_s):
    found = waits_s(run_fleet(replace(CALM, cores=inf, quiet_per_s=per_s, redis_s=0.002)), "/items")
    assert sum(wait_s > 0.002 for wait_s in found) <= 0.05 * len(found)


@pytest.mark.parametrize(("redis_s", "most_s"), [(0.0005, 0.11), (0.005, 0.13), (0.15, 0.11)])
def test_a_dashboard_waits_about_a_tenth_of_a_second_however_far_redis_is(redis_s, most_s):
    dashboard = Action(1.0, "dashboard", "quiet-1", (Query("/chart", 0.4),) * 14, 14)
    found = waits_s(run_fleet(replace(CALM, cores=inf, actions=(dashboard,), redis_s=redis_s, length_s=2.0)), "/chart")
    assert 14 == len(found)
    assert 0.09 < max(found) < most_s


def test_a_request_that_waits_for_its_count_is_not_rejected():
    dashboard = Action(1.0, "dashboard", "quiet-1", (Query("/chart", 0.4),) * 14, 14)
    assert 0 == run_fleet(replace(CALM, cores=inf, actions=(dashboard,), length_s=2.0), max_wait=0).quiet_failed


def test_two_connections_that_move_from_server_to_server_are_no_burst():
    fleet = replace(CALM, cores=inf, clients=2, query_s=0.13, path="/pages", usual_per_s=0.0, length_s=4.0)
    assert max(waits_s(run_fleet(fleet), "/pages")) < 0.01


@pytest.mark.parametrize("heavy", [{"query_s": 0.1}, {"query_s": 1.0, "path": "/export"}], ids=str)
def test_a_heavy_customer_on_a_large_database_loses_little(heavy):
    fleet = replace(CALM, workers=4, servers=4, cores=inf, clients=28, length_s=20.0, **heavy)
    ours = run_fleet(fleet)
    assert 0 == ours.heavy_failed + ours.quiet_failed
    assert ours.served(fleet.length_s) >= 0.85 * run_fleet(fleet, has_middleware=False).served(fleet.length_s)


def test_an_idle_fleet_sends_only_its_heartbeats():
    assert {"charge"} == set(run_fleet(replace(CALM, quiet_per_s=0.0, usual_per_s=0.0)).redis_calls)


def test_a_dry_run_counts_a_flood_but_does_not_join_the_line():
    assert {"charge", "bursts", "census"} == set(run_fleet(replace(EXPORTS, length_s=3.0), enforce=False).redis_calls)


def test_the_workers_of_a_single_server_count_without_redis():
    assert {"charge"} == set(run_fleet(replace(EXPORTS, workers=4, servers=1, length_s=3.0)).redis_calls)


# -- the judge


@pytest.mark.extended
@pytest.mark.parametrize("servers", [4, 12])
@pytest.mark.parametrize("row", ["day/routes", "day/script", "fleet/cores-exports", "fleet/ample"])
def test_random_traffic_fares_as_on_one_server(row, servers):
    lost, won = lost_and_won(*compare(row, servers, range(4)))
    assert len(lost) - len(won) <= 1
