"""A FastAPI app that names its customers itself, and sells words by the hour.

Start it:   uvicorn --app-dir examples/metered fastapi_api:app
Try it:     curl -i -H 'authorization: Bearer demo-key-of-bob' 'http://127.0.0.1:8000/shout?text=a+b+c+d+e'

RateLimit says how many words are left. bob has ten, so his third request gets a 429.
"""

from pathlib import Path

from accounts import account_of
from fastapi import Depends, FastAPI, HTTPException, Request

from ezthrottle_provider import set_cost, set_customer_async
from starlette_ezthrottle import FairQueueMiddleware

__all__ = ["app"]

app = FastAPI()
app.add_middleware(FairQueueMiddleware, config=Path(__file__).with_name("ezthrottle.toml"))


async def authenticate(request: Request) -> None:
    account = account_of(request.headers.get("authorization"))
    if account is None:
        raise HTTPException(401)
    await set_customer_async(request, account)  # raises if a quota is used up


@app.get("/shout", dependencies=[Depends(authenticate)])
async def shout(request: Request, text: str = "") -> dict[str, str]:
    set_cost(request, {"words": len(text.split())})
    return {"text": text.upper()}
