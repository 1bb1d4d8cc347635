"""A WebSocket's handshake passes with its headers, and its messages have one size limit."""

import asyncio

import pytest
from aiohttp import web
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from ezthrottle_provider.gateway.websocket import MAX_MESSAGE_BYTES

from .harness import GatewayHarness, hang

HANDSHAKE = (
    b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
)


async def test_cookies_the_host_and_a_close_reason_pass(harness: GatewayHarness) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        socket = web.WebSocketResponse()
        socket.headers.extend([("set-cookie", "a=1"), ("set-cookie", "b=2")])
        await socket.prepare(request)
        reason.set_result((await socket.receive()).extra)
        return socket

    reason = asyncio.Future()
    gateway = await harness.gateway((upstream := await harness.upstream(handler)).url, preserves_host=True)
    host = f"127.0.0.1:{gateway.port}"
    async with connect(f"ws://{host}", additional_headers={"cookie": 'z={"a": 1}; c=3'}) as socket:
        assert ["a=1", "b=2"] == socket.response.headers.get_all("set-cookie")
        await socket.close(reason="done")
    headers = upstream.requests[0].headers
    assert ['z={"a": 1}; c=3', host, "done"] == [headers["cookie"], headers["host"], await reason]


@pytest.mark.parametrize("status", [200, 302, 401])
async def test_a_refusal_of_the_handshake_reaches_the_client(harness: GatewayHarness, status: int) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(status=status, text="log in", headers={"location": "/login", "set-cookie": "a=1"})

    gateway = await harness.gateway((upstream := await harness.upstream(handler)).url)
    first, *lines = (await gateway.raw(HANDSHAKE)).split(b"\r\n")
    assert (status, 1) == (int(first[9:12]), len(upstream.requests))
    assert {b"location: /login", b"set-cookie: a=1", b"log in"} < set(lines)


async def test_an_unanswered_handshake_gives_504(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((await harness.upstream(hang)).url, timeout_s=0.05)
    assert (await gateway.raw(HANDSHAKE)).startswith(b"HTTP/1.1 504")


@pytest.mark.slow
@pytest.mark.parametrize("sender", ["client", "upstream"])
async def test_both_directions_have_the_same_size_limit(harness: GatewayHarness, sender: str) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        await (socket := web.WebSocketResponse(max_msg_size=0)).prepare(request)
        async for message in socket:
            await socket.send_bytes(too_large if message.data == "more" else message.data[:MAX_MESSAGE_BYTES])
        return socket

    too_large = bytes(MAX_MESSAGE_BYTES + 1)
    gateway = await harness.gateway((await harness.upstream(handler)).url)
    async with connect(f"ws://127.0.0.1:{gateway.port}", max_size=None) as socket:
        await socket.send(too_large[1:])
        assert MAX_MESSAGE_BYTES == len(await socket.recv())
        await socket.send(too_large if sender == "client" else "more")
        with pytest.raises(ConnectionClosed, match="1009"):
            await socket.recv()
