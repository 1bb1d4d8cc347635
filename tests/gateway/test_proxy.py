"""The gateway relays requests unchanged and once, and says what happened when it cannot."""

import asyncio
import gzip

import aiohttp
import pytest
from aiohttp import web

from testsupport.helpers import soon

from .harness import LLAMA, OLLAMA, GatewayHarness, Handler, hang


def writes(response: bytes) -> Handler:
    """Return a handler that writes these bytes, and closes its connection."""

    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        request.transport.write(response)
        request.transport.close()
        return await asyncio.Future()

    return handler


async def test_a_request_and_its_response_pass_unchanged(harness: GatewayHarness) -> None:
    compressed = gzip.compress(b"hello")

    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        headers = [("set-cookie", "a=1"), ("set-cookie", "b=2"), ("content-encoding", "gzip"), ("x-hop", "1")]
        headers += [("connection", "x-hop"), ("location", f"{upstream.url}//next")]
        return web.Response(status=302, body=compressed, headers=headers)

    gateway = await harness.gateway((upstream := await harness.upstream(handler)).url)
    request = b"GET /a%7eb%20?x=%2f&&y HTTP/1.1\r\nHost: api\r\nConnection: close\r\nX-Name: Ren\xe9\r\n\r\n"
    for _ in range(2):  # the second has no cookie, and uses the same connection
        head, _, body = (await gateway.raw(request)).partition(b"\r\n\r\n")
    assert ["/a%7eb%20?x=%2f&&y"] * 2 == [one.raw_path for one in upstream.requests]
    assert 1 == len({one.protocol for one in upstream.requests})
    forwarded = {b"x-forwarded-for": b"127.0.0.1", b"x-forwarded-host": b"api", b"x-forwarded-proto": b"http"}
    assert {b"host": upstream.url[7:].encode(), b"x-name": b"Ren\xe9", **forwarded} == upstream.headers
    assert compressed == body
    assert {b"set-cookie: a=1", b"set-cookie: b=2", b"location: /next"} < set(head.split(b"\r\n"))
    assert b"x-hop" not in head


async def test_both_bodies_stream_at_once(harness: GatewayHarness) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        await (response := web.StreamResponse()).prepare(request)
        async for chunk in request.content.iter_any():
            await response.write(chunk.upper())
        return response

    async def body():
        yield b"ping"
        yield await second_chunk

    gateway = await harness.gateway((await harness.upstream(handler)).url)
    second_chunk = asyncio.Future()
    async with gateway.client.post("/", data=body()) as response:
        assert b"PING" == await response.content.readexactly(4)
        second_chunk.set_result(b"pong")
        assert b"PONG" == await response.read()


