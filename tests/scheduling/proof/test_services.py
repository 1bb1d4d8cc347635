"""Whole services in virtual time: without a bottleneck nobody is rejected, and a flood stays contained."""

from dataclasses import replace

import pytest

from testsupport.fleets import Fleet, run_fleet
from testsupport.judge import judge
from testsupport.simulation.traffic import Arrivals, ClosedLoop, SentRequest, Service, Simulation, Summary, lognormal

pytestmark = pytest.mark.slow

NOTHING_SET = {"trust_keys": True}
QUIET = [f"quiet {number}" for number in range(8)]


@pytest.mark.parametrize("row", ["hidden/ample", "timed/ample", "hidden/ample-limit", "timed/ample-limit"])
@pytest.mark.parametrize("seed", [8, *(pytest.param(seed, marks=pytest.mark.extended) for seed in (1, 3, 5, 6, 11))])
def test_without_a_bottleneck_nobody_fails_waits_or_is_named(row, seed):
    judgement = judge(row, seed)
    assert judgement.is_right, judgement.figures["text"]


def test_control_a_limit_that_is_too_low_fails_the_judge():
    assert not judge("hidden/ample", 8, max_concurrent=20).is_right


def test_large_pages_on_a_new_worker_are_not_held_back_for_nobody():
    small = [SentRequest(0.07 * number, QUIET[number % 3], 0.01) for number in range(9)]
    large = [SentRequest(0.7, QUIET[0], 1.0)] * 28 + [SentRequest(4.0, QUIET[0], 7.0)] * 24
    simulation = Simulation(Service(), [small, large], queue=NOTHING_SET)
    simulation.run(25.0)
    assert 61 == Summary.of(simulation.requests).served


@pytest.mark.parametrize("processes", [1, 4])
def test_statements_of_half_a_minute_on_a_quick_route_are_not_rejected_as_a_lock(processes):
    quick = Arrivals(customers=QUIET, per_s=20.0, work_s=lognormal(0.05), until_s=120.0)
    slow = Arrivals(customers=["acme"], per_s=3.0, work_s=lognormal(30.0, 0.05), since_s=20.0, until_s=60.0)
    simulation = Simulation(Service(), [quick, slow], queue=NOTHING_SET, processes=processes, has_statements=True)
    simulation.run(180.0)
    assert ({}, []) == (Summary.of(simulation.requests).rejected, simulation.accusations)


@pytest.mark.parametrize("has_statements", [True, False])
@pytest.mark.parametrize("since_s", [0.0, 1.0, 5.0])
def test_a_script_that_begins_with_the_worker_is_contained_within_a_minute(since_s, has_statements):
    work_s = lognormal(0.1, 0.3)
    script = ClosedLoop(customer="acme", number=100, work_s=work_s, since_s=since_s, rejected_s=1.0)
    traffic = [Arrivals(customers=QUIET, per_s=10.0, work_s=work_s, path="/items"), script]
    simulation = Simulation(Service(capacity=4), traffic, queue=NOTHING_SET, has_statements=has_statements)
    simulation.run(80.0)
    assert Summary.of(simulation.select(path="/items", since_s=60.0, until_s=75.0)).median_s < 0.25


SCRIPT = Fleet(workers=2, cores=4, clients=120, query_s=0.25, quiet_per_s=10.0, pool_size=0)
# Each of these exports would wait for longer than the longest wait.
EXPORTS = replace(SCRIPT, cores=6, clients=200, query_s=3.0, path="/export")


@pytest.mark.parametrize("has_statements", [True, False])
@pytest.mark.parametrize(
    "fleet",
    [
        pytest.param(SCRIPT, id="script", marks=pytest.mark.extended),
        pytest.param(EXPORTS, id="exports"),
    ],
)
def test_a_flood_of_five_minutes_stays_contained_throughout(fleet, has_statements):
    outcome = run_fleet(replace(fleet, length_s=300.0, has_statements=has_statements))
    assert 0 == outcome.quiet_failed
    assert max(outcome.quiet_p95_s(start_s, start_s + 30) for start_s in range(0, 300, 30)) <= 0.25
