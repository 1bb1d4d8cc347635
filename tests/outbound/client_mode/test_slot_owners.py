"""However a response ends, its slot comes back at once, though the response is kept and garbage is not collected."""

import asyncio
import gc
from collections.abc import Iterator
from typing import Any

import aiohttp
import httpx
import pytest
import requests
from aiohttp import web

from ezthrottle_provider.aiohttp import EZThrottleMiddleware
from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.outbound.client_mode import adapters
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.outbound.callers import KINDS, caller
from testsupport.outbound.fake_api import API

ENDINGS = ["whole", "empty", "hang-up", "broken", "broken error", "bad gzip"]
LIMITS = {
    "max_concurrent": {"max_concurrent": 2},
    "with a budget": {"max_concurrent": 2, "budget": ["100000/minute"]},
    "max_concurrent_total": {"max_concurrent_total": 2},
}


@pytest.fixture(autouse=True)
def api_with_endings(destination: API, short_backoff: None) -> Iterator[None]:
    async def respond(request: web.Request) -> web.StreamResponse:
        ending = request.path.strip("/").replace("_", " ")
        if ending == "empty":
            return web.Response(status=204)
        if ending in ("whole", "bad gzip"):
            encoding = {"Content-Encoding": "gzip"} if ending == "bad gzip" else {}
            return web.Response(body=b"x" * 500_000, headers=encoding)

        response = web.StreamResponse(status=403 if "error" in ending else 200, headers={"Content-Length": "900000"})
        if ending != "hang-up":
            await response.prepare(request)
            await response.write(b"x" * 1_000)
            await asyncio.sleep(0.05)
        request.transport.close()
        return response

    destination.always = respond
    gc.disable()
    yield
    gc.enable()


def options_of(limits: str) -> dict[str, Any]:
    return {"destinations": {"127.0.0.1": {"rps": 1_000, **LIMITS[limits]}}}


def slots_in_use() -> int:
    keys = [key for pacer in adapters._pacers.values() for key in pacer._keys.values()]
    assert keys
    return sum(slots.in_flight for key in keys for slots in key.all_slots) + sum(len(key.holders) for key in keys)


@pytest.mark.parametrize("limits", LIMITS)
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_call_that_has_returned_or_failed_holds_no_slot(
    destination: API, kind: str, ending: str, limits: str
) -> None:
    def call() -> object:
        try:
            return caller(kind, **options_of(limits))(f"{destination.url}/{ending.replace(' ', '_')}")
        except Exception as error:
            return error

    kept = call()
    assert destination.calls
    assert 0 == slots_in_use(), kept


@pytest.mark.parametrize("limits", LIMITS)
@pytest.mark.parametrize("ending", ["whole", "broken"])
@pytest.mark.parametrize("kind", ["httpx", "async httpx", "requests", "aiohttp"])
async def test_a_stream_holds_its_slot_until_it_is_read_or_fails_though_nobody_closes_it(
    destination: API, kind: str, ending: str, limits: str
) -> None:
    url = f"{destination.url}/{ending}"
    options = options_of(limits)
    in_use = []

    async def read(body: Any) -> None:
        in_use.append(bool(slots_in_use()))
        try:
            result = body()
            if asyncio.iscoroutine(result):
                await result
        except Exception:
            assert "broken" == ending
        in_use.append(bool(slots_in_use()))

    if kind == "httpx":
        with httpx.Client(transport=EZThrottleTransport(**options)) as client:
            await read(client.send(client.build_request("GET", url), stream=True).read)  # noqa: ASYNC212
    elif kind == "async httpx":
        async with httpx.AsyncClient(transport=AsyncEZThrottleTransport(**options)) as client:
            await read((await client.send(client.build_request("GET", url), stream=True)).aread)
    elif kind == "requests":
        with requests.Session() as session:
            session.mount("http://", EZThrottleAdapter(**options))
            response = session.get(url, stream=True)
            await read(lambda: response.content)
    else:
        async with aiohttp.ClientSession(middlewares=[EZThrottleMiddleware(**options)], read_bufsize=1_000) as session:
            response = await session.get(url)
            await read(response.content.read)
            response.close()
    assert [True, False] == in_use
