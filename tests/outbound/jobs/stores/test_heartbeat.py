"""When a worker contacts Redis although it has no commands."""

from math import inf

import pytest

from ezthrottle_provider.outbound.jobs.stores.redis.heartbeat import Heartbeat, Renewal

pytestmark = pytest.mark.unit


def send_batch(heartbeat: Heartbeat, at: float, *, rests: bool = True) -> None:
    heartbeat.record_batch(at, at, has_checked=True, rests=rests)


@pytest.fixture
def resting() -> Heartbeat:
    """A worker that rests since the time 0, and has made its last check at the time 1."""
    heartbeat = Heartbeat()
    send_batch(heartbeat, 0.0)
    send_batch(heartbeat, 1.0)
    return heartbeat


def test_a_resting_worker_only_renews_and_an_awake_one_sends_batches(resting: Heartbeat) -> None:
    assert (91.0, 4.0) == (resting.batch_at, resting.renewal_at)
    send_batch(resting, 2.0, rests=False)
    assert (2.25, inf) == (resting.batch_at, resting.renewal_at)


def test_a_worker_checks_once_more_after_it_has_begun_to_rest() -> None:
    heartbeat = Heartbeat()
    send_batch(heartbeat, 0.0)
    assert 0.6 == heartbeat.renewal_at
    heartbeat.record_renewal(1.0, Renewal.ALL_ALIVE)
    assert heartbeat.batch_at <= 1.0


@pytest.mark.parametrize("found", Renewal)
def test_a_renewal_that_finds_something_is_followed_by_a_batch(resting: Heartbeat, found: Renewal) -> None:
    resting.record_renewal(4.0, found)
    assert (found is Renewal.NEEDS_BATCH) == (resting.batch_at <= 4.0)


def test_a_watcher_sends_a_batch_only_when_the_signs_of_life_stop(resting: Heartbeat) -> None:
    resting.watch(3.5)
    resting.record_renewal(4.0, Renewal.ALL_ALIVE)
    resting.watch(4.0)
    assert (91.0, 4.6) == (resting.batch_at, resting.renewal_at)
    resting.record_renewal(5.0, Renewal.ALL_ALIVE)
    assert resting.batch_at <= 5.0


def test_a_woken_worker_checks_at_once_and_stays_awake(resting: Heartbeat) -> None:
    resting.wake(1.1, 30.0)
    assert resting.batch_at <= 1.1
    assert resting.needs_check(1.1)
    assert [False, True] == [resting.may_rest(at) for at in (31.0, 32.0)]


def test_a_message_that_overtakes_the_reply_prevents_the_rest() -> None:
    heartbeat = Heartbeat()
    heartbeat.wake(1.01, 0.1)
    heartbeat.record_batch(1.0, 1.5, has_checked=True, rests=True)
    assert not heartbeat.is_resting
    assert heartbeat.batch_at <= 1.5
