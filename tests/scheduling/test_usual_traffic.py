"""When the usual traffic counts as known, and what is learnt during a slowdown."""

import pytest

from ezthrottle_provider.scheduling.long_requests.occupants import Span
from ezthrottle_provider.scheduling.long_requests.usual_traffic import UsualTraffic

pytestmark = pytest.mark.unit


def ended(first_at, seconds, number=30):
    return [Span("anna", "", "/items", first_at + count / 5, seconds, is_running=False) for count in range(number)]


@pytest.mark.parametrize(("route", "is_known"), [("/items", False), ("/poll", True)])
def test_the_warm_up_waits_for_a_routes_slow_requests_but_not_for_long_polls(route, is_known):
    usual = UsualTraffic()
    usual.learn(6.5, ended(0.0, 0.2), [Span("ben", "", route, 0.5, 6.0, is_running=True)])
    assert is_known == usual.is_known


@pytest.mark.parametrize(
    ("lasts_s", "has_suspects", "is_learnt"), [(30, False, False), (90, False, True), (90, True, False)]
)
def test_a_slowdown_becomes_usual_after_a_minute_unless_somebody_is_suspected(lasts_s, has_suspects, is_learnt):
    usual = UsualTraffic()
    usual.learn(7.0, ended(0.0, 0.05))
    for now in range(10, 10 + lasts_s):
        usual.note_slowdown(now, has_suspects=has_suspects)
        usual.learn(now, ended(now - 2.0, 2.0, number=1))
    assert is_learnt == (usual.lengths.mean_s > 0.06)


@pytest.mark.parametrize(("recovers_at", "is_learnt_anew"), [(20.0, True), (100.0, False)])
def test_an_outage_at_the_start_does_not_stay_usual(recovers_at, is_learnt_anew):
    usual = UsualTraffic()
    usual.learn(8.0, ended(0.0, 1.0))
    usual.learn(recovers_at + 3.0, ended(recovers_at, 0.05, number=12))
    assert is_learnt_anew == (usual.latencies.seconds_of("/items") < 0.1)


def test_cache_hits_are_not_taken_for_the_end_of_an_outage():
    usual = UsualTraffic()
    usual.learn(8.0, [*ended(0.0, 1.0, number=10), *ended(2.0, 0.05, number=20)])
    usual.learn(23.0, ended(20.0, 0.05, number=12))
    assert usual.latencies.seconds_of("/items") > 0.9
