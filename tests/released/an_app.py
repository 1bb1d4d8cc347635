"""An API with fair queues, of the version that it imports: ``python an_app.py OPTIONS BOOK``.

The book is a file that all processes write to: ``+`` with the name of a customer when a request starts, and ``-`` when
it ends. Each is one write to the end of the file, so they stand in one order.
"""

import asyncio
import json
import os
import sys
from typing import Any

import uvicorn

import ezthrottle_provider
from ezthrottle_provider import ASGIFairQueue, Customer, Provider

__all__: list[str] = []


async def _customer(key: str) -> Customer:
    return Customer(key, tier=key)


def main(options: dict[str, Any], path: str) -> None:
    book = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            while True:
                kind = (await receive())["type"]
                await send({"type": f"{kind}.complete"})
                if kind == "lifespan.shutdown":
                    return
        customer = dict(scope["headers"])[b"x-api-key"]
        if scope["path"] == "/login":
            await ezthrottle_provider.take_quota_async(scope, {"logins": 1}, key="anna", quota="3/year")
        os.write(book, b"+" + customer + b"\n")
        await asyncio.sleep(float(scope["query_string"] or 0))
        os.write(book, b"-" + customer + b"\n")
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body", "body": b""})

    provider = Provider(identify="header:x-api-key", resolve=_customer, **options)
    queue = ASGIFairQueue(app, provider=provider)
    # On a busy machine a client may stall between two requests, and would then send on a connection that is closed.
    uvicorn.run(queue, port=0, lifespan="on", access_log=False, timeout_keep_alive=600)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), sys.argv[2])
