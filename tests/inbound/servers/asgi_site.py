"""The app that ``test_asgi_servers`` starts in each ASGI server; its config is the file beside it."""

from __future__ import annotations

import anyio
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import FileResponse, PlainTextResponse
from starlette.routing import Route

from starlette_ezthrottle import FairQueueMiddleware

__all__ = ["app"]


async def home(request: Request) -> PlainTextResponse:
    return PlainTextResponse("ok")


async def slow(request: Request) -> PlainTextResponse:
    await anyio.sleep(1.0)
    return PlainTextResponse("late")


async def endless(request: Request) -> PlainTextResponse:
    await anyio.sleep_forever()
    raise AssertionError


async def count(request: Request) -> PlainTextResponse:
    counted.append(1)
    return PlainTextResponse(str(len(counted)))


async def file(request: Request) -> FileResponse:
    return FileResponse("large")


counted: list[int] = []
routes = {"/": home, "/count": count, "/slow": slow, "/endless": endless, "/file": file}
app = Starlette(routes=[Route(path, handler) for path, handler in routes.items()])
app.add_middleware(FairQueueMiddleware, config="ezthrottle.toml")
