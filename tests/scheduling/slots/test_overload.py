"""With nothing set, a flood that is there from the start does little harm to a quiet customer."""

from __future__ import annotations

import pytest

from .floods import FLOODS

SEED, QUICK = 300, "60 before 8, 50 ms"


@pytest.mark.parametrize(
    "name", [name if name == QUICK else pytest.param(name, marks=pytest.mark.promise) for name in FLOODS]
)
def test_a_quiet_customer_takes_at_most_twice_as_long_as_with_the_right_number(name):
    found = FLOODS[name].measure({}, SEED)
    assert found.p95 <= 2.0
    assert found.work >= 0.85


def test_without_the_queue_it_takes_much_longer():
    assert FLOODS["200 before 8, 50 ms"].measure(None, SEED).p95 > 4.0
