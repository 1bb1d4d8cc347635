"""Rate limit headers are accurate: the remaining quota counts down, and Retry-After is long enough."""

import asyncio
import re

import pytest

from ezthrottle_provider.inbound.rate_limit_headers import window_of
from tests.inbound.attack.services import Service
from testsupport.inbound.asgi_calls import Exchange, Latch, turns
from testsupport.inbound.usage_rows import usage_of

pytestmark = pytest.mark.unit

FAMILIES = ["ezthrottle", "ratelimit", "x-ratelimit"]


def service_with_quota(app=None, **options):
    """A service whose customers have a quota of five in an hour."""
    tier = {"quota": "5/hour", **options.pop("tier", {})}
    options = {"trust_keys": True, "headers": FAMILIES, "max_concurrent": 8, "tiers": {"default": tier}, **options}
    return Service(**options) if app is None else Service(app, **options)


def remaining(exchange, policy="quota"):
    """Return the remainder of a limit, as each header family reports it."""
    found = re.search(rf'"{policy}";r=(\d+)', exchange.headers.get(b"ratelimit", b"").decode())
    numbers = {None if found is None else int(found[1])}
    if policy == "quota":
        older = exchange.headers.get(b"x-ratelimit-remaining")
        numbers.add(None if older is None else int(older))
    (number,) = numbers  # the families agree
    return number


async def test_remaining_quota_decreases_with_each_request():
    service = service_with_quota()
    responses = [await service.get(key=b"k") for _ in range(6)]
    assert [200] * 5 + [429] == [response.status for response in responses]
    assert [4, 3, 2, 1, 0, 0] == [remaining(response) for response in responses]


async def test_concurrent_responses_report_different_remainders():
    latch = Latch()
    service = service_with_quota(latch)
    exchanges = [Exchange(key=b"k") for _ in range(5)]
    tasks = [exchange.start(service.app) for exchange in exchanges]
    await turns()
    latch.open()
    await asyncio.gather(*tasks)
    assert [4, 3, 2, 1, 0] == [remaining(exchange) for exchange in exchanges]


async def test_customers_of_a_shared_queue_get_their_own_remainders():
    service = service_with_quota(tier={"shared_queue": True})
    responses = [await service.get(key=key) for key in (b"one", b"one", b"other", b"one", b"other")]
    assert [4, 3, 4, 2, 3] == [remaining(response) for response in responses]


@pytest.mark.parametrize("options", [{"tier": {"overage": "allow"}}, {"enforce": False}])
async def test_zero_remaining_is_not_reported_if_requests_still_run(options):
    service = service_with_quota(**options)
    responses = [await service.get(key=b"k") for _ in range(7)]
    assert {200} == {response.status for response in responses}
    assert [4, 3, 2, 1, None, None, None] == [remaining(response) for response in responses]


async def test_remaining_concurrency_counts_the_responses_own_slot_as_free():
    latch = Latch()
    service = service_with_quota(latch, tier={"max_concurrent": 2})
    exchanges = [Exchange(key=b"k") for _ in range(2)]
    tasks = [exchange.start(service.app) for exchange in exchanges]
    await turns()
    latch.open()
    await asyncio.gather(*tasks)
    assert [1, 2] == [remaining(exchange, "concurrency") for exchange in exchanges]


@pytest.mark.parametrize("quota", ["2/minute", "2/hour", "2/day", "2/month"])
async def test_retry_at_retry_after_is_served(quota):
    service = service_with_quota(tier={"quota": quota})
    for pause_s in (0.0, 0.3, 17.0):
        assert [200, 200] == [(await service.get(key=b"k")).status for _ in range(2)]
        service.clock.advance(pause_s)
        rejected = await service.get(key=b"k")
        assert 429 == rejected.status
        service.clock.advance(int(rejected.headers[b"retry-after"]))


async def test_retry_before_retry_after_is_rejected():
    service = service_with_quota(tier={"quota": "2/minute"})
    rejected = [await service.get(key=b"k") for _ in range(3)][-1]
    service.clock.advance(int(rejected.headers[b"retry-after"]) - 1)
    assert 429 == (await service.get(key=b"k")).status


async def test_the_usage_report_follows_the_providers_clock(tmp_path):
    service = service_with_quota(tier={"quota": "1000/day"}, usage_db=tmp_path / "usage.db")
    await service.get(key=b"k")
    (before,) = usage_of(service.provider.runtime.accounting.quotas)
    service.clock.advance(32 * 86_400)
    await service.get(key=b"k")
    assert before.month < max(row.month for row in usage_of(service.provider.runtime.accounting.quotas))


@pytest.mark.parametrize(
    ("rps", "policy"),
    [
        (50.0, (50, 1)),
        (2.0, (2, 1)),
        (1.5, (3, 2)),
        (0.5, (1, 2)),
        (0.3, (3, 10)),
        (1 / 90, (1, 90)),
        (0.001, (1, 1000)),
    ],
)
def test_rate_is_reported_as_whole_requests_per_whole_seconds(rps, policy):
    assert policy == window_of(rps)
