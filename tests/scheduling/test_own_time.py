"""Own times, in a simulated service whose work for each request is known."""

from statistics import fmean

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.scheduling.long_requests.occupants import Span
from ezthrottle_provider.scheduling.long_requests.own_time import OwnTimes
from testsupport.simulation.traffic import SentRequest, Service, Simulation

pytestmark = pytest.mark.unit


def served(places, sent):
    """Return the span of each request, and its work."""
    simulation = Simulation(Service(capacity=places, is_fifo=True), [sorted(sent)], queue=None)
    simulation.run(10_000)
    return [
        (Span(one.sent.customer, "", "/", one.sent.at_s, one.ended_s - one.sent.at_s, False), one.sent.work_s)
        for one in simulation.requests
    ]


@given(st.integers(1, 5), st.lists(st.tuples(st.floats(0, 10), st.floats(0.01, 5)), max_size=30))
def test_own_time_is_never_more_than_the_work(places, requests):
    spans = served(places, [SentRequest(at_s, "anna", work_s) for at_s, work_s in requests])
    own_times = OwnTimes([span for span, _ in spans])
    assert all(own_times.own_s(span) <= work_s + 1e-6 for span, work_s in spans)


def test_own_time_tells_culprit_from_victim_where_latency_does_not():
    victims = [SentRequest(number / 10, "quiet", 0.05) for number in range(300)]
    culprits = [SentRequest(number / 8 + 0.01, "noisy", 1 + number % 5 / 10) for number in range(240)]
    spans = [span for span, _ in served(4, victims + culprits) if 20 < span.began_at < 28]
    quiet, noisy = ([span for span in spans if span.customer == name] for name in ("quiet", "noisy"))
    own_times = OwnTimes(quiet)
    assert fmean(span.seconds for span in noisy) < 1.1 * fmean(span.seconds for span in quiet)
    assert fmean(map(own_times.own_s, noisy)) > 0.5
    assert own_times.slowest_s(noisy, 0.0) < 0.05
