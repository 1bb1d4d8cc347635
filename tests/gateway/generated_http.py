"""Generates HTTP exchanges from a seed, and plays both sides of them on sockets. h11 parses what arrives."""

import asyncio
import random
import socket
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import h11

Headers = list[tuple[bytes, bytes]]

METHODS = b"GET GET HEAD POST POST POST PUT PATCH DELETE OPTIONS PROPFIND".split()
SEGMENTS = [b"", *b"a Items 12 a%20b %7e %C3%A9 %ff a+b a%2Fb a%252Fb a;v=1 a%5Cb @me a:b .hidden a..b 100%25".split()]
QUERIES = [b"", b"", b"?", b"?a=1&a=2", b"?x=%2f&&y", b"?next=//b/../c;d", b"?a[]=1|2", b"?a?"]
STATUSES = [200, 200, 200, 201, 202, 204, 206, 299, 301, 304, 307, 400, 401, 404, 413, 416, 429, 500, 503]
SIZES = [0, 1, 100, 100, 5000, 70_000, 600_000]
COMMON_HEADERS = [
    [(b"X-Repeated", b"b"), (b"x-repeated", b"a"), (b"X-Repeated", b"b")],
    [(b"X-Empty", b"")],
    [(b"X-Latin", b"Ren\xe9\t\xc3\xa9")],
    [(b"X_Underscore", b"1")],
    [(b"X-Long", b"a" * 20_000)],
    [(b"X-%d" % number, b"1") for number in range(150)],
    [(b"Content-Encoding", b"gzip")],
    [(b"Content-Type", b"text/event-stream")],
    [(b"Proxy-Status", b"cache")],
]
REQUEST_HEADERS = [
    [(b"Range", b"bytes=0-9,-5"), (b"If-Range", b'"v1"')],
    [(b"Cookie", b"a=1"), (b"Cookie", b'b="2 3"')],
    [(b"Authorization", b"Basic YTpi")],
    [(b"Accept-Encoding", b"gzip, br")],
    [(b"Origin", b"https://app.example")],
    [(b"Connection", b"Upgrade, HTTP2-Settings"), (b"Upgrade", b"h2c"), (b"HTTP2-Settings", b"AAEAAEAA")],
    [(b"Connection", b"close")],
]
RESPONSE_HEADERS = [
    [(b"Content-Range", b"bytes 0-9/100"), (b"Accept-Ranges", b"bytes")],
    [(b"Set-Cookie", b"a=1; Path=/"), (b"Set-Cookie", b"b=2")],
    [(b"Location", b"https://other.example//a")],
    [(b"Link", b'</a?page=2>; rel="next"')],
    [(b"Server", b"one"), (b"Server", b"two")],
    [(b"ETag", b'"v1"'), (b"ETag", b'"v1"')],
    [(b"Retry-After", b"7"), (b"X-RateLimit-Remaining", b"3")],
    # Apache offers this in ordinary responses.
    [(b"Upgrade", b"h2,h2c"), (b"Connection", b"Upgrade")],
]


@dataclass
class Received:
    """A request or a response as its recipient saw it."""

    start: Any = None  # the method and the target, or the status
    headers: Headers = field(default_factory=list)
    body: bytes = b""
    is_complete: bool = False


