"""A paid FastAPI app with three plans, which bill requests and tokens above their monthly quotas.

Start it:   uvicorn --app-dir examples/paid_api --workers 4 api:app
Try it:     curl -i -H 'authorization: Bearer demo-key-of-cleo' 'http://127.0.0.1:8000/shout?text=a+b+c'
            curl -N -H 'authorization: Bearer demo-key-of-cleo' 'http://127.0.0.1:8000/echo?text=a+b+c'
            curl -H 'authorization: Bearer demo-key-of-cleo' http://127.0.0.1:8000/usage
Bill it:    python examples/paid_api/invoices.py

To move to Redis, set EZTHROTTLE_REDIS_URL and EZTHROTTLE_SECRET, and restart. The counts and the usage come along.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

from accounts import customer_of
from fastapi import BackgroundTasks, Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import StreamingResponse

from ezthrottle_provider import Customer, Provider, set_cost
from starlette_ezthrottle import FairQueueMiddleware

provider = Provider(config=Path(__file__).with_name("ezthrottle.toml"))
app = FastAPI()
app.add_middleware(FairQueueMiddleware, provider=provider)


def authenticate(authorization: Annotated[str, Header()] = "") -> Customer:
    scheme, _, key = authorization.partition(" ")
    customer = customer_of(key) if scheme.lower() == "bearer" else None
    if customer is None:
        raise HTTPException(401)
    return customer


@app.get("/shout", dependencies=[Depends(authenticate)])
def shout(request: Request, text: str) -> dict[str, str]:
    set_cost(request, {"tokens": len(text.split())})
    if "whisper" in text:
        raise HTTPException(503)  # the paid plans bill nothing for this
    return {"text": text.upper()}


@app.get("/echo", dependencies=[Depends(authenticate)])
async def echo(request: Request, text: str) -> StreamingResponse:
    async def words() -> AsyncIterator[str]:
        for tokens, word in enumerate(text.split(), 1):
            await asyncio.sleep(0.1)  # a model thinks
            set_cost(request, {"tokens": tokens})  # the total so far
            yield word + "\n"

    return StreamingResponse(words())


def index(customer: Customer, document: str, text: str) -> None:
    """This could as well be a Celery task. A document that is sent twice is billed once."""
    provider.charge(customer, {"tokens": len(text.split())}, idempotent_key=document)


@app.put("/documents/{document}", status_code=202)
def upload(
    customer: Annotated[Customer, Depends(authenticate)], document: str, text: str, tasks: BackgroundTasks
) -> None:
    tasks.add_task(index, customer, document, text)


@app.get("/usage")
def usage(customer: Annotated[Customer, Depends(authenticate)]) -> dict[str, dict[str, float]]:
    return {quota.name: {"used": quota.used, "left": quota.left} for quota in provider.usage(customer)}
