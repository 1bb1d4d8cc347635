"""``max_wait`` limits a transport's wait for the rate limit, apart from the network's timeouts."""

import asyncio
import copy
import pickle
from math import inf, nan

import httpx
import pytest
import requests
from aiohttp import web

from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.outbound.rules.retry.wait_limits import WaitLimits
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.outbound.fake_api import API

# A pool timeout of 0 allows no wait for the rate limit, unless there is a ``max_wait``.
NO_WAIT = httpx.Timeout(60, pool=0)


def rate_limited(wait_ms: int) -> web.Response:
    return web.Response(status=429, headers={"retry-after-ms": str(wait_ms)})


@pytest.mark.parametrize(
    ("max_wait_s", "left"), [(60, (56, True)), (inf, (None, True)), (3, (0, False)), (None, (0, False))]
)
def test_waiting_and_network_time_are_counted_apart_only_with_max_wait(max_wait_s, left) -> None:
    limits = WaitLimits(100, timeout_s=5, max_wait_s=max_wait_s)
    limits.count_wait(4)
    assert left == (limits.left_for_turn_s(105), limits.try_backoff(105, 3.9))
    assert not limits.try_backoff(109, 0.1)


def test_backoffs_count_towards_max_wait_without_a_timeout() -> None:
    limits = WaitLimits(100, timeout_s=None, max_wait_s=3)
    assert limits.try_backoff(100, 2)
    limits.count_wait(2)
    assert not limits.try_backoff(102, 2)


def test_a_pause_of_exactly_max_wait_leaves_time_for_the_turns_around_it() -> None:
    limits = WaitLimits(100, timeout_s=5, max_wait_s=60)
    limits.count_wait(0.5)
    assert limits.try_pause(101, 60)
    assert not limits.try_pause_of_key(101, until=161)
    limits.count_wait(60)
    assert 1 == limits.left_for_turn_s(161)
    assert not limits.try_pause(161.2, 0.1)


def test_a_pause_does_not_fit_after_a_long_wait() -> None:
    limits = WaitLimits(100, timeout_s=None, max_wait_s=60)
    limits.count_wait(5)
    assert not limits.try_pause(105, 60)


async def test_a_backlog_outlasts_the_timeout(destination: API) -> None:
    inner = httpx.MockTransport(lambda request: httpx.Response(200))
    transport = AsyncEZThrottleTransport(inner, rps=100, max_wait=60)
    async with httpx.AsyncClient(transport=transport, timeout=NO_WAIT) as client:
        responses = await asyncio.gather(*(client.get(destination.url) for _ in range(10)))
    assert [200] * 10 == [response.status_code for response in responses]


@pytest.mark.parametrize(
    ("max_wait", "first", "status"),
    [(60, 20, 200), (inf, 20, 200), (60, 600_000, 429), (None, 20, 429), (60, None, 500)],
)
def test_max_wait_allows_retries_after_a_429_but_not_after_an_error(destination: API, max_wait, first, status) -> None:
    destination.responses.append(rate_limited(first) if first else web.Response(status=500))
    with httpx.Client(transport=EZThrottleTransport(rps=100, max_wait=max_wait), timeout=NO_WAIT) as client:
        assert status == client.get(destination.url).status_code


@pytest.mark.parametrize(("max_wait", "timeout"), [(0, 3600), (None, NO_WAIT)])
def test_the_error_names_max_wait(destination: API, max_wait, timeout) -> None:
    with httpx.Client(transport=EZThrottleTransport(rps=0.01, max_wait=max_wait), timeout=timeout) as client:
        client.get(destination.url)
        with pytest.raises(httpx.PoolTimeout, match="max_wait"):
            client.get(destination.url)


@pytest.mark.parametrize("duplicate", [copy.copy, lambda adapter: pickle.loads(pickle.dumps(adapter))])
def test_a_copy_of_the_requests_adapter_keeps_max_wait(destination: API, duplicate) -> None:
    with requests.Session() as session:
        session.mount("http://", duplicate(EZThrottleAdapter(rps=0.01, max_wait=0)))
        session.get(destination.url)
        with pytest.raises(requests.ConnectTimeout, match="max_wait"):
            session.get(destination.url)


@pytest.mark.timed
def test_max_wait_of_zero_leaves_time_to_ask_redis(destination: API, store_server) -> None:
    with httpx.Client(transport=EZThrottleTransport(redis_url=store_server.url, max_wait=0)) as client:
        assert 200 == client.get(destination.url).status_code


@pytest.mark.parametrize("value", [-1, nan, "60", True])
@pytest.mark.parametrize("create", [EZThrottleTransport, EZThrottleAdapter])
def test_an_invalid_max_wait_is_rejected(create, value) -> None:
    with pytest.raises(ValueError, match="max_wait must be a number of seconds"):
        create(max_wait=value)
