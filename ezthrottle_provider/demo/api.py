"""The demo's API: a Starlette app with a simulated database, on uvicorn."""

from __future__ import annotations

import asyncio
import logging
import random
import socket
import sys
import time
from typing import Any

from ezthrottle_provider.customers import Customer

from .scenario import MAX_QUEUE, ROLES, SLOTS, TIERS


def run_api(limiter: str, listener: socket.socket) -> None:
    """Serve one route backed by a simulated database with 8 cores, where a query takes 10 to 30 ms.

    Beyond 8 concurrent queries the cores are shared, and every 8 additional queries add 3 % of overhead to each query.
    """
    import uvicorn
    from starlette.applications import Starlette
    from starlette.responses import JSONResponse
    from starlette.routing import Route

    from starlette_ezthrottle import FairQueueMiddleware

    # Logged rejections would garble the live table.
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)
    running = 0
    slots = asyncio.Semaphore(SLOTS if limiter == "shared" else sys.maxsize)
    customers = {f"demo-{role.name}": Customer(role.name, tier=role.tier) for role in ROLES}

    async def report(request: object) -> JSONResponse:
        nonlocal running
        async with slots:
            running += 1
            work_s = random.uniform(0.010, 0.030)  # noqa: S311 - no secret
            started_at = time.perf_counter()
            while work_s > 0.0:
                load = max(1.0, running / SLOTS)
                before = time.perf_counter()
                slowdown = load * (1.0 + 0.03 * (load - 1.0))
                # The work is done in steps of 5 ms, so that it follows the load.
                await asyncio.sleep(min(work_s, 0.005) * slowdown)
                work_s -= (time.perf_counter() - before) / slowdown
            running -= 1
        return JSONResponse({"report": "42 rows", "database_ms": round((time.perf_counter() - started_at) * 1e3, 1)})

    async def customer_of(key: str) -> Customer | None:
        return customers.get(key)

    app = Starlette(routes=[Route("/report", report), Route("/health", JSONResponse("ok"))])
    if limiter in ("fair", "fixed"):
        # --serve has fixed limits, because requests typed by hand are too few to learn from.
        limits: dict[str, Any] = {"max_concurrent": SLOTS, "max_queue": MAX_QUEUE} if limiter == "fixed" else {}
        app.add_middleware(FairQueueMiddleware, identify="header:x-api-key", resolve=customer_of, tiers=TIERS, **limits)

    # Keep-alive outlasts every Retry-After of the demo, so that no client finds its connection closed.
    uvicorn.Server(uvicorn.Config(app, log_level="warning", timeout_keep_alive=75)).run([listener])
