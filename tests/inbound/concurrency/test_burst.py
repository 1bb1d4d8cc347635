"""With ``burst``, a rate limit is a token bucket: in one process, and over all that share a Redis."""

import asyncio
from contextlib import ExitStack, closing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider import ASGIFairQueue, Customer, Provider
from ezthrottle_provider.config import examine
from ezthrottle_provider.scheduling.allowances import LocalRateLimit
from testsupport.helpers import soon
from testsupport.inbound.asgi_calls import Exchange, hello


def starts_at(limit, now, rps, burst):
    """Start as many requests as the limit allows at one moment; return their number."""
    started = 0
    while limit.ready_at(rps, burst) <= now + 1e-9:
        limit.take(now, rps)
        started += 1
    return started


def test_the_bucket_fills_at_the_rate_and_no_further():
    limit = LocalRateLimit()
    assert [10, 0, 2, 10] == [starts_at(limit, now, 2.0, 10) for now in (100.0, 100.4, 101.0, 900.0)]


@given(st.sampled_from([0.5, 3.0, 40.0]), st.integers(1, 30), st.lists(st.floats(0.0, 5.0), min_size=1, max_size=30))
def test_no_span_has_more_than_the_burst_and_the_rate(rps, burst, pauses):
    limit = LocalRateLimit()
    now = 100.0
    starts = []
    for pause_s in pauses:
        now += pause_s
        starts += [now] * starts_at(limit, now, rps, burst)
    assert len(starts) >= burst
    # The rate limit tolerates one early start.
    assert all(len(starts) - index <= burst + rps * (now - at) + 1.001 for index, at in enumerate(starts))


async def served_of(queues, requests, expected):
    """Send requests at once. Return how many are served, a while after the expected number has been."""
    exchanges = [Exchange(key=b"acme") for _ in range(requests)]
    tasks = [exchange.start(queues[number % len(queues)]) for number, exchange in enumerate(exchanges)]
    await soon(lambda: sum(exchange.status == 200 for exchange in exchanges) >= expected)
    await asyncio.sleep(0.4)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    return [exchange for exchange in exchanges if exchange.status == 200]


@pytest.mark.parametrize(("workers", "burst"), [(1, None), (1, 12), (3, None), (3, 12)])
async def test_a_burst_holds_over_all_workers_and_shows_in_the_headers(store_server, workers, burst):
    async def app(scope, receive, send):
        await asyncio.sleep(0.06)
        await hello(scope, receive, send)

    options = {"resolve": Customer, "max_concurrent": 1, "tiers": {"default": {"rps": 0.01, "burst": burst}}}
    if workers > 1:
        redis_url = store_server.url + "?socket_timeout=1"
        options |= {"redis_url": redis_url, "namespace": store_server.fresh_namespace(), "secret": "s" * 32}
    with ExitStack() as stack:
        providers = [stack.enter_context(closing(Provider(**options))) for _ in range(workers)]
        served = await served_of([ASGIFairQueue(app, provider=one) for one in providers], 30, burst or 1)

    assert (burst or 1) == len(served)
    policy = b'"pace";q=1;w=100' + (b', "burst";q=12' if burst else b"")
    assert policy == served[0].headers[b"ratelimit-policy"]


async def test_a_customer_may_have_a_burst_of_its_own():
    options = {"tiers": {"default": {"rps": 0.01, "burst": 2}}, "customers": {"acme": {"burst": 5}}, "max_wait": 0}
    queue = ASGIFairQueue(hello, resolve=Customer, **options)
    for key, burst in ((b"acme", 5), (b"other", 2)):
        statuses = [(await Exchange(key=key).through(queue)).status for _ in range(8)]
        assert [200] * burst + [429] * (8 - burst) == statuses


def test_a_burst_without_a_rate_is_warned_of():
    found = examine({"tiers": {"default": {"burst": 5}}}, environ={})
    assert ("W016", "inbound.tiers.default.burst") in [(one.id, one.key) for one in found.warnings]
