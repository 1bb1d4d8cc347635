"""One customer's surge is limited only if it does harm: by delay, errors or late first bytes. Time is virtual."""

from dataclasses import replace
from statistics import median

import pytest

from ezthrottle_provider import Customer
from testsupport.marks import extended_except
from testsupport.simulation.traffic import Arrivals, ClosedLoop, Service, Simulation, Summary, lognormal, uniform

pytestmark = pytest.mark.slow

BEGINS_S, ENDS_S = 30.0, 70.0
QUIET = [f"quiet {number}" for number in range(5)]


def run(service, *traffic, until_s=ENDS_S + 30, has_queue=True, **options):
    simulation = Simulation(service, traffic, queue={"resolve": Customer} if has_queue else None, **options)
    simulation.run(until_s)
    return simulation


def of_quiet(simulation, since_s):
    return [one for one in simulation.select(since_s=since_s) if one.sent.customer in QUIET]


def longest_wait_s(requests):
    return max((one.ended_s if one.began_s is None else one.began_s) - one.sent.at_s for one in requests)


@pytest.mark.parametrize("seconds", extended_except([0.5, 2.0, 5.0, 10.0], 2.0, 5.0))
@pytest.mark.parametrize("number", extended_except([40, 300, 2_000], 300))
@pytest.mark.parametrize("path", ["/chat", "/other"])
def test_a_burst_that_slows_nobody_takes_at_most_two_and_a_half_times_as_long(path, number, seconds):
    calls = uniform(0.9 * seconds, seconds)
    others = Arrivals(customers=QUIET, per_s=3, away_s=calls, path="/chat", until_s=ENDS_S)
    burst = ClosedLoop(customer="batch", number=number, most=number, away_s=calls, path=path, since_s=BEGINS_S)
    simulation = run(Service(), others, burst)
    summary = Summary.of(simulation.select(customer="batch"))
    assert number == summary.served
    assert max(one.ended_s for one in simulation.select(customer="batch")) - BEGINS_S <= 2.5 * seconds


def test_control_a_burst_that_slows_others_is_held_back():
    work = {"work_s": uniform(1.8, 2.0), "path": "/chat"}
    others = Arrivals(customers=QUIET, per_s=3, until_s=ENDS_S, **work)
    burst = ClosedLoop(customer="batch", number=300, most=300, since_s=BEGINS_S, **work)
    simulation = run(Service(capacity=12, is_fifo=True), others, burst)
    assert longest_wait_s(simulation.select(customer="batch")) > 5


@pytest.mark.parametrize("seed", extended_except(range(20), 1, 3))
def test_a_gap_between_the_answers_to_long_calls_does_not_let_a_flood_in(seed):
    work = {"work_s": uniform(4.0, 7.0), "path": "/transcribe"}
    others = Arrivals(customers=QUIET, per_s=1.25, until_s=ENDS_S, **work)
    script = ClosedLoop(customer="batch", number=50, since_s=BEGINS_S, **work)

    simulation = run(Service(capacity=24, is_fifo=True), others, script, seed=seed, until_s=BEGINS_S + 12)

    # Twelve seconds are two rounds of calls, and the others leave 17 places.
    started = [one for one in simulation.select(customer="batch") if one.began_s is not None]
    assert 0 < len(started) <= 2 * 17


@pytest.mark.parametrize("slow_from_s", [BEGINS_S - 5, BEGINS_S + 8], ids=["before", "after"])
@pytest.mark.parametrize("path", ["/items", "/other"])
def test_a_surge_is_not_blamed_for_a_slowdown_that_began_well_before_or_after_it(path, slow_from_s, caplog):
    same = {"customers": QUIET, "per_s": 10, "work_s": lognormal(0.1), "path": "/items"}
    others = [Arrivals(until_s=slow_from_s, **same), Arrivals(since_s=slow_from_s, away_s=lognormal(1.0), **same)]
    calls = ClosedLoop(customer="caller", number=40, away_s=lognormal(0.6), path=path, since_s=BEGINS_S)
    simulation = run(Service(capacity=8), *others, calls, until_s=ENDS_S)
    later = [one for one in simulation.select(since_s=BEGINS_S + 5) if one.ended_s is not None]
    assert longest_wait_s(later) < 0.5
    assert [] == caplog.messages


