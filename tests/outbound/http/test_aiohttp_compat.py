"""The private names of aiohttp work as ``aiohttp_compat`` expects, and so does its fallback."""

import asyncio
import socket
from collections.abc import AsyncIterator

import aiohttp
import pytest
from aiohttp.client_proto import ResponseHandler

from ezthrottle_provider.outbound.http import aiohttp_compat
from testsupport.outbound.malformed_servers import malformed_server, raw_response, sends

# This is more than the buffers of a socket hold.
BODY_BYTES = 4 * 2**20

each_drain = pytest.mark.parametrize(
    "drain", [aiohttp_compat.drain, aiohttp_compat._drain_by_polling], ids=["aiohttp", "fallback"]
)


@pytest.fixture
async def connection() -> AsyncIterator[tuple[ResponseHandler, socket.socket]]:
    """A connection of aiohttp, and the socket at its other end."""
    loop = asyncio.get_running_loop()
    own, peer = socket.socketpair()
    with peer:
        peer.setblocking(False)
        transport, protocol = await loop.create_connection(lambda: ResponseHandler(loop), sock=own)
        yield protocol, peer
        transport.abort()
        await asyncio.sleep(0)


def test_the_installed_aiohttp_needs_no_fallback() -> None:
    assert ResponseHandler._drain_helper is aiohttp_compat.drain


@each_drain
async def test_drain_waits_until_the_peer_has_read(connection, drain) -> None:
    protocol, peer = connection
    protocol.transport.write(bytes(BODY_BYTES))
    draining = asyncio.create_task(drain(protocol))
    await asyncio.sleep(0.02)
    assert not draining.done()

    received = 0
    while received < BODY_BYTES:
        received += len(await asyncio.get_running_loop().sock_recv(peer, BODY_BYTES))
    await asyncio.wait_for(draining, 30)


@each_drain
async def test_drain_raises_on_a_lost_connection(connection, drain) -> None:
    protocol, _ = connection
    protocol.transport.abort()
    await asyncio.sleep(0)
    with pytest.raises(ConnectionResetError):
        await drain(protocol)


async def test_a_connector_uses_the_given_protocol_class() -> None:
    connections = []

    class RecordingProtocol(ResponseHandler):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            super().connection_made(transport)
            connections.append(self)

    connector = aiohttp.TCPConnector()
    aiohttp_compat.set_protocol_class(connector, RecordingProtocol, asyncio.get_running_loop())
    with malformed_server(sends(raw_response("Content-Length: 0"))) as server:
        async with aiohttp.ClientSession(connector=connector) as session, session.get(server.url) as response:
            assert 200 == response.status
    assert 1 == len(connections)
