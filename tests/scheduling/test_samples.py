"""What other customers' requests show, compared with their baseline."""

from math import inf
from random import Random
from statistics import fmean, pstdev

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.scheduling.protection.hidden_places.samples import Baseline, Loss, slower
from ezthrottle_provider.scheduling.protection.long_requests.spans import Span

pytestmark = pytest.mark.unit


def ended(seconds, at=0.0, route="/items", **more):
    times = {"headers_s": seconds, "first_byte_s": seconds}
    return Span("quiet", "", route, at, seconds, is_running=False, **{**times, **more})


def running(seconds, at=0.0, route="/items", **more):
    return Span("quiet", "", route, at, seconds, is_running=True, **more)


def drawn(random, number, factor=1.0):
    return [ended(factor * random.lognormvariate(0.0, 0.8)) for _ in range(number)]


def test_equal_latencies_give_a_standard_normal_result():
    random = Random(1)
    results = [slower([(drawn(random, 15), drawn(random, 30))], 1.0) for _ in range(400)]
    assert (0.0, 1.0) == pytest.approx((fmean(results), pstdev(results)), abs=0.15)


@pytest.mark.parametrize(("factor", "sign"), [(4.0, 1), (0.5, -1)])
def test_a_change_is_found(factor, sign):
    random = Random(2)
    assert sign * slower([(drawn(random, 30, factor), drawn(random, 40))], 1.4) > 2.5


@given(st.lists(st.floats(0.1, 10.0), min_size=1, max_size=20), st.lists(st.floats(0.0, 0.09), max_size=20))
def test_requests_that_are_too_young_to_have_ended_say_nothing(old_s, ages_s):
    assert 0.0 == slower([([running(age_s) for age_s in ages_s], [ended(seconds) for seconds in old_s])], 1.0)


def test_requests_that_never_end_are_slower():
    assert slower([([running(5.0)] * 4, [ended(0.05 + number / 1000) for number in range(40)])], 1.4) > 2.5


PAST = Baseline([ended(0.05, route=route) for route in ("/items", "/cached") for _ in range(20)])


def test_a_quick_route_does_not_hide_the_loss_on_another():
    quick = [ended(0.05, at=number / 10, route="/cached") for number in range(50)]
    loss = PAST.samples([*quick, *(running(1.0, at=at) for at in (1.0, 2.0, 3.0))]).loss()
    assert (1.0, 3.0, False) == (loss.since, loss.until, loss.are_errors)
    assert loss.surprise > 7


def test_one_late_or_failed_sample_is_no_loss():
    assert Loss() == PAST.samples([running(9.0), ended(0.05, at=1.0, has_failed=True)]).loss()


@pytest.mark.parametrize(("failed_before", "expected"), [(0, True), (10, False)])
def test_errors_count_only_beyond_their_usual_share(failed_before, expected):
    baseline = Baseline([ended(0.05, has_failed=number < failed_before) for number in range(20)])
    now = [ended(0.05, at=number, has_failed=number % 2 == 0) for number in range(20)]
    assert expected == baseline.samples(now).loss().are_errors


@pytest.mark.parametrize(
    ("usual", "waiting"),
    [
        pytest.param({"headers_s": 0.0, "first_byte_s": 0.3}, {"headers_s": 0.0}, id="waits after its headers"),
        pytest.param({"headers_s": 0.3, "first_byte_s": 8.0}, {"headers_s": inf}, id="waits before its headers"),
    ],
)
def test_a_stream_is_overdue_long_before_it_would_have_ended(usual, waiting):
    baseline = Baseline([ended(8.0, **usual)] * 10)
    assert not baseline.samples([running(2.0, **waiting)]).are_in_time()
    assert baseline.samples([running(6.0, headers_s=usual["headers_s"], first_byte_s=0.3)]).are_in_time()
