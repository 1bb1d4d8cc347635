"""The HTTP/1.1 transport: keep-alive connections, large bodies, invalid headers and timeouts."""

import asyncio
from math import inf
from typing import Any

import pytest

from ezthrottle_provider.outbound.http.client import Deadlines, HTTPTransport
from ezthrottle_provider.outbound.http.models import Failure, RawResponse, Request, TooLateError
from ezthrottle_provider.outbound.http.ssrf import AddressGuard
from testsupport.outbound.malformed_servers import MalformedServer, malformed_server, raw_response, sends

OK = raw_response("Content-Length: 2", body=b"ok")
OK_RESPONSE = RawResponse(200, (("Content-Length", "2"),), b"ok")
LOST = Failure("connection_lost")


async def send(*requests: Request) -> list[RawResponse | Failure]:
    """Send requests one after another, over the same connection as far as it is kept."""
    transport = HTTPTransport(AddressGuard(allow_private=True), user_agent="tests")
    try:
        return [await transport.send(request) for request in requests]
    finally:
        await transport.close()


def request(server: MalformedServer, method: str = "GET", **more: Any) -> Request:
    return Request(method, server.url, more.pop("headers", ()), more.pop("body", b""), 5.0, **more)


def every_other(server: MalformedServer) -> list[bytes]:
    """Answer and keep the connection, but close it at the next request."""
    if len(server.requests) % 2:
        return [OK]
    raise ConnectionError


@pytest.mark.parametrize(
    ("method", "second", "received"), [("GET", OK_RESPONSE, 3), ("PUT", OK_RESPONSE, 3), ("POST", LOST, 2)]
)
async def test_only_an_idempotent_request_is_resent_after_a_stale_connection(
    method: str, second: RawResponse | Failure, received: int
) -> None:
    with malformed_server(every_other, keep_alive=True) as server:
        assert await send(request(server, method), request(server, method)) == [OK_RESPONSE, second]
        assert len(server.requests) == received


async def test_a_request_that_closes_connections_is_resent_only_once() -> None:
    def respond(server: MalformedServer) -> list[bytes]:
        if any(b"poison" in received for received in server.requests):
            raise ConnectionError
        server.pause(0.1)  # so that each has a connection of its own
        return [OK]

    with malformed_server(respond, keep_alive=True) as server:
        transport = HTTPTransport(AddressGuard(allow_private=True), user_agent="tests")
        assert await asyncio.gather(*(transport.send(request(server)) for _ in range(5))) == [OK_RESPONSE] * 5
        assert await transport.send(request(server, headers=(("X", "poison"),))) == LOST
        await transport.close()
        assert sum(b"poison" in received for received in server.requests) == 2


async def test_a_request_on_a_new_connection_is_not_resent() -> None:
    with malformed_server(sends()) as server:
        assert await send(request(server)) == [LOST]
        assert len(server.requests) == 1


@pytest.mark.parametrize(
    "header", [("X", "a\r\nEvil: 1"), ("X", "a\nEvil: 1"), ("X\r\nEvil", "1"), ("X", "a\0"), ("X", "\ud800")]
)
async def test_a_header_with_control_characters_is_never_sent(header: tuple[str, str]) -> None:
    with malformed_server(sends(OK)) as server:
        assert await send(request(server, headers=(header,))) == [Failure("unreadable", maybe_sent=False, final=True)]
        assert server.requests == []


async def test_a_request_has_its_headers_its_body_and_a_user_agent() -> None:
    body = bytes(range(256)) * 2_000
    with malformed_server(sends(OK)) as server:
        assert await send(request(server, "POST", body=body, headers=(("accept", "text/html"), ("X", "1")))) == [
            OK_RESPONSE
        ]
        head, _, received = server.requests[0].partition(b"\r\n\r\n")
    assert received == body
    lines = head.decode().split("\r\n")
    assert lines[0] == "POST / HTTP/1.1"
    assert {"User-Agent: tests", "accept: text/html", "X: 1", f"Content-Length: {len(body)}"} < set(lines)
    names = [line.partition(":")[0].lower() for line in lines[1:]]
    assert len(names) == len(set(names))


async def test_before_send_can_stop_a_request_without_losing_the_connection() -> None:
    received = []

    async def allow() -> None:
        received.append(len(server.requests))

    async def reject() -> None:
        raise TooLateError

    with malformed_server(sends(OK), keep_alive=True) as server:
        stopped = Failure("too_late", maybe_sent=False)
        sent = await send(
            request(server, before_send=allow),
            request(server, before_send=reject),
            request(server, before_send=allow),
        )
        assert sent == [OK_RESPONSE, stopped, OK_RESPONSE]
        assert (received, server.connections) == ([0, 1], 1)


async def test_a_proxy_receives_the_absolute_url(closed_url: str) -> None:
    with malformed_server(sends(OK), keep_alive=True) as proxy:
        proxied = Request("GET", f"{closed_url}/path?a=b#c", (), b"", 5.0, proxy=proxy.url)
        assert await send(proxied, proxied) == [OK_RESPONSE, OK_RESPONSE]
        assert proxy.connections == 1
        host = closed_url.removeprefix("http://")
        for received in proxy.requests:
            assert received.startswith(f"GET {closed_url}/path?a=b HTTP/1.1\r\nHost: {host}\r\n".encode())


class FakeLoop:
    """As much of an event loop as a timer needs."""

    now = 0.0
    timer_at = inf

    def time(self) -> float:
        return self.now

    def call_at(self, at: float, callback: Any) -> FakeLoop:
        self.timer_at = at
        self.callback = callback
        return self

    def cancel(self) -> None:
        self.timer_at = inf

    def advance_to(self, now: float) -> None:
        while self.timer_at <= now:
            self.now = self.timer_at
            self.timer_at = inf
            self.callback()
        self.now = now


class RecordingTimeout(asyncio.Timeout):
    ended_at = inf

    def __init__(self) -> None:
        super().__init__(None)

    def reschedule(self, when: float | None) -> None:
        assert when is not None
        self.ended_at = when


def test_each_timeout_expires_at_its_deadline_unless_dropped() -> None:
    loop = FakeLoop()
    deadlines = Deadlines(loop)  # type: ignore[arg-type]
    long, dropped, short, later = timeouts = [RecordingTimeout() for _ in range(4)]
    deadlines.set(long, 30.0)
    deadlines.set(dropped, 2.0)
    deadlines.set(short, 1.0)
    loop.advance_to(0.5)
    deadlines.drop(dropped)
    deadlines.set(later, 3.0)
    loop.advance_to(100.0)
    assert [timeout.ended_at for timeout in timeouts] == [30.0, inf, 1.0, 3.5]
    assert loop.timer_at == inf
