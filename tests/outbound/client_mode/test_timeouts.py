"""A request that cannot start within its timeout fails without waiting for it; one that may still start waits."""

import asyncio
from typing import Any

import httpx
import pytest
from aiohttp import web

from ezthrottle_provider.httpx import AsyncEZThrottleTransport
from testsupport.outbound.fake_api import API
from testsupport.redis_servers import RedisServer


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize(
    ("limits", "headers", "too_late"),
    [
        ({"rps": 0.01}, {}, 3),  # turns after 0, 100 and 200 s
        ({"rps": 1_000}, {"X-RateLimit-Remaining": "0", "X-RateLimit-Reset": "3600"}, 5),
        ({"rps": 1_000, "budget": ["2 requests/day"]}, {}, 4),
    ],
)
async def test_only_requests_that_cannot_start_in_time_fail_immediately(
    destination: API, store_server: RedisServer, shared: bool, limits: Any, headers: dict[str, str], too_late: int
) -> None:
    destination.responses.append(web.Response(headers=headers))
    redis_url = store_server.url if shared else None
    transport = AsyncEZThrottleTransport(redis_url=redis_url, destinations={"127.0.0.1": limits})
    async with httpx.AsyncClient(transport=transport, timeout=250) as client:
        calls = [asyncio.create_task(client.get(destination.url)) for _ in range(6)]
        _, waiting = await asyncio.wait(calls[-too_late:], timeout=20)
        for call in calls:
            call.cancel()
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert (set(), too_late) == (waiting, sum(isinstance(result, httpx.PoolTimeout) for result in results))


async def test_requests_wait_for_the_first_response_to_raise_the_rate(destination: API) -> None:
    async def respond_slowly(_: web.Request) -> web.Response:
        await asyncio.sleep(0.25)
        return web.Response(headers={"X-EZTHROTTLE-RPS": "1000"})

    destination.responses.append(respond_slowly)
    async with httpx.AsyncClient(transport=AsyncEZThrottleTransport(rps=0.01), timeout=30) as client:
        responses = await asyncio.gather(*(client.get(destination.url) for _ in range(5)))
    assert [200] * 5 == [response.status_code for response in responses]
