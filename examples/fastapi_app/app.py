"""A FastAPI app with a fair queue for every customer, and a route that costs ten times as much as it takes.

Start it:   uvicorn --app-dir examples/fastapi_app app:app
Try it:     curl -i -H 'authorization: Bearer demo-key-of-ada' http://127.0.0.1:8000/items/1
            curl -i -H 'authorization: Bearer demo-key-of-bob' http://127.0.0.1:8000/export

X-EZTHROTTLE-RPS is the customer's current rate. When the API is overloaded, bob gets one export for every ten items of
ada.
"""

import asyncio
from pathlib import Path

from fastapi import Depends, FastAPI

from starlette_ezthrottle import FairQueueMiddleware, policy

__all__ = ["app"]

app = FastAPI()
app.add_middleware(FairQueueMiddleware, config=Path(__file__).with_name("ezthrottle.toml"))


@app.get("/items/{number}")
async def item(number: int) -> dict[str, int]:
    await asyncio.sleep(0.02)  # what a database would take
    return {"number": number}


@app.get("/export", dependencies=[Depends(policy(cost=10))])
async def export() -> dict[str, int]:
    """Takes as long as an item, but causes more work elsewhere, so it costs more."""
    await asyncio.sleep(0.02)
    return {"rows": 10_000}
