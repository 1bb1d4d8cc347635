"""A regular caller gets its turns while callers that have never sent a request keep all slots in use."""

from itertools import count

import pytest

from ezthrottle_provider.scheduling import Caller, Limits, State
from ezthrottle_provider.scheduling.round_robin import RoundRobin
from testsupport.inbound.scheduler_harness import EQUAL, SchedulerHarness, caller, unverified_caller

pytestmark = pytest.mark.unit

WAITING = 3
TIER = Limits()
LEVELS = {
    "customers": caller,
    "addresses": unverified_caller,
    "keys": lambda name: caller("acme", name),
    "members of a shared queue": lambda name: Caller(
        name, "key", True, EQUAL, tier="free", account_queue=False, tier_limits=TIER
    ),
}


def regular_turns(named, *, newcomers):
    """Return how many requests of 0.1 s a regular caller runs in the time of some newcomers' requests of 1 s."""
    harness = SchedulerHarness(max_wait=1e6)
    names = map(str, count())
    regular = named("regular")
    running = harness.submit(regular)
    for _ in range(WAITING):
        harness.submit(regular)
        harness.submit(named(next(names)))

    turns = 0
    while newcomers:
        is_regular = running.caller is regular
        turns += is_regular
        newcomers -= not is_regular
        harness.submit(regular if is_regular else named(next(names)))
        harness.now += 0.1 if is_regular else 1.0
        [running] = harness.finish(running)
        assert running.state is State.GRANTED
    return turns


@pytest.mark.parametrize("level", LEVELS)
def test_a_regular_caller_gets_about_the_time_of_one_waiting_newcomer(level):
    fair_turns = 100 * 10 / WAITING
    assert 0.5 * fair_turns < regular_turns(LEVELS[level], newcomers=100) < 1.2 * fair_turns


@pytest.mark.parametrize("level", LEVELS)
def test_control_it_starves_if_their_turns_never_advance_the_virtual_time(level, monkeypatch):
    monkeypatch.setattr(RoundRobin, "_count_newcomer", lambda self, flow: None)
    assert regular_turns(LEVELS[level], newcomers=100) < 10
