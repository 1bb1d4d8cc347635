"""The transports find a rate-limit error in any form of body, buffer no stream, and resend files."""

import asyncio
import gzip
import io
import os
from collections.abc import Callable, Sequence
from typing import Any

import anyio
import httpx
import httpx2
import pytest
import requests
import trio
from aiohttp import web

from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.outbound.fake_api import API, Handler

RATE_LIMIT_ERROR = b'{"ok": false, "error": "ratelimited"}\n'
RESULT = b'{"ok": true, "text": "%s"}' % (b"a" * 200_000)
Put = Callable[..., tuple[int, bytes]]
"""Sends a PUT with a body; returns the status and the response's body, or its first chunk if ``stream`` is set."""


def by_httpx(library: Any) -> Put:
    def put(url: str, body: Any = b"", *, stream: bool = False) -> tuple[int, bytes]:
        client = library.Client(transport=EZThrottleTransport(rps=10_000))
        with client, client.stream("PUT", url, content=body) as response:
            return response.status_code, next(response.iter_bytes()) if stream else response.read()

    return put


def by_async_httpx(library: Any, run: Callable[[Any], Any]) -> Put:
    def put(url: str, body: Any = b"", *, stream: bool = False) -> Any:
        async def main() -> tuple[int, bytes]:
            client = library.AsyncClient(transport=AsyncEZThrottleTransport(rps=10_000))
            content = body if isinstance(body, bytes) else (trio if run is trio.run else anyio).wrap_file(body)
            async with client, client.stream("PUT", url, content=content) as response:
                return response.status_code, await (anext(response.aiter_bytes()) if stream else response.aread())

        return run(main)

    return put


def by_requests(url: str, body: Any = b"", *, stream: bool = False) -> tuple[int, bytes]:
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(rps=10_000))
        with session.put(url, body, stream=stream, timeout=5) as response:
            return response.status_code, next(response.iter_content(None)) if stream else response.content


CLIENTS = {
    "httpx": by_httpx(httpx),
    "httpx2": by_httpx(httpx2),
    "asyncio": by_async_httpx(httpx2, lambda main: asyncio.run(main())),
    "trio": by_async_httpx(httpx, trio.run),
    "requests": by_requests,
}


def chunked(chunks: Sequence[bytes], headers: dict[str, str], *, ends: bool = True) -> Handler:
    async def respond(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "application/json", **headers})
        await response.prepare(request)
        for chunk in chunks:
            await response.write(chunk)
        if not ends:
            await asyncio.Event().wait()
        return response

    return respond


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("encoding", ["identity", "gzip"])
def test_chunked_rate_limit_error_is_retried_and_result_is_intact(destination: API, client: str, encoding: str) -> None:
    for body, size, headers in ((RATE_LIMIT_ERROR, 3, {"Retry-After": "0.01"}), (RESULT, 5_000, {})):
        raw = gzip.compress(body) if encoding == "gzip" else body
        chunks = [raw[start : start + size] for start in range(0, len(raw), size)]
        destination.responses.append(chunked(chunks, {"Content-Encoding": encoding, **headers}))
    assert (200, RESULT) == CLIENTS[client](destination.url)


@pytest.mark.parametrize("client", ["httpx", "asyncio", "requests"])
def test_streamed_response_is_not_buffered(destination: API, client: str) -> None:
    for start in (b'{"type": "ADDED", "error": null}\n', b'[{"text": "a"}', b'{"rows": [', b"\r\n"):
        destination.responses.append(chunked([start], {}, ends=False))
        assert (200, start) == CLIENTS[client](destination.url, stream=True)
    destination.responses.append(chunked([b"{"], {"Content-Type": "application/x-ndjson"}, ends=False))
    assert (200, b"{") == CLIENTS[client](destination.url, stream=True)


@pytest.mark.parametrize("client", CLIENTS)
def test_file_is_resent_from_its_initial_position(destination: API, client: str) -> None:
    file = io.BytesIO(b"skipped" + b"abc\n" * 100)
    file.seek(0 if client == "httpx" else 7)  # httpx declares the length of the whole file
    expected = file.getvalue()[file.tell() :]
    destination.responses.append(web.Response(status=429, headers={"Retry-After": "0.01"}))
    assert 200 == CLIENTS[client](destination.url, file)[0]
    assert [expected] * 2 == [call.body for call in destination.calls]


@pytest.mark.parametrize("client", ["asyncio", "trio", "requests"])  # httpx declares a length of 0 for a pipe
def test_a_pipe_is_sent_once(destination: API, client: str) -> None:
    reader, writer = os.pipe()
    os.write(writer, b"abc")
    os.close(writer)
    destination.responses.append(web.Response(status=429, headers={"Retry-After": "0.01"}))
    with os.fdopen(reader, "rb") as pipe:
        assert 429 == CLIENTS[client](destination.url, pipe)[0]
    assert [b"abc"] == [call.body for call in destination.calls]
