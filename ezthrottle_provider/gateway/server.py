"""Runs the gateway on uvicorn, with the limits that uvicorn leaves to a proxy in front of it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import uvicorn
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from .app import Gateway
from .forwarding import MAX_HEAD_BYTES


class BoundedProtocol(HttpToolsProtocol):
    """Closes a connection whose headers do not end, or whose client stalls for longer than it may be idle."""

    _head_bytes = 0  # received since the last complete headers or part of a body
    _deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self.data_received(b"")

    def data_received(self, data: bytes) -> None:
        self._head_bytes += len(data)
        super().data_received(data)
        if self._head_bytes > 2 * MAX_HEAD_BYTES:
            self.transport.abort()
        elif not self._deadline and self in self.connections and (not self.cycle or self.cycle.response_complete):
            self._deadline = self.loop.call_later(self.timeout_keep_alive, self.transport.abort)

    def on_headers_complete(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        self._head_bytes, self._deadline = 0, None
        self.scope["headers"] = list(self.headers)  # uvicorn appends the trailers to its own list
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._write_deadline = self.loop.call_later(self.timeout_keep_alive, self.transport.abort)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._write_deadline.cancel()


def make_server(gateway: Gateway, host: str, port: int) -> uvicorn.Server:
    with suppress(ImportError, ValueError):  # a stream takes two descriptors, and the usual limit is 1,024
        import resource  # not on Windows

        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    options: dict[str, Any] = dict.fromkeys(("proxy_headers", "server_header", "date_header", "access_log"), False)
    options["log_level"] = "warning"  # below it, uvicorn logs the URLs of WebSockets, which may hold a key
    options |= {"timeout_keep_alive": 75, "timeout_graceful_shutdown": 60}  # load balancers keep connections for 60 s
    return uvicorn.Server(uvicorn.Config(gateway, host, port, http=BoundedProtocol, log_config=None, **options))
