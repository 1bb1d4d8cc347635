"""The count and the window where no statement is timed, with the whole provider in virtual time."""

from statistics import median

import pytest

from ezthrottle_provider import Customer
from testsupport.simulation.traffic import Arrivals, ClosedLoop, SentRequest, Service, Simulation, Summary, uniform

pytestmark = pytest.mark.slow

QUIET = [f"quiet {number}" for number in range(6)]
SERVICE = Service(capacity=8)


def about(seconds):
    return uniform(0.8 * seconds, 1.2 * seconds)


def run(*traffic, until_s, service=SERVICE, **options):
    simulation = Simulation(service, traffic, queue={"resolve": Customer, **options})
    simulation.run(until_s)
    return simulation


def quiet():
    return Arrivals(customers=QUIET, per_s=8, work_s=about(0.05), path="/items")


def script(since_s):
    return ClosedLoop(customer="acme", number=60, work_s=about(0.25), path="/search", since_s=since_s, rejected_s=1.0)


def longest_wait_s(requests):
    return max(one.began_s - one.sent.at_s for one in requests)


@pytest.mark.parametrize("at_s", [0.0, 2.0, 30.0])
@pytest.mark.parametrize(("charts", "is_prompt"), [(20, True), (60, False)], ids=["a dashboard", "control: a wave"])
def test_a_burst_waits_a_tenth_of_a_second_at_most(charts, is_prompt, at_s):
    simulation = run(quiet(), [SentRequest(at_s, "anna", 0.5, path="/chart")] * charts, until_s=at_s + 30)
    assert is_prompt == (longest_wait_s(simulation.select(customer="anna")) < 0.11)


def test_slow_requests_to_a_quick_url_are_not_rejected_while_nobody_else_is_there():
    quick = [SentRequest(0.1 * number, QUIET[number % 4], 0.02) for number in range(12)]
    slow = [SentRequest(1.5, "anna", 1.0)] * 30 + [SentRequest(8.0, "anna", 6.0)] * 25
    assert 55 == Summary.of(run(quick, slow, service=Service(), until_s=25).select(customer="anna")).served


@pytest.mark.parametrize("call_s", [0.5, 20.0], ids=["calls", "long polls"])
def test_requests_that_have_done_no_harm_stay_outside_the_window_of_a_later_flood(call_s):
    calls = ClosedLoop(customer="globex", number=40, away_s=about(call_s), path="/call", since_s=15.0)
    simulation = run(quiet(), calls, script(since_s=40.0), until_s=75)
    assert 0.0 == longest_wait_s(simulation.select(customer="globex", since_s=40.0))
    assert Summary.of(simulation.select(path="/items", since_s=50.0, until_s=70.0)).median_s < 0.1


def test_the_capacity_is_reported_while_a_flood_is_held_back(caplog):
    [provider] = run(quiet(), script(since_s=20.0), until_s=50).providers
    assert 0.5 * SERVICE.capacity < provider.snapshot().pools[0].capacity < 2 * SERVICE.capacity
    assert "database" not in caplog.text


@pytest.mark.parametrize("has_window", [True, False], ids=["with the window", "control"])
def test_a_flood_of_a_route_that_takes_everybody_seconds_is_held_back(has_window):
    others = Arrivals(customers=QUIET, per_s=1.25, work_s=uniform(4, 7))
    flood = ClosedLoop(customer="acme", number=50, work_s=uniform(4, 7), since_s=20.0)
    model = Service(capacity=24, is_fifo=True)
    simulation = run(others, flood, service=model, until_s=70, fair_pools=has_window)
    judged = [one for one in simulation.select(since_s=30.0, until_s=43.0) if one.sent.customer in QUIET]
    assert has_window == (median(one.ended_s - one.sent.at_s - one.sent.work_s for one in judged) < 2.0)
