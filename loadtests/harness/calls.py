"""Calls of an ASGI app without a server."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

__all__ = ["UNREACHED", "App", "call_at_once"]

UNREACHED: Final = 10**9  # requests per second, so that no limiter refuses anything here
_HEADERS: Final = [(b"host", b"api.test"), (b"user-agent", b"bench"), (b"accept", b"*/*")]

App = Callable[..., Awaitable[Any]]


async def call_at_once(app: App, keys: Iterable[bytes], *, clients: int) -> None:
    """Call an app once with each key; this many clients do it at once."""
    left = iter(keys)

    async def client() -> None:
        for key in left:
            await app(_scope([*_HEADERS, (b"x-api-key", key)]), _Client().receive, _send)

    async with asyncio.TaskGroup() as group:
        for _ in range(clients):
            group.create_task(client())


def _scope(headers: list[tuple[bytes, bytes]]) -> dict[str, Any]:
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": "1.1",
        "method": "GET",
        "scheme": "http",
        "path": "/x",
        "raw_path": b"/x",
        "query_string": b"",
        "root_path": "",
        "headers": headers,
        "client": ("203.0.113.9", 50000),
        "server": ("127.0.0.1", 80),
        "state": {},
    }


class _Client:
    """A client that sends a request without a body, and stays."""

    __slots__ = ("_has_sent",)

    def __init__(self) -> None:
        self._has_sent = False

    async def receive(self) -> dict[str, Any]:
        if self._has_sent:
            await asyncio.get_running_loop().create_future()
        self._has_sent = True
        return {"type": "http.request", "body": b"", "more_body": False}


async def _send(message: Any) -> None:
    pass
