"""With nothing set, a flood that is there from the start does little harm to a quiet customer."""

import pytest

from testsupport.marks import extended_except

from .floods import FLOODS

SEED = 300
# Each number of connections, capacity and time; ``python -m tests.scheduling.auto_limit.floods`` runs all combinations.
SAMPLE = (
    "24 before 3, 50 ms",
    "60 before 8, 50 ms",
    "60 before 3, 10 ms",
    "8 before 3, 200 ms",
    "200 before 8, 200 ms",
    "200 before 32, 200 ms",
)


@pytest.mark.parametrize("name", extended_except(SAMPLE, SAMPLE[0]))
def test_quiet_customer_p95_is_at_most_twice_that_under_the_ideal_limit(name):
    found = FLOODS[name].measure({}, SEED)
    assert found.p95 <= 2.0
    assert found.work >= 0.85


def test_control_flood_delays_the_quiet_customer_without_the_queue():
    assert FLOODS[SAMPLE[0]].measure(None, SEED).p95 > 4.0
