"""With nothing set, a flood harms nobody else, and a crowd gets what the service can do."""

from __future__ import annotations

from statistics import fmean

import pytest

from . import known
from .crowds import CROWDS
from .floods import FLOODS

FIRST, ALL = 300, range(300, 305)


@pytest.mark.parametrize("name", known.rows(FLOODS, known.FLOODS, quick=["60 before 8, 50 ms"]))
def test_a_quiet_customer_hardly_notices_a_flood(name: str) -> None:
    found = FLOODS[name].measure({}, FIRST)
    assert found.holds, found


def test_without_the_queue_it_does() -> None:
    found = FLOODS["200 before 8, 50 ms"].measure(None, FIRST)
    assert found.settled > 4.0 < found.first


@pytest.mark.parametrize("name", known.rows(CROWDS, known.CROWDS))
def test_answers_come_in_time_where_more_is_asked_than_can_be_done(name: str) -> None:
    useful = CROWDS[name].useful({}, ALL)
    assert fmean(useful) >= 0.9, useful
    assert min(useful) >= 0.75, useful


def test_without_the_queue_they_come_too_late() -> None:
    crowd = CROWDS["3 times 8, 200 ms, chokes, 1 process"]
    assert [0.0] == pytest.approx(crowd.useful(None, [FIRST]), abs=0.1)
    assert crowd.useful({}, [FIRST])[0] >= 0.9
