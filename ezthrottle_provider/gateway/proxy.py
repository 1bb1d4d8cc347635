"""The reverse proxy. HTTP uses aiohttp's connections directly: its session would change requests, and resend some."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any, Final

from aiohttp import ClientError, WSMsgType
from aiohttp.connector import Connection
from aiohttp.http import HttpProcessingError
from yarl import URL

from ezthrottle_provider.customers import Customer
from ezthrottle_provider.inbound.scope import CUSTOMER, Receive, Scope, Send

from .forwarding import CUSTOMER_HEADER, MAX_HEAD_BYTES, GatewayError, HeaderList, end_to_end
from .upstreams import Upstream, connect

_CLOSE_CODES: Final = {0: 1000, 1005: 1000, 1006: 1001}  # in place of those that may not be sent (RFC 6455, 7.4.1)
_LEFT: Final = 499  # nginx's status for a client that has left; it is never sent
_PARSING: Final = {"read_until_eof": True, "auto_decompress": False, "max_field_size": MAX_HEAD_BYTES}


class _Watchdog:
    """Aborts a connection that has been silent since ``active_at``. aiohttp would start a new timer for each chunk."""

    def __init__(self, transport: asyncio.WriteTransport, timeout_s: float) -> None:
        self._transport, self._timeout_s, self._loop = transport, timeout_s, asyncio.get_running_loop()
        self.active_at = time.monotonic()
        self.error: GatewayError | None = None  # why the connection was aborted
        self.timer = self._loop.call_later(timeout_s, self._check)

    def abort(self, status: int, detail: str) -> None:
        self.error = self.error or GatewayError(status, detail)
        self._transport.abort()

    def _check(self) -> None:
        if (silent_s := max(0.0, time.monotonic() - self.active_at)) < self._timeout_s:
            self.timer = self._loop.call_later(self._timeout_s - silent_s, self._check)
        else:
            self.abort(504, f"the upstream has the request, but is silent for {self._timeout_s} s")


@dataclass(eq=False)
class ReverseProxy:
    """An ASGI app that streams each request to one upstream, once. A client that leaves closes that connection."""

    upstreams: Sequence[Upstream]
    timeout_s: float
    max_body: int
    reuses_connections: bool = True

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            for _ in ("startup", "shutdown"):
                await send({"type": (await receive())["type"] + ".complete"})
            return
        target = scope["raw_path"] + (scope["query_string"] and b"?" + scope["query_string"])
        try:
            async with connect(self.upstreams) as (upstream, connection):
                if scope["type"] == "http":
                    await self._relay(scope, receive, send, upstream, connection, target)
                else:
                    connection.release()  # to the pool, where the session finds it
                    await _relay_websocket(scope, receive, send, upstream, target.decode())
        except GatewayError as error:
            await error.respond(scope, send)

    async def aclose(self) -> None:
        await asyncio.gather(*(upstream.session.close() for upstream in self.upstreams))

    async def _relay(
        self, scope: Scope, receive: Receive, send: Send, upstream: Upstream, connection: Connection, target: bytes
    ) -> None:
        protocol: Any = connection.protocol
        method, size, is_sent, is_started = scope["method"].encode(), 0, False, False
        watchdog = _Watchdog(protocol.transport, self.timeout_s)

        async def upload() -> None:  # ends when the client leaves, or has sent too much
            nonlocal size, is_sent
            is_chunked = (b"transfer-encoding", b"chunked") in scope["headers"]
            while "body" in (message := await receive()) and (size := size + len(message["body"])) <= self.max_body:
                chunk, is_sent = message["body"], not message["more_body"]
                if is_chunked:
                    chunk = (chunk and b"%x\r\n%b\r\n" % (len(chunk), chunk)) + b"0\r\n\r\n" * is_sent
                if chunk and protocol.is_connected():  # without a connection, reading the response fails
                    protocol.transport.write(chunk)
                    watchdog.active_at = time.monotonic()
                    with suppress(OSError):
                        await protocol._drain_helper()
            if size > self.max_body:
                watchdog.abort(413, f"the body must not exceed {self.max_body:,} bytes")
            watchdog.abort(_LEFT, "the client has left")

        protocol.set_response_params(skip_payload=method == b"HEAD", **_PARSING)
        fields = b"".join([b"%b: %b\r\n" % pair for pair in [(b"host", upstream.host), *scope["headers"]]])
        protocol.transport.write(b"%b %b HTTP/1.1\r\n%b\r\n" % (method, target, fields))
        uploading = asyncio.create_task(upload())
        try:
            while (response := await protocol.read())[0].code < 200:
                pass
            head, body = response
            if head.code > 599:
                raise HttpProcessingError
            headers, is_started = _response_headers(scope, upstream, head.code, head.raw_headers), True
            await send({"type": "http.response.start", "status": head.code, "headers": headers})
            watchdog.active_at = time.monotonic()
            while (chunk := await body.readany()) and not body.at_eof():
                watchdog.active_at = inf  # a slow client is not a silent upstream
                await send({"type": "http.response.body", "body": chunk, "more_body": True})
                watchdog.active_at = time.monotonic()
        except (ClientError, HttpProcessingError, OSError):
            watchdog.abort(502, "the upstream has the request, but sent no valid response")
        finally:
            uploading.cancel()
            watchdog.timer.cancel()
        if watchdog.error is not None:
            if is_started or watchdog.error.args[0] == _LEFT:
                return  # the server cuts the connection, so a client knows that the response is incomplete
            raise watchdog.error
        if is_sent and self.reuses_connections:
            connection.release()
        await send({"type": "http.response.body", "body": chunk})


def _response_headers(scope: Scope, upstream: Upstream, status: int, raw: HeaderList) -> HeaderList:
    """Return the headers for the client, and tell the queue whom the upstream has named: ``anna; tier=pro``."""
    headers, origin = [], upstream.url.encode() + b"/"
    for name, value in end_to_end([(name.lower(), value) for name, value in raw]):
        if name == CUSTOMER_HEADER:
            with suppress(ValueError):
                account, _, tier = map(str.strip, value.decode().partition(";"))
                scope.setdefault(CUSTOMER, Customer(account, tier=tier.removeprefix("tier=")) if tier else account)
        elif name == b"location" and value.startswith(origin):
            headers.append((name, b"/" + value.removeprefix(origin).lstrip(b"/\\")))
        elif name != b"content-length" or status not in (204, 304):  # uvicorn would expect a body
            headers.append((name, value))
    return headers


async def _relay_websocket(scope: Scope, receive: Receive, send: Send, upstream: Upstream, target: str) -> None:
    async def upload() -> None:
        with suppress(OSError):
            while (message := await receive())["type"] != "websocket.disconnect":
                if (data := message.get("text", message.get("bytes"))) is not None:
                    await (socket.send_str(data) if isinstance(data, str) else socket.send_bytes(data))
            await socket.close(code=_CLOSE_CODES.get(message["code"]) or message["code"])

    headers = [(name.decode(), value.decode(errors="replace")) for name, value in scope["headers"]]
    protocols = [one.strip() for name, value in headers if name == "sec-websocket-protocol" for one in value.split(",")]
    headers = [pair for pair in headers if not pair[0].startswith("sec-websocket-")]
    url = URL(upstream.url + target, encoded=True)
    async with upstream.session.ws_connect(url, headers=headers, protocols=protocols) as socket:
        await send({"type": "websocket.accept", "subprotocol": socket.protocol})
        uploading = asyncio.create_task(upload())
        with suppress(OSError):  # the client has left
            while (got := await socket.receive()).type in (WSMsgType.TEXT, WSMsgType.BINARY):
                await send({"type": "websocket.send", "text" if got.type is WSMsgType.TEXT else "bytes": got.data})
            code = socket.close_code or 0
            await send({"type": "websocket.close", "code": _CLOSE_CODES.get(code, code), "reason": got.extra})
        await uploading
