"""An API for a workflow of ten steps, and for records. The eighth step first answers with 429, twice.

Start it:   uvicorn --app-dir examples/long_work api:app
"""

from collections import Counter

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

__all__ = ["app"]

calls: Counter[str] = Counter()


async def answer(request: Request) -> Response:
    path = request.url.path
    calls[path] += 1
    if path == "/steps/8" and calls[path] <= 2:
        return Response("too many requests", status_code=429, headers={"Retry-After": "1"})
    return JSONResponse({"done": path}, headers={"X-EZTHROTTLE-RPS": "2000"})


app = Starlette(routes=[Route("/{path:path}", answer, methods=["GET", "POST", "PUT"])])
