"""An API behind a fair queue, whose handlers take as long as ``POST /-/stage`` says. Served by uvicorn."""

import asyncio
import json
import os
import time
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Mount, Route

from ezthrottle_provider import ASGIFairQueue, AsyncEZThrottle, Customer, Provider
from testsupport.dashboard.serving import TOKEN

stage: dict[str, Any] = {"orders": 0.04, "reports": 0.06, "share": 0, "status": 200}
running = 0


def customer(key: str) -> Customer:
    return Customer(key, tier="small" if key == "acme" else "")


async def work(request: Request) -> Response:
    global running
    running += 1
    try:
        seconds = stage["orders" if request.url.path.startswith("/orders") else "reports"]
        # Beyond this many concurrent requests, the latency grows in proportion.
        if stage["share"]:
            seconds *= max(1.0, running / stage["share"])
        await asyncio.sleep(seconds)
    finally:
        running -= 1
    return PlainTextResponse("hello", stage["status"])


async def upload(request: Request) -> Response:
    return Response(await request.body())


async def change(request: Request) -> Response:
    stage.update(json.loads(await request.body()))
    if stage.pop("hang", 0):
        time.sleep(2.5)  # noqa: ASYNC251 - a handler that blocks is one of the incidents
    for url in stage.pop("jobs", ()):
        assert client is not None
        await client.submit_job(url=url)
    return PlainTextResponse("changed")


provider = Provider(
    resolve=customer,
    max_concurrent=int(os.environ.get("SLOTS", "8")),
    max_wait=20.0,
    tiers={"small": {"quota": "100/day"}},
    redis_url=os.environ.get("REDIS"),
    secret="a secret that only tests have",
)
client = AsyncEZThrottle(store=os.environ["STORE"], allow_private=True) if "STORE" in os.environ else None
page = provider.page(outbound=client, actions=bool(os.environ.get("ACTIONS")), token=TOKEN)
app = ASGIFairQueue(
    Starlette(
        routes=[
            Route("/-/stage", change, methods=["POST"]),
            Mount("/-/queue", page),
            Route("/upload", upload, methods=["POST"]),
            Route("/{path:path}", work),
        ]
    ),
    provider=provider,
)
