"""A FastAPI app with monthly plans from a database, and a usage endpoint. It needs a Redis.

Prepare:    export REDIS_URL=redis://127.0.0.1:6379 EZTHROTTLE_SECRET=$(openssl rand -hex 32)
            python examples/plans/database.py
Start it:   uvicorn --app-dir examples/plans --workers 2 shop:app
Try it:     curl -i -H 'authorization: Bearer demo-key-of-ada' http://127.0.0.1:8000/report
            curl -H 'authorization: Bearer demo-key-of-ada' http://127.0.0.1:8000/usage
Refund:     python examples/plans/refund.py 1 3

Ada has ten requests a month, counted from the 15th in Tokyo. Bob's trial has expired.
"""

from pathlib import Path
from typing import Annotated

from database import customer_of
from fastapi import Depends, FastAPI, Header, HTTPException

from ezthrottle_provider import Customer, Provider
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


@app.get("/report", dependencies=[Depends(authenticate)])
def report() -> dict[str, int]:
    return {"rows": 42}


@app.get("/usage")
def usage(customer: Annotated[Customer, Depends(authenticate)]) -> dict[str, int]:
    [quota] = provider.usage(customer)
    return {"used": quota.used, "left": quota.left, "reset_s": round(quota.reset_s)}
