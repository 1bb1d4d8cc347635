"""Ask an app that an example has made, ASGI or WSGI, in this process."""

import asyncio
import inspect
from typing import Any

import httpx

__all__ = ["ask", "more_slots", "paced", "verifies"]


def ask(app: Any, path: str = "/", **headers: str) -> httpx.Response:
    """Return an app's answer; ``x_api_key="..."`` is a header."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    if not any(map(inspect.iscoroutinefunction, (app, type(app).__call__))):
        with httpx.Client(transport=httpx.WSGITransport(app), base_url="http://localhost") as client:
            return client.get(path, headers=named)

    async def ask_async() -> httpx.Response:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
            return await client.get(path, headers=named)

    return asyncio.run(ask_async())


def paced(response: Any) -> bool:
    """Tell whether a response says how fast its customer may go: it has been through the queue."""
    return "x-ezthrottle-rps" in response.headers


def more_slots(known: Any, stranger: Any) -> None:
    """Check that the first answer went to a verified customer, the second to a stranger: they get a part only."""
    shown = [int(answer.headers["x-ezthrottle-max-concurrent"]) for answer in (known, stranger)]
    assert shown[0] > shown[1], shown


def verifies(app: Any) -> None:
    """Check that an app knows the key of ``myapp.auth``, and no other."""
    more_slots(*(ask(app, x_api_key=key, authorization=f"Bearer {key}") for key in ("key-of-anna", "made-up")))
