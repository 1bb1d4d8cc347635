"""Redirects keep configured and announced rates, but not the default one: in jobs and in the transports."""

import asyncio
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import httpx
import pytest
import requests
from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.outbound.client_mode import adapters
from ezthrottle_provider.outbound.limiter.redirects import expect_redirect, take_redirect
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.outbound.fake_api import API, api
from testsupport.outbound.fixtures import stores
from testsupport.redis_servers import RedisServer

pytestmark = [pytest.mark.usefixtures("patient_redis"), pytest.mark.slow]

Download = Callable[..., None]


def with_jobs(urls: list[str], **options: Any) -> None:
    with EZThrottle(allow_private=True, **options) as client:
        assert all(client.queue_and_wait(url, timeout=30).ok for url in urls)


def with_httpx(urls: list[str], **options: Any) -> None:
    with httpx.Client(transport=EZThrottleTransport(**options), follow_redirects=True, timeout=30) as client:
        assert all(client.get(url).is_success for url in urls)


def with_async_httpx(urls: list[str], **options: Any) -> None:
    async def run() -> None:
        transport = AsyncEZThrottleTransport(**options)
        async with httpx.AsyncClient(transport=transport, follow_redirects=True, timeout=30) as client:
            first = await client.get(urls[0])
            others = await asyncio.gather(*map(client.get, urls[1:]))
        assert all(response.is_success for response in (first, *others))

    asyncio.run(run())


def with_requests(urls: list[str], **options: Any) -> None:
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(**options))
        assert all(session.get(url, timeout=30).ok for url in urls)


@pytest.fixture(params=[with_jobs, with_httpx, with_async_httpx, with_requests])
def download(request: pytest.FixtureRequest, store_config: dict[str, Any]) -> Download:
    if request.param is with_jobs:
        return partial(with_jobs, **store_config)
    return partial(request.param, redis_url=store_config["store"] if "namespace" in store_config else None)


@pytest.fixture
def files(destination: API) -> Iterator[API]:
    """The host to which the destination redirects every request."""
    with api() as files:

        async def redirect(request: web.Request) -> web.Response:
            return web.Response(status=302, headers={"Location": f"{files.url}/a%20file?signature=%7E"})

        destination.always = redirect
        yield files


def entry(server: API, **limits: object) -> dict[str, object]:
    return {server.url.removeprefix("http://"): limits}


@stores("sqlite", "redis")
@pytest.mark.parametrize("limits", [{}, {"rps_total": 1_000}], ids=["no limit", "total"])
def test_the_default_rate_delays_no_redirect(download: Download, destination: API, files: API, limits: dict) -> None:
    download([destination.url] * 40, destinations=entry(destination, rps=1_000) | entry(files, **limits))
    # At two a second, this takes 19.5 s.
    assert files.calls[-1].at - files.calls[0].at < 15


@stores("sqlite", "redis")
@pytest.mark.parametrize("source", ["host", "all hosts", "header"])
def test_a_known_rate_delays_redirects(download: Download, destination: API, files: API, source: str) -> None:
    options: dict[str, Any] = {"destinations": entry(destination, rps=1_000)}
    if source == "host":
        options["destinations"] |= entry(files, rps=2)
    elif source == "all hosts":
        options["rps"] = 3
    else:
        files.responses.append(web.Response(headers={"X-EZTHROTTLE-RPS": "2"}))

    started_at = time.monotonic()
    download([destination.url] * 3, **options)
    assert files.calls[-1].at - started_at >= 0.45


@stores("redis")
def test_a_rate_announced_to_another_worker_delays_redirects(store_config: dict, destination: API, files: API) -> None:
    options = {**store_config, "destinations": entry(destination, rps=1_000)}
    files.responses.append(web.Response(headers={"X-EZTHROTTLE-RPS": "1"}))
    with_jobs([destination.url], **options)

    started_at = time.monotonic()
    with_jobs([destination.url] * 2, **options)
    assert files.calls[-1].at - started_at >= 0.95


def test_a_redirect_waits_out_the_pause_of_another_process(
    store_server: RedisServer, destination: API, files: API
) -> None:
    options = {"redis_url": store_server.url, "destinations": entry(destination, rps=1_000)}
    files.responses.append(web.Response(status=429, headers={"Retry-After": "3600"}))
    with httpx.Client(transport=EZThrottleTransport(**options), follow_redirects=True, timeout=30) as client:
        assert 429 == client.get(destination.url).status_code
        # This takes a round trip to Redis, after the one that shares the pause.
        client.get(destination.url, follow_redirects=False)

    adapters._pacers.clear()
    with pytest.raises(httpx.PoolTimeout):
        with_httpx([destination.url], **options)
    assert 1 == len(files.calls)


@pytest.mark.parametrize(
    ("status", "location", "path", "is_redirect"),
    [
        (302, "new#part", "/new", True),
        (302, "http://API.test:80/new", "/new", True),
        (302, "/new", "/other", False),
        (302, "/old", "/old", False),
        (302, "http://[", "/new", False),
        (201, "/new", "/new", False),
    ],
)
def test_only_the_next_request_for_the_location_is_a_redirect(
    status: int, location: str, path: str, is_redirect: bool
) -> None:
    expect_redirect("http://api.test/old", status, [("Location", location)])
    assert [is_redirect, False] == [take_redirect(f"http://api.test{path}") for _ in range(2)]