class Exchange:
    """A request and its response."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._generate_request()
        self._generate_response()

    def _generate_request(self) -> None:
        choice = self._random.choice
        self.method = choice(METHODS)
        self.version = choice([b"1.1", b"1.1", b"1.1", b"1.0"])
        self._framings = ["length", "chunked"] if self.version == b"1.1" else ["length"]
        target = b"/" + b"/".join(self._random.choices(SEGMENTS, k=choice([1, 2, 3]))) + choice(QUERIES)

        headers = [(b"Host", b"localhost"), *self._some(REQUEST_HEADERS)]
        self.request_body = self._body(choice([*self._framings, "none"]), headers)
        self.expects_continue = bool(self.request_body) and self._random.random() < 0.3
        if self.expects_continue:
            headers.append((b"Expect", b"100-continue"))
        self.request_head = _head(b"%b %b HTTP/%b" % (self.method, target, self.version), headers)

    def _generate_response(self) -> None:
        choice = self._random.choice
        status = choice(STATUSES)
        framing = "none" if status == 204 else choice([*self._framings, "close"])
        is_early = self._random.random() < 0.4
        self.refuses_early = is_early and status >= 400
        self.accepts_early = is_early and status < 300 and framing != "close"
        self.closes = framing == "close" or self.refuses_early or self._random.random() < 0.2

        headers = self._some(RESPONSE_HEADERS)
        body = self._body(framing, headers)
        if self.closes:
            headers.append((b"Connection", b"close"))
        if self.method == b"HEAD" or status == 304:
            body = b""

        has_hints = self.version == b"1.1" and self._random.random() < 0.1
        hints = b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n" if has_hints else b""
        self.response = hints + _head(b"HTTP/1.1 %d Phrase" % status, headers) + body

    def _some(self, groups: list[Headers]) -> Headers:
        return [pair for group in [*COMMON_HEADERS, *groups] if self._random.random() < 0.2 for pair in group]

    def _body(self, framing: str, headers: Headers) -> bytes:
        """Return a body as it is sent, and add the header that delimits it."""
        body = b"" if framing == "none" else self._random.randbytes(self._random.choice(SIZES))
        if framing == "length":
            headers.append((b"Content-Length", b"%d" % len(body)))
        if framing != "chunked":
            return body

        headers.append((b"Transfer-Encoding", self._random.choice([b"chunked", b"Chunked"])))
        size = self._random.randint(len(body) // 20, len(body)) + 1
        extension = self._random.choice([b"", b";a=1"])
        chunks = [body[start : start + size] for start in range(0, len(body), size)]
        return b"".join(b"%X%b\r\n%b\r\n" % (len(chunk), extension, chunk) for chunk in [*chunks, b""])


def _head(first_line: bytes, headers: Headers) -> bytes:
    return b"\r\n".join([first_line, *(b"%b: %b" % pair for pair in headers), b"", b""])


class _Reader:
    """Reads one message. ``read`` returns the next bytes of the connection."""

    def __init__(self, role: Any, read: Any) -> None:
        self.parser = h11.Connection(role, max_incomplete_event_size=2**17)
        self._read = read

    async def event(self) -> Any:
        while (event := self.parser.next_event()) is h11.NEED_DATA:
            self.parser.receive_data(await self._read())
        return event

    async def read_body(self, received: Received) -> None:
        with suppress(h11.RemoteProtocolError, ConnectionError):
            while isinstance(event := await self.event(), h11.Data):
                received.body += event.data
            received.is_complete = True


class ScriptedUpstream:
    """Answers each request as ``exchange`` says, and puts what it has received into ``requests``."""

    def __init__(self) -> None:
        self.exchange: Exchange | None = None
        self.requests: asyncio.Queue[Received] = asyncio.Queue()

    async def serve(self, stream: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(ConnectionError, asyncio.CancelledError):
                while await self._answer(_Reader(h11.SERVER, lambda: stream.read(2**18)), writer):
                    pass
                # A reset would destroy the part of a large response that is still on its way.
                with suppress(OSError):
                    writer.write_eof()
                await stream.read()
        finally:
            writer.transport.abort()

    async def _answer(self, reader: _Reader, writer: asyncio.StreamWriter) -> bool:
        """Serve one request, and return whether another may follow."""
        head = await reader.event()
        exchange = self.exchange
        if not isinstance(head, h11.Request):
            return False
        # The gateway's probes come before the first exchange.
        if exchange is None:
            writer.write(b"HTTP/1.1 404 Not Found\r\nConnection: close\r\n\r\n")
            return False

        received = Received((head.method, head.target), list(head.headers))
        if reader.parser.they_are_waiting_for_100_continue and not exchange.refuses_early:
            writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        if not (exchange.refuses_early or exchange.accepts_early):
            await reader.read_body(received)
        writer.write(exchange.response)
        if exchange.accepts_early:
            await reader.read_body(received)

        self.requests.put_nowait(received)
        return received.is_complete and not exchange.closes


class ScriptedClient:
    """Sends requests to a port, on one connection as long as HTTP allows that."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._socket: socket.socket | None = None

    async def send(self, exchange: Exchange) -> Received:
        loop = asyncio.get_running_loop()
        if self._socket is None:
            self._socket = socket.create_connection(("127.0.0.1", self._port))
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._socket.setblocking(False)
        reader = _Reader(h11.CLIENT, lambda: loop.sock_recv(self._socket, 2**18))
        reader.parser.send(h11.Request(method=exchange.method, target="/", headers=[("Host", "localhost")]))

        is_old = exchange.version == b"1.0"
        waits = exchange.expects_continue and not is_old
        first_part = exchange.request_head if waits else exchange.request_head + exchange.request_body
        uploading = asyncio.ensure_future(loop.sock_sendall(self._socket, first_part))
        while (head := await reader.event()).status_code < 200:
            assert not is_old, "HTTP/1.0 has no interim responses"
            if head.status_code == 100:
                await uploading
                uploading = asyncio.ensure_future(loop.sock_sendall(self._socket, exchange.request_body))

        received = Received(head.status_code, list(head.headers))
        assert not (is_old and b"transfer-encoding" in dict(received.headers)), "HTTP/1.0 has no chunks"
        await reader.read_body(received)
        await uploading
        if is_old or reader.parser.their_state is not h11.DONE:
            self.close()
        return received

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None
