"""The app that ``test_worker_count_in_servers`` starts. It responds with its pid and the worker count."""

import logging
import os
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from ezthrottle_provider import ASGIFairQueue, Provider, WSGIFairQueue

__all__ = ["asgi", "wsgi"]

logging.basicConfig(level=logging.INFO)
provider = Provider()


def response_body() -> bytes:
    return f"{os.getpid()} {provider.runtime.hosting.processes}".encode()


def wsgi_app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    start_response("200 OK", [])
    return [response_body()]


async def asgi_app(scope: dict[str, Any], receive: Callable[..., Any], send: Callable[..., Awaitable[None]]) -> None:
    if scope["type"] == "lifespan":
        for event in ("startup", "shutdown"):
            await receive()
            await send({"type": f"lifespan.{event}.complete"})
    else:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": response_body()})


asgi = ASGIFairQueue(asgi_app, provider=provider)
wsgi = WSGIFairQueue(wsgi_app, provider=provider)
