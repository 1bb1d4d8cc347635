"""The app that ``test_process_counts`` starts in each server: it answers with its process, and how many it knows of."""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from ezthrottle_provider import ASGIFairQueue, Provider, WSGIFairQueue

__all__ = ["asgi", "wsgi"]

logging.basicConfig(level=logging.INFO)
provider = Provider()


def answer() -> bytes:
    return f"{os.getpid()} {provider.hosting.processes}".encode()


def told(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    start_response("200 OK", [])
    return [answer()]


async def told_async(scope: dict[str, Any], receive: Callable[..., Any], send: Callable[..., Awaitable[None]]) -> None:
    if scope["type"] == "lifespan":
        for event in ("startup", "shutdown"):
            await receive()
            await send({"type": f"lifespan.{event}.complete"})
    else:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": answer()})


asgi = ASGIFairQueue(told_async, provider=provider)
wsgi = WSGIFairQueue(told, provider=provider)
