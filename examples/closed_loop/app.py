"""An API that tells each customer its rate in the response headers; ``clients.py`` calls it at exactly that rate.

Start it:   uvicorn --app-dir examples/closed_loop app:app
Call it:    python examples/closed_loop/clients.py
"""

import asyncio
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from ezthrottle_provider import ASGIFairQueue

__all__ = ["app"]


async def report(request: Request) -> JSONResponse:
    await asyncio.sleep(0.1)  # what a database would take
    return JSONResponse({"rows": 42})


app = ASGIFairQueue(Starlette(routes=[Route("/report", report)]), config=Path(__file__).with_name("ezthrottle.toml"))
