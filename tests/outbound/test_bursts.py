"""``burst`` lets requests start at once under an unused limit, for jobs and transports, with and without Redis."""

import math
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx
import pytest
from aiohttp import web
from hypothesis import given, seed
from hypothesis import strategies as st

from ezthrottle_provider.errors import ConfigError
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimiter, RateLimitInfo, RateSettings
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients, stores

pytestmark = pytest.mark.slow

BOTH_STORES = stores("sqlite", "redis")


@pytest.fixture(params=["jobs", "httpx"])
def send(
    request: pytest.FixtureRequest, clients: Clients, store_config: dict, destination: API, patient_redis: None
) -> Iterator[Callable]:
    """A function that queues requests, and does not wait for them."""

    def start(count: int, **options: object) -> None:
        if request.param == "jobs":
            clients(grace=0, **options).submit_many([{"url": destination.url}] * count)
            return
        redis_url = store_config["store"] if "namespace" in store_config else None
        transport = EZThrottleTransport(redis_url=redis_url, max_wait=4, **options)
        client = stack.enter_context(httpx.Client(transport=transport, headers={"X-API-Key": str(time.time())}))
        threads = stack.enter_context(ThreadPoolExecutor(count))
        for _ in range(count):
            threads.submit(client.get, destination.url)

    with ExitStack() as stack:
        yield start


def settled_calls(destination: API, count: int) -> int:
    until(lambda: len(destination.calls) >= count, within_s=10)
    time.sleep(0.4)
    return len(destination.calls)


@BOTH_STORES
@pytest.mark.parametrize(("options", "expected"), [({"burst": 10}, 10), ({}, 1)], ids=["burst", "control"])
def test_a_burst_starts_at_once_and_the_rest_waits(
    send: Callable, destination: API, options: dict, expected: int
) -> None:
    send(12, rps=0.02, **options)
    assert expected == settled_calls(destination, expected)


@BOTH_STORES
def test_a_burst_never_exceeds_what_remains(send: Callable, destination: API) -> None:
    async def respond(request: web.Request) -> web.Response:
        return web.Response(headers={"X-RateLimit-Remaining": str(max(0, 5 - len(destination.calls)))})

    destination.always = respond
    send(12, destinations={"127.0.0.1": {"rps": 0.02, "burst": 10, "max_concurrent": 12}})
    assert 2 <= settled_calls(destination, 2) <= 5


@seed(5)
@given(st.integers(1, 20), st.lists(st.floats(0, 30), min_size=1, max_size=60))
def test_no_period_has_more_than_the_rate_and_the_burst(burst: int, pauses: list[float]) -> None:
    limiter = RateLimiter(RateSettings(rps=1, burst=burst))
    starts = [0.0]
    for number, pause_s in enumerate(pauses):
        starts.append(limiter.take(starts[-1] + pause_s))
        # A rate that changes a little with each response must not refill the burst.
        limiter.record_response(starts[-1], 0.0, RateLimitInfo(rps=1 - 0.001 * (number % 2)))
    for first in range(1, len(starts)):
        for last in range(first, len(starts)):
            assert last - first + 1 <= burst + math.ceil(starts[last] - starts[first] + 0.01)


def test_a_429_closes_the_burst_for_a_minute() -> None:
    limiter = RateLimiter(RateSettings(rps=1, burst=10))
    limiter.close_burst(0.0)
    bursts = []
    for now in (59.0, 61.0):
        limiter.record_response(now, 0.1)
        bursts.append(limiter.burst)
    assert [1, 10] == bursts


def test_a_strict_destination_has_no_burst() -> None:
    with pytest.raises(ConfigError, match="must not be set together with strict"):
        EZThrottleTransport(destinations={"api.example.com": {"burst": 5, "strict": True}})
