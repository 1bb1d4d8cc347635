"""A slow or failed ``resolve`` makes no customer anonymous, and its cache follows the provider's clock."""

import asyncio
import time
from contextlib import closing

import pytest
from starlette.responses import Response
from starlette.testclient import TestClient
from werkzeug.test import Client
from werkzeug.wrappers import Response as WSGIResponse

from ezthrottle_provider import ASGIFairQueue, Customer, Provider, WSGIFairQueue
from ezthrottle_provider.testing import FakeClock

TIERS = {"pro": {"quota": "1000/month"}, "unverified": {"quota": "2/day"}}
KEY = {"x-api-key": "acme"}


@pytest.fixture(params=["ASGI", "WSGI"])
def get_from(request):
    def get_from(provider):
        if request.param == "ASGI":
            return lambda **headers: TestClient(ASGIFairQueue(Response(), provider=provider)).get("/", **headers)
        return lambda **headers: Client(WSGIFairQueue(WSGIResponse(), provider=provider)).get(
            "/", buffered=True, **headers
        )

    return get_from


def slow(key):
    time.sleep(0.1)
    return Customer(key, tier="pro")


async def slow_coroutine(key):
    await asyncio.sleep(0.1)
    return Customer(key, tier="pro")


@pytest.mark.parametrize("resolve", [slow, slow_coroutine])
@pytest.mark.parametrize(("max_wait", "counted_for"), [(10, "id:acme"), (0, "ip:*")], ids=["waits", "control"])
def test_a_request_waits_for_a_slow_lookup_within_max_wait(get_from, resolve, max_wait, counted_for):
    with closing(Provider(resolve=resolve, tiers=TIERS, max_wait=max_wait)) as provider:
        provider.runtime.identity.directory.resolver._lookups.timeout_s = 0.001
        assert 200 == get_from(provider)(headers=KEY).status_code
        assert [counted_for] == [row.customer for row in provider.report()]


def test_a_key_that_cannot_be_looked_up_gets_a_503_beyond_the_anonymous_quota_and_is_asked_for_again(get_from):
    errors = [OSError()] * 3

    def resolve(key):
        if errors:
            raise errors.pop()
        return Customer(key, tier="pro") if key == "acme" else None

    with closing(Provider(resolve=resolve, tiers=TIERS)) as provider:
        get = get_from(provider)
        responses = [get(headers=KEY) for _ in range(4)]
        assert [200, 200, 503, 200] == [response.status_code for response in responses]
        assert int(responses[2].headers["retry-after"]) <= 3
        assert "ratelimit" not in responses[2].headers
        assert [429, 429] == [get(headers=headers).status_code for headers in ({}, {"x-api-key": "invented"})]


def test_the_cache_follows_a_fake_clock(get_from):
    clock, tiers = FakeClock(), ["default"]
    with closing(Provider(resolve=lambda key: Customer(key, tier=tiers[-1]), tiers=TIERS, clock=clock)) as provider:
        get = get_from(provider)
        for seconds in (0, 59, 2):
            clock.advance(seconds)
            get(headers=KEY)
            tiers.append("pro")
        assert {"default": 2, "pro": 1} == {row.tier: row.requests for row in provider.report()}
