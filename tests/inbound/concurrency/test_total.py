"""``max_concurrent_total`` in a provider: its reserve and its threads."""

from contextlib import closing

import pytest

from ezthrottle_provider import Provider
from ezthrottle_provider.scheduling import Caller, Limits, State
from ezthrottle_provider.testing import FakeClock
from testsupport.helpers import until
from testsupport.sharing.status import SECRET

HEAVY, QUIET = (Caller(f"id:{name}", name, True, Limits()) for name in ("heavy", "quiet"))
WITH_CONTROL = pytest.mark.parametrize("reserve", [True, False], ids=["reserve", "control"])


def submit(provider, who, number=1):
    gate = provider.runtime.gate
    return [gate.acquire(gate.clock(), who, provider.runtime.current.policies["GET", "/"]) for _ in range(number)]


def count(tickets, state=State.GRANTED):
    return sum(ticket.state is state for ticket in tickets)


# -- in one process


def test_a_new_total_applies_to_running_and_waiting_requests():
    provider = Provider(clock=FakeClock(100.0), max_concurrent=100, max_concurrent_total=4)
    heavy = submit(provider, HEAVY, 30)
    assert 4 == count(heavy)
    provider.update(max_concurrent_total=12)
    assert 12 == count(heavy)


# -- with Redis


def shared_provider(server, **options):
    # A call to Redis may take a second instead of 50 ms: on a busy machine a process would else go on alone.
    url = f"{server.url}?socket_timeout=1&socket_connect_timeout=1"
    provider = Provider(redis_url=url, secret=SECRET, max_concurrent_total=12, max_wait=60, **options)
    provider.runtime.redis.thread.wake()
    return closing(provider)


def serve_one(provider, who):
    [ticket] = submit(provider, who)
    until(lambda: ticket.state is State.GRANTED, provider.runtime.gate.ticks.tick)
    provider.runtime.gate.release(ticket)


@pytest.mark.slow
@pytest.mark.parametrize(("reserve", "held"), [(True, 9), (False, 12)], ids=["reserve", "control"])
def test_a_flood_in_one_worker_leaves_the_reserve_to_another(store_server, reserve, held):
    options = {"namespace": store_server.fresh_namespace(), "max_concurrent": 12, "reserve": reserve}
    with shared_provider(store_server, **options) as one, shared_provider(store_server, **options) as other:
        serve_one(other, QUIET)
        heavy = submit(one, HEAVY, 30)
        until(lambda: count(heavy) >= held)
        if reserve:
            serve_one(other, QUIET)
        assert held == count(heavy)


@pytest.mark.slow
def test_a_flood_that_waits_for_the_total_leaves_threads_to_others(store_server):
    with shared_provider(store_server, namespace=store_server.fresh_namespace(), threads=16) as provider:
        serve_one(provider, QUIET)
        heavy = submit(provider, HEAVY, 16)
        until(lambda: count(heavy, State.REJECTED), provider.runtime.gate.ticks.tick)
        assert count(heavy) + count(heavy, State.WAITING) < 16
        serve_one(provider, QUIET)
