"""A slow API holds nobody back by a limit that was not configured or announced."""

import asyncio

import httpx
import pytest

from ezthrottle_provider.httpx import AsyncEZThrottleTransport
from ezthrottle_provider.outbound.rules.ratelimit.cooldowns import StallDetector
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimiter, RateSettings
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, respond_when
from testsupport.outbound.fixtures import Clients, stores

pytestmark = pytest.mark.slow


@stores("sqlite", "redis")
def test_another_users_job_starts_before_any_slow_job_has_ended(clients: Clients, destination: API) -> None:
    destination.always = respond_when(lambda: "/me" in destination.paths)
    client = clients(rps=50, grace=0)
    client.submit_many([{"url": f"{destination.url}/export", "user_id": "anna"}] * 20)
    until(lambda: len(destination.calls) >= 3)
    assert client.queue_and_wait(f"{destination.url}/me", user_id="ben", timeout=20).ok


@pytest.mark.timed
@stores("sqlite", "redis")
@pytest.mark.parametrize(
    ("limits", "within_s"), [({}, 6.0), ({"max_concurrent": 100}, 4.0)], ids=["estimated", "fixed"]
)
def test_slow_jobs_start_at_their_rate_before_any_has_ended(limits, within_s, clients: Clients, destination: API):
    destination.always = respond_when(lambda: len(destination.calls) == 30)
    clients(destinations={"127.0.0.1": {"rps": 20, **limits}}, grace=0).submit_many([{"url": destination.url}] * 30)
    until(lambda: len(destination.calls) == 30)
    assert destination.calls[-1].at - destination.calls[0].at < within_s


def test_an_api_that_answers_nothing_gets_twice_as_many_requests_twice_a_second_up_to_a_bound() -> None:
    limiter = RateLimiter(RateSettings(rps=1_000))
    stalls = StallDetector(limiter)
    sent = 0
    by_half_second = []
    for eighth in range(8 * 20):
        stalls.detect(eighth / 8)
        while sent < limiter.concurrency_limit:
            stalls.begin(eighth / 8, sent, tuple)
            sent += 1
        by_half_second += [sent] * (eighth % 4 == 0)
    assert [1, 3, 5, 9, 17, 33, 65, *[101] * 33] == by_half_second


async def test_the_transports_own_pool_limits_no_connections(destination: API) -> None:
    destination.always = respond_when(lambda: len(destination.calls) == 120)
    limits = {"127.0.0.1": {"rps": 1_000, "max_concurrent": 300}}
    async with httpx.AsyncClient(transport=AsyncEZThrottleTransport(destinations=limits), timeout=20) as client:
        responses = await asyncio.gather(*(client.post(destination.url) for _ in range(120)))
    assert {200} == {response.status_code for response in responses}