@pytest.mark.parametrize("seed", extended_except(range(20), 1))
@pytest.mark.parametrize("is_fifo", [True, False])
def test_nobody_is_a_culprit_when_the_service_stalls_for_everybody(is_fifo, seed, caplog):
    service = Service(capacity=16, is_fifo=is_fifo)
    customers = ["large"] * 10 + ["medium"] * 4 + QUIET
    usual = Arrivals(customers=customers, per_s=40, work_s=lognormal(0.1), until_s=ENDS_S)
    simulation = run(service, usual, changes={BEGINS_S: replace(service, speed=0.02), BEGINS_S + 6: service}, seed=seed)
    assert {} == Summary.of(simulation.requests).rejected
    assert "W049" not in caplog.text


# -- errors ------------------------------------------------------------------------------------------------------------

HALF_A_SECOND = uniform(0.4, 0.6)


@pytest.mark.parametrize("threads", extended_except([None, 200], None))
@pytest.mark.parametrize("has_queue", [True, False], ids=["with the queue", "control"])
def test_a_flood_of_a_backend_that_refuses_at_once_is_capped(has_queue, threads, caplog):
    others = Arrivals(customers=QUIET, per_s=5, work_s=HALF_A_SECOND, until_s=ENDS_S)
    flood = ClosedLoop(customer="flood", number=60, work_s=HALF_A_SECOND, rejected_s=0.2, since_s=BEGINS_S)
    backend = Service(capacity=20, refuses=True)
    simulation = run(backend, others, flood, until_s=ENDS_S + 1, has_queue=has_queue, threads=threads)
    quiet = Summary.of(of_quiet(simulation, BEGINS_S + 5))
    assert has_queue == (quiet.served >= 0.9 * quiet.total)
    assert has_queue == ("W060" in caplog.text)
    assert "W049" not in caplog.text
    assert simulation.useful_s(BEGINS_S + 5, ENDS_S) > 0.55 * 20 * (ENDS_S - BEGINS_S - 5)


@pytest.mark.parametrize(
    ("whose", "part", "since_s"),
    [
        pytest.param("own", 0.7, BEGINS_S, id="a customer's own errors"),
        pytest.param("all", 0.3, 0.0, id="a bad deploy"),
        pytest.param("all", 0.3, BEGINS_S + 10, id="a bad deploy during the surge"),
        pytest.param("all", 1.0, BEGINS_S - 1, id="an upstream that is down"),
        pytest.param("all", 1.0, BEGINS_S, id="an upstream that goes down with the surge"),
    ],
)
def test_errors_with_another_cause_limit_nobody(whose, part, since_s, caplog):
    def fails(random, at_s):
        return at_s >= since_s and random.random() < part

    others = Arrivals(customers=QUIET, per_s=5, away_s=HALF_A_SECOND, fails=fails if whose == "all" else None)
    surge = ClosedLoop(customer="caller", number=60, away_s=HALF_A_SECOND, fails=fails, since_s=BEGINS_S)
    simulation = run(Service(), others, surge, until_s=ENDS_S)
    later = [one for one in simulation.select(since_s=BEGINS_S + 5) if one.ended_s is not None]
    assert longest_wait_s(later) < 0.3
    assert {"error"} == set(Summary.of(simulation.requests).rejected)
    assert [] == caplog.messages


# -- streams -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("first_byte_s", extended_except([0.0, 0.5], 0.5))
@pytest.mark.parametrize("has_queue", [True, False], ids=["with the queue", "control"])
def test_streams_are_judged_by_their_first_byte(has_queue, first_byte_s):
    others = Arrivals(customers=QUIET, per_s=1.25, work_s=uniform(3, 7), until_s=120)
    flood = ClosedLoop(customer="flood", number=60, work_s=uniform(3, 7), since_s=BEGINS_S, until_s=120)
    model = Service(capacity=20, is_fifo=True, first_byte_s=first_byte_s)
    simulation = run(model, others, flood, until_s=160, has_queue=has_queue)
    waits_s = [simulation.placed_s[one] - one.sent.at_s for one in of_quiet(simulation, BEGINS_S + 15)]
    assert has_queue == (median(waits_s) < 0.5)
    assert simulation.useful_s(BEGINS_S + 15, 120) > 0.6 * 20 * (120 - BEGINS_S - 15)
