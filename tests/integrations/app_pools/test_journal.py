"""A pool that enters its claims late, from its journal, decides like one that enters each at once."""

import random

import pytest

from ezthrottle_provider.inbound.app_pools import app_pool
from ezthrottle_provider.inbound.app_pools.app_pool import AppPool
from ezthrottle_provider.scheduling import Caller, Limits
from ezthrottle_provider.scheduling.semaphore.claims import Borrower, ClaimState, PlaceClaim
from ezthrottle_provider.testing import FakeClock

pytestmark = pytest.mark.unit


def states_of_random_claims(seed, *, enters_at_once):
    """Let three customers take and return places at random, and return the claims' states after each step."""
    chance = random.Random(seed)
    pool = AppPool("connections", chance.choice([2, 5, 15]))
    pool.clock = clock = FakeClock(100.0)
    callers = [Caller(name, f"key of {name}", True, Limits()) for name in ("acme", "anna", "ben")]
    claims, history = [], []
    for step in range(600):
        clock.advance(chance.expovariate(20))
        is_filling = step // 100 % 2 == 1
        if chance.random() < 0.01:
            pool.resize(chance.choice([2, 5, 15]))
        elif claims and chance.random() < (0.35 if is_filling else 0.75):
            pool.end(claims.pop(chance.randrange(len(claims))))
        else:
            is_nested = claims and chance.random() < 0.1
            borrower = claims[-1].borrower if is_nested else Borrower()
            caller = claims[-1].caller if is_nested else chance.choices(callers, [6, 1, 1])[0]
            claims.append(PlaceClaim(borrower, caller, chance.choice(["/items", "/export"]), is_limited=True))
            pool.ask(claims[-1])

        history.append([claim.state for claim in claims])
        if enters_at_once:
            assert history[-1].count(ClaimState.GRANTED) == pool.state.in_use
    return history


@pytest.mark.parametrize("seed", range(20))
def test_the_journal_changes_no_decision(seed):
    late = states_of_random_claims(seed, enters_at_once=False)
    assert states_of_random_claims(seed, enters_at_once=True) == late
    assert any(ClaimState.WAITING in states for states in late)


def test_the_journal_of_a_calm_pool_is_bounded():
    pool = AppPool("connections", 15)
    lengths = set()
    for _ in range(1_000):
        claim = PlaceClaim(Borrower(), None, "", is_limited=False)
        pool.ask(claim)
        pool.end(claim)
        lengths.add(len(app_pool._journal))
    assert 100 < max(lengths) <= 130
    assert 0 == pool.state.in_use
