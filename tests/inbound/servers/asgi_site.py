"""The app that ``test_lifecycles`` starts in each ASGI server; its config is the file beside it.

The file ``arrived`` gets a byte for each request, and ``/slow`` ends when there is a file ``released``.
"""

from pathlib import Path

import anyio
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import FileResponse, PlainTextResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from starlette_ezthrottle import FairQueueMiddleware

__all__ = ["app"]


async def home(request: Request) -> PlainTextResponse:
    return PlainTextResponse("ok")


async def slow(request: Request) -> PlainTextResponse:
    while not Path("released").exists():  # noqa: ASYNC110, ASYNC240 - another process makes it
        await anyio.sleep(0.02)
    return PlainTextResponse("late")


async def endless(request: Request) -> PlainTextResponse:
    await anyio.sleep_forever()
    raise AssertionError


async def count(request: Request) -> PlainTextResponse:
    counted.append(1)
    return PlainTextResponse(str(len(counted)))


async def file(request: Request) -> FileResponse:
    return FileResponse("large")


def note_arrivals(app: ASGIApp) -> ASGIApp:
    async def noted(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            arrived.write(b".")
        await app(scope, receive, send)

    return noted


arrived = Path("arrived").open("ab", buffering=0)  # noqa: SIM115 - until the process ends
counted: list[int] = []
routes = {"/": home, "/count": count, "/slow": slow, "/endless": endless, "/file": file}
app = Starlette(routes=[Route(path, handler) for path, handler in routes.items()])
app.add_middleware(FairQueueMiddleware, config="ezthrottle.toml")
app.add_middleware(note_arrivals)
