"""One handler for 429 renders both the queue's rejections and the app's own."""

import httpx
from fastapi import FastAPI, HTTPException
from fastapi.responses import PlainTextResponse

from starlette_ezthrottle import FairQueueMiddleware, refusal_of


async def test_a_handler_tells_a_rejection_from_the_apps_own_429():
    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, tiers={"unverified": {"quota": "1/hour"}})

    @app.get("/")
    async def busy():
        raise HTTPException(429)

    @app.exception_handler(429)
    async def render(request, exception):
        refusal = refusal_of(exception)
        return PlainTextResponse("own" if refusal is None else refusal.reason, 429)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as client:
        assert ["own", "quota"] == [(await client.get("/")).text for _ in range(2)]
