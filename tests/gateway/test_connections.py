"""Early answers, HTTP/1.0 and offers of other protocols, where the generated exchanges do not reach."""

import asyncio
import socketserver
import threading
from contextlib import closing
from http.client import HTTPConnection

import pytest

from .harness import LLAMA, GatewayHarness, hang


class Refusing(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        while self.rfile.readline().strip():
            pass
        self.wfile.write(b"HTTP/1.1 401 No\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno")


@pytest.mark.parametrize("connection", ["keep-alive", "close"])
async def test_the_refusal_of_an_unread_upload_reaches_the_client(harness: GatewayHarness, connection: str) -> None:
    def upload() -> tuple[int, bytes]:
        with closing(HTTPConnection("127.0.0.1", gateway.port, timeout=60)) as client:
            client.request("POST", "/", bytes(5_000_000), {"connection": connection})
            response = client.getresponse()
            return response.status, response.read()

    server = harness.stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Refusing))
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, args=[0.01]).start()
    harness.stack.callback(server.shutdown)
    gateway = await harness.gateway(f"http://127.0.0.1:{server.server_address[1]}", max_body=2**30)
    assert {(401, b"no")} == {await asyncio.to_thread(upload) for _ in range(20)}


async def test_a_refusal_instead_of_100_continue_closes_the_connection(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((await harness.upstream()).url, max_body=1)
    response = await gateway.raw(b"PUT / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 413")
    assert b"connection: close" in response


async def test_an_http_1_0_client_needs_no_host(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((await harness.upstream(probe_responses=LLAMA)).url)
    assert (await gateway.raw(b"GET /v1/models HTTP/1.0\r\n\r\n")).startswith(b"HTTP/1.1 200")


async def test_an_http_1_0_client_can_tell_a_broken_stream(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((upstream := await harness.upstream(hang)).url)
    reader, writer = await asyncio.open_connection("127.0.0.1", gateway.port)
    harness.stack.callback(writer.close)
    writer.write(b"GET /stream HTTP/1.0\r\n\r\n")
    assert (await reader.readuntil(b"first")).endswith(b"\r\n\r\nfirst")

    upstream.requests[0].transport.close()
    with pytest.raises(ConnectionResetError):
        await reader.read()


async def test_pipelined_offers_of_h2c_are_served_without_a_warning(harness: GatewayHarness, caplog) -> None:
    gateway = await harness.gateway((await harness.upstream()).url)
    request = b"POST / HTTP/1.1\r\nHost: a\r\nConnection: %b\r\nUpgrade: h2c\r\nContent-Length: 4\r\n\r\necho"
    assert 3 == (await gateway.raw(request % b"upgrade" * 2 + request % b"upgrade, close")).count(b"\r\n\r\necho")
    assert not caplog.text
    assert 400 == await gateway.status("/", method="CONNECT")


async def test_bytes_beyond_ascii_are_escaped_in_the_url_only(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((upstream := await harness.upstream()).url)
    response = await gateway.raw("POST /?q=é HTTP/1.0\r\nContent-Length: 2\r\n\r\né".encode())
    assert response.endswith("é".encode())
    assert "/?q=%C3%A9" == upstream.requests[0].raw_path
