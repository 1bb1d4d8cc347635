"""Which quick requests show that a place was free, in ten seconds of ten requests a second."""

import pytest

from ezthrottle_provider.scheduling.long_requests.jams import Jams
from ezthrottle_provider.scheduling.long_requests.occupants import Span
from ezthrottle_provider.scheduling.long_requests.usual_traffic import Lengths

pytestmark = pytest.mark.unit

NOW = 10.0
LENGTHS = Lengths([Span("anna", "", "/", 0.0, 0.05, is_running=False)])
QUICK = Span("anna", "", "/", 7.05, 0.05, is_running=False)


def has_passed(is_stuck, customer_of=str, occupants=()):
    """The requests from number 50 on run until now if ``is_stuck`` says so."""
    spans = []
    for number in range(100):
        is_running = number >= 50 and is_stuck(number)
        seconds = NOW - number / 10 if is_running else 0.05
        spans.append(Span(customer_of(number), "", "/", number / 10, seconds, is_running))
    jams = Jams()
    jams.update(NOW, spans, occupants, LENGTHS)
    return jams.has_passed(QUICK)


def test_a_request_that_passes_many_customers_has_needed_no_place():
    assert has_passed(lambda number: number % 2)


def test_one_customers_stuck_requests_are_no_jam():
    assert not has_passed(lambda number: number % 2, customer_of=lambda number: "noisy" if number % 2 else "anna")


def test_known_occupants_are_no_jam():
    assert not has_passed(lambda number: number % 2, occupants={(str(number), "/") for number in range(100)})


def test_a_few_long_requests_among_many_are_no_jam():
    assert not has_passed(lambda number: number % 10 == 1)


def test_if_nothing_passes_any_more_the_earlier_requests_have_had_a_place():
    assert not has_passed(lambda number: number % 2 or number > 80)
