"""The circuit breaker blocks calls while Redis is unavailable, and allows one probe at a time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.redis_client.circuit_breaker import CircuitBreaker

pytestmark = pytest.mark.unit

CALL_S = 0.15  # a call that fails takes a connection's and a reply's timeout, at most


def opened(at: float = 100.0) -> CircuitBreaker:
    breaker = CircuitBreaker()
    breaker.record_failure(at)
    return breaker


def test_a_closed_breaker_allows_every_call() -> None:
    breaker = CircuitBreaker()
    assert all(breaker.allows(100.0 + i) for i in range(3))
    assert ("closed", None) == (breaker.state, breaker.probe_at)


def test_one_failure_opens_the_breaker() -> None:
    breaker = opened()
    assert ("open", 100.25) == (breaker.state, breaker.probe_at)
    assert not breaker.allows(100.0)
    assert not breaker.allows(100.249)


def test_only_one_probe_runs_at_a_time() -> None:
    breaker = opened()
    assert [True, False, False] == [breaker.allows(now) for now in (100.25, 100.26, 101.9)]
    assert "half-open" == breaker.state


def test_failed_probe_doubles_the_backoff_up_to_a_second() -> None:
    breaker = opened()
    now = 100.0
    backoffs = []
    for _ in range(5):
        due = breaker.probe_at
        assert due is not None
        backoffs.append(due - now)
        now = due
        assert breaker.allows(now)
        breaker.record_failure(now)
    assert pytest.approx([0.25, 0.5, 1.0, 1.0, 1.0]) == backoffs


def test_successful_probe_closes_the_breaker() -> None:
    breaker = opened()
    assert breaker.allows(100.3)
    breaker.record_success()
    assert ("closed", None) == (breaker.state, breaker.probe_at)
    assert breaker.allows(100.35)
    assert breaker.allows(100.35)


def test_backoff_is_reset_for_the_next_outage() -> None:
    breaker = opened()
    for now in (101.0, 102.0, 103.0):
        assert breaker.allows(now)
        breaker.record_failure(now)
    assert breaker.allows(104.0)
    breaker.record_success()
    breaker.record_failure(105.0)
    assert 105.25 == breaker.probe_at


def test_late_failure_does_not_delay_the_next_probe() -> None:
    breaker = opened()
    breaker.record_failure(100.2)
    assert 100.25 == breaker.probe_at


def test_probe_without_a_result_times_out() -> None:
    breaker = opened()
    assert breaker.allows(101.0)
    assert not breaker.allows(110.9)
    assert breaker.allows(111.0)


@given(
    outage_s=st.floats(0.0, 600.0),
    reaction_s=st.floats(0.0, 0.25),
    call_s=st.floats(0.0, CALL_S),
)
def test_breaker_closes_within_two_seconds_after_an_outage(outage_s: float, reaction_s: float, call_s: float) -> None:
    """``reaction_s`` is how late the calling thread notices that a probe is due."""
    breaker = opened(0.0)
    now = 0.0
    while breaker.state != "closed":
        due = breaker.probe_at
        assert due is not None
        now = max(now, due) + reaction_s
        assert breaker.allows(now)
        called_at, now = now, now + call_s
        if called_at >= outage_s:
            breaker.record_success()
        else:
            breaker.record_failure(now)
    assert now <= outage_s + 2.0


def test_control_unbounded_backoff_delays_recovery() -> None:
    breaker = CircuitBreaker(max_backoff_s=600.0)
    now = 0.0
    breaker.record_failure(now)
    while now < 60.0:
        now = breaker.probe_at or 0.0
        assert breaker.allows(now)
        breaker.record_failure(now)
    assert now > 62.0