@pytest.mark.parametrize(
    ("method", "response", "expected"),
    [
        ("GET", b"HTTP/1.0 200 OK\r\n\r\nuntil the end", (200, b"until the end")),
        ("GET", b"HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", (200, b"ok")),
        ("GET", b"HTTP/1.1 304 Same\r\nContent-Length: 5\r\n\r\n", (304, b"")),
        ("HEAD", b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n", (200, b"")),
    ],
)
async def test_each_framing_of_a_response_is_understood(
    harness: GatewayHarness, method, response, expected, caplog
) -> None:
    gateway = await harness.gateway((await harness.upstream(writes(response))).url)
    async with gateway.client.request(method, "/") as received:
        assert expected == (received.status, await received.read())
    assert not caplog.text


@pytest.mark.parametrize("response", [b"", b"SSH-2.0\r\n\r\n", b"HTTP/1.1 999 What\r\n\r\n"])
async def test_a_request_that_reached_an_upstream_is_never_retried(harness: GatewayHarness, response: bytes) -> None:
    upstreams = [await harness.upstream(writes(response)) for _ in range(2)]
    gateway = await harness.gateway(*(one.url for one in upstreams))
    assert (502, "the upstream has the request, but sent no valid response") == await gateway.problem("GET", "/")
    assert [1, 0] == [len(one.requests) for one in upstreams]


@pytest.mark.parametrize("rest", [b"Content-Length: 9\r\n\r\nhalf", b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n"])
async def test_a_truncated_response_aborts_the_client_connection(harness: GatewayHarness, rest: bytes) -> None:
    gateway = await harness.gateway((await harness.upstream(writes(b"HTTP/1.1 200 OK\r\n" + rest))).url)
    async with gateway.client.post("/") as response:
        with pytest.raises(aiohttp.ClientPayloadError):
            await response.read()


async def test_a_silent_upstream_gives_504(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((upstream := await harness.upstream(hang)).url, timeout_s=0.05)
    assert (504, "the upstream has the request, but is silent for 0.05 s") == await gateway.problem("POST", "/")
    await soon(lambda: not upstream.running)


async def test_a_stalled_close_delimited_stream_aborts_the_client_connection(harness: GatewayHarness) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        request.transport.write(b"HTTP/1.1 200 OK\r\n\r\nfirst")
        return await asyncio.Future()

    gateway = await harness.gateway((await harness.upstream(handler)).url, timeout_s=0.5)
    async with gateway.client.post("/") as response:
        with pytest.raises(aiohttp.ClientPayloadError):
            await response.read()


@pytest.mark.timed
async def test_a_stream_may_last_longer_than_the_timeout(harness: GatewayHarness) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        await (response := web.StreamResponse()).prepare(request)
        for _ in range(20):
            await response.write(b".")
            await asyncio.sleep(0.05)
        return response

    gateway = await harness.gateway((await harness.upstream(handler)).url, timeout_s=0.4)
    async with gateway.client.post("/") as response:
        assert b"." * 20 == await response.read()


async def test_requests_go_to_the_least_busy_upstream_that_accepts(harness: GatewayHarness, closed_url: str) -> None:
    upstreams = [await harness.upstream(hang) for _ in range(2)]
    gateway = await harness.gateway(closed_url.rstrip("/"), *(one.url for one in upstreams), slots=9)
    streams = [await gateway.client.post("/stream") for _ in range(4)]
    assert [2, 2] == [one.running for one in upstreams]
    for stream in streams:
        stream.close()


@pytest.mark.parametrize("path", ["/", "/stream"])
async def test_a_client_disconnect_cancels_the_upstream_request_and_frees_its_slot(
    harness: GatewayHarness, path: str
) -> None:
    gateway = await harness.gateway((upstream := await harness.upstream(hang)).url, slots=1)
    pending = asyncio.create_task(gateway.status(path))
    await soon(lambda: upstream.running)
    pending.cancel()
    await soon(lambda: not upstream.running and not gateway.pool.in_flight)


async def test_a_websocket_passes_messages_and_close_codes_both_ways(harness: GatewayHarness) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        await (socket := web.WebSocketResponse(protocols=["chat"])).prepare(request)
        async for message in socket:
            if message.data == "bye":
                await socket.close(code=4001, message=b"done")
            else:
                await (socket.send_str if isinstance(message.data, str) else socket.send_bytes)(message.data)
        codes.append(socket.close_code)
        return socket

    codes = []
    gateway = await harness.gateway((await harness.upstream(handler)).url, slots=1)
    async with gateway.client.ws_connect("/", protocols=["other", "chat"]) as socket:
        await socket.send_str("é")
        await socket.send_bytes(b"\xff")
        assert ["chat", "é", b"\xff"] == [socket.protocol, await socket.receive_str(), await socket.receive_bytes()]
        await socket.close(code=4000)
    await soon(lambda: codes == [4000])
    async with gateway.client.ws_connect("/") as socket:
        await socket.send_str("bye")
        assert (aiohttp.WSMsgType.CLOSE, 4001, "done") == tuple(await socket.receive())


@pytest.mark.parametrize(
    ("response", "status"),
    [(b"HTTP/1.1 403 No\r\n\r\n", 403), (b"HTTP/1.1 101 Without a key\r\n\r\n", 502), (b"", 502)],
)
async def test_a_websocket_that_is_not_accepted_is_tried_once(
    harness: GatewayHarness, response: bytes, status: int
) -> None:
    gateway = await harness.gateway((upstream := await harness.upstream(writes(response))).url)
    with pytest.raises(aiohttp.WSServerHandshakeError) as raised:
        await gateway.client.ws_connect("/")
    assert (status, 1) == (raised.value.status, len(upstream.requests))


@pytest.mark.parametrize(
    ("probes", "server", "is_reused"), [(OLLAMA, "any", True), (LLAMA, "any", False), (OLLAMA, "llama.cpp", False)]
)
async def test_a_connection_is_reused_except_at_llama_cpp(harness, monkeypatch, probes, server, is_reused) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(headers={"Server": server})

    monkeypatch.setattr("ezthrottle_provider.gateway.upstreams._MAX_IDLE_S", 60.0)
    upstream = await harness.upstream(handler, probes)
    gateway = await harness.gateway(upstream.url, slots=1)
    for _ in range(2):
        assert 200 == await gateway.status("/v1/completions", method="POST")

    first, second = upstream.requests
    assert is_reused == (first.protocol is second.protocol)
