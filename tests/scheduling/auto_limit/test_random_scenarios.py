"""A few random scenarios of each kind, as a guard against regressions; ``bench_auto_limit_simulated`` runs more."""

import logging

import pytest

from testsupport.simulation.random_scenarios import KINDS, NOTHING_SET, judge

# Scenarios with few requests, in different conditions.
SMALL = {"calm": (2, 7), "surge": (2,), "flood": (7,), "crowd": (3,)}


def failures(kind, seeds, queue=NOTHING_SET):
    verdicts = [judge(kind, seed, queue) for seed in seeds]
    return [f"{scenario}: {verdict.text}" for scenario, verdict in verdicts if not verdict.is_right]


@pytest.mark.parametrize("kind", SMALL)
def test_small_scenarios_meet_their_targets(kind, caplog):
    assert [] == failures(kind, SMALL[kind])
    assert [] == [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        pytest.param("flood", 132, id="slow requests, whose harm shows before they end"),
        pytest.param("flood", 29, id="a flood of a route that nobody used before"),
        pytest.param("flood", 96, id="a flood that the threads keep small"),
        pytest.param("flood", 2, id="two flooders of two places that are busy anyway"),
        pytest.param("small", 5, id="few places, a drifting speed and pauses"),
        pytest.param("surge", 247, id="quick calls beside a slow upstream"),
        pytest.param("surge", 157, id="quick calls after a slow deploy"),
        pytest.param("calm", 25, id="a cleared customer whose requests pile up with everybody's"),
        pytest.param("crowd", 300_004, id="an overload in which one of the equal customers counts as a flooder"),
        pytest.param("ramp", 15, id="a slow flood whose rate shows no excess", marks=pytest.mark.extended),
    ],
)
def test_hard_scenarios_meet_their_targets(kind, seed):
    assert [] == failures(kind, [seed])


@pytest.mark.parametrize("kind", ["flood", "crowd"])
def test_control_overload_scenarios_fail_without_the_queue(kind):
    assert failures(kind, SMALL[kind][:1], None)


def test_control_low_fixed_limit_fails_a_calm_scenario():
    assert failures("calm", [3], {"max_concurrent": 1})


@pytest.mark.parametrize("kind", KINDS)
def test_scenario_is_determined_by_its_seed(kind):
    draw, _ = KINDS[kind]
    assert str(draw(1)) == str(draw(1)) != str(draw(2))
