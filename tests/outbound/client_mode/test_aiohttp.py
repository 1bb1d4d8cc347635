"""The middleware for aiohttp keeps the limits, retries what is safe, and leaves each body to the application."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from ezthrottle_provider.aiohttp import EZThrottleMiddleware
from ezthrottle_provider.errors import HostRefusedError, TurnTimeoutError
from testsupport.outbound.fake_api import API, closed_port


def session_with(**options: Any) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(middlewares=[EZThrottleMiddleware(**{"rps": 1_000, **options})])


def rejection() -> web.Response:
    return web.Response(status=429, headers={"Retry-After": "0.01"})


@pytest.mark.parametrize("kind", ["json", "file", "form", "generator"])
async def test_a_rejected_body_is_sent_again_whole_or_not_at_all(destination: API, tmp_path: Path, kind: str) -> None:
    async def generate() -> AsyncIterator[bytes]:
        yield b"content"

    path = tmp_path / "upload"
    path.write_bytes(b"content" * 50_000)
    destination.responses.append(rejection())
    with path.open("rb") as file:
        bodies = {"json": {"json": "content"}, "file": {"data": file}, "form": {"data": {"upload": file}}}
        async with session_with() as session:
            response = await session.post(destination.url, **bodies.get(kind) or {"data": generate()})

    first, *others = [call.body for call in destination.calls]
    assert b"content" in first
    assert ((429, []) if kind == "generator" else (200, [first])) == (response.status, others)


@pytest.mark.parametrize(("status", "size"), [(200, 10), (200, 300_000), (403, 10), (403, 300_000)])
@pytest.mark.parametrize("is_chunked", [False, True])
async def test_an_inspected_body_can_still_be_streamed(
    destination: API, status: int, size: int, is_chunked: bool
) -> None:
    body = b'{"rows": "%s"}' % (b"x" * size)
    sent = web.Response(status=status, body=body, content_type="application/json")
    if is_chunked:
        sent.enable_chunked_encoding()
    destination.responses.append(sent)

    async with session_with() as session, session.get(destination.url) as response:
        assert body == b"".join([chunk async for chunk in response.content.iter_chunked(1_000)])


async def test_an_endless_json_stream_is_handed_over(destination: API) -> None:
    async def watch(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        await response.prepare(request)
        await response.write(b'{"event": 1}\n')
        await asyncio.Event().wait()
        return response

    destination.responses.append(watch)
    async with asyncio.timeout(20), session_with() as session, session.get(destination.url) as response:
        assert b'{"event": 1}\n' == await response.content.readline()


async def test_a_rate_limit_in_a_successful_body_is_retried(destination: API) -> None:
    destination.responses.append(web.json_response({"error": "ratelimited"}, headers={"Retry-After": "0.01"}))
    async with session_with() as session, session.post(destination.url) as response:
        assert (await response.json())["ok"]


async def test_a_models_usage_corrects_the_estimate(destination: API) -> None:
    async def complete(_: web.Request) -> web.Response:
        return web.json_response({"text": "x" * 20_000, "usage": {"prompt_tokens": 5, "completion_tokens": 5}})

    destination.always = complete
    prompt = {"model": "m", "max_tokens": 600, "messages": [{"role": "user", "content": "hello"}]}
    async with session_with(max_wait=5, destinations={"127.0.0.1": {"budget": ["1000 tokens/day"]}}) as session:
        for _ in range(3):
            async with session.post(f"{destination.url}/v1/chat/completions", json=prompt) as response:
                assert 20_000 == len((await response.json())["text"])


async def test_a_request_that_cannot_start_is_not_sent(destination: API) -> None:
    async with session_with(rps=0.01, allow_hosts=["127.0.0.1"]) as session:
        await session.get(destination.url)
        with pytest.raises(TurnTimeoutError):
            await session.get(destination.url)
        with pytest.raises(HostRefusedError):
            await session.get(destination.url.replace("127.0.0.1", "localhost"))
    assert 1 == len(destination.calls)


@pytest.mark.usefixtures("short_backoff")
async def test_a_post_is_repeated_only_if_it_was_not_sent(destination: API) -> None:
    attempts = []

    async def count(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        attempts.append(request.url.port)
        return await handler(request)

    async def hang_up(request: web.Request) -> web.Response:
        request.transport.abort()
        return web.Response()

    destination.always = hang_up
    async with aiohttp.ClientSession(middlewares=[EZThrottleMiddleware(rps=1_000), count]) as session:
        with pytest.raises(aiohttp.ClientConnectionError):
            await session.post(destination.url)
        assert 1 == len(attempts)
        with closed_port() as url, pytest.raises(aiohttp.ClientConnectorError):
            await session.post(url)
    assert len(attempts) > 2
