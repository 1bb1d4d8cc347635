"""A large customer on a database with room for it. Three of ten requests miss a cache, and take 30 times as long."""

from dataclasses import replace

import pytest

from testsupport.simulation.random_scenarios import NOTHING_SET, draw_large
from testsupport.simulation.traffic import Summary

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(300_021, id="the customer is there when the worker starts"),
        pytest.param(300_020, id="two workers", marks=pytest.mark.extended),
        pytest.param(300_036, id="the customer comes after 30 s", marks=pytest.mark.extended),
        pytest.param(300_008, id="misses of 6 s", marks=pytest.mark.extended),
    ],
)
def test_a_baseline_of_cache_hits_does_not_hold_a_large_customer_back_for_good(seed):
    scenario = replace(draw_large(seed), has_statements=True)

    ours = Summary.of(scenario.run(NOTHING_SET).select(customer="large", since_s=scenario.seconds / 2))
    bare = Summary.of(scenario.run(None).select(customer="large", since_s=scenario.seconds / 2))

    assert {} == ours.rejected
    assert ours.served >= 0.95 * bare.served
