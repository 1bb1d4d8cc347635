"""A FastAPI app with a path for each feature: without a limiter, behind slowapi, or behind ours.

A key is its customer's id, and begins with the name of its tier.
"""

import os
from typing import Final

from fastapi import FastAPI, Request
from fastapi.responses import StreamingResponse
from limits import parse
from slowapi import Limiter, _rate_limit_exceeded_handler
from slowapi.errors import RateLimitExceeded

import ezthrottle_provider as ez
from starlette_ezthrottle import FairQueueMiddleware

_IS_OURS: Final = os.environ["APP_LIMITER"] == "ours"
_IS_PEER: Final = os.environ["APP_LIMITER"] == "peer"
_REDIS_URL: Final = os.environ["APP_REDIS_URL"]
_PLENTY: Final = "1000000/hour"
_TIERS: Final = {
    "default": {"quota": _PLENTY},
    "rps": {"rps": 5_000, "burst": 100},
    "plan": {"quota": _PLENTY, "rps": 5_000, "burst": 100, "max_concurrent": 10},
    "exports": {"quota": "1000000 exports/hour"},
    "tokens": {"quota": "1000000000 tokens/hour"},
    "moving": {"quota": _PLENTY, "strategy": "moving-window"},
    "spent": {"quota": "1/hour"},
}


def _key_of(request: Request) -> str:
    return request.headers["authorization"].removeprefix("Token ")


async def _log_in(request: Request) -> None:
    key = _key_of(request)
    if _IS_OURS:
        await ez.set_customer_async(request, ez.Customer(key, tier=key.partition("-")[0]))


def create() -> FastAPI:
    app = FastAPI()
    options = {"key_func": _key_of, "storage_uri": _REDIS_URL or "memory://", "key_style": "endpoint"}
    app.state.limiter = limiter = Limiter(**options)
    moving = Limiter(**options, strategy="moving-window")
    app.add_exception_handler(RateLimitExceeded, _rate_limit_exceeded_handler)
    if _IS_OURS:
        sharing = {"redis_url": _REDIS_URL, "secret": "the secret of a benchmark on loopback"} if _REDIS_URL else {}
        routes = [{"path": "/narrow", "max_concurrent": 2}]
        app.add_middleware(FairQueueMiddleware, tiers=_TIERS, routes=routes, **sharing)

    def route(path: str, limit: str = _PLENTY, peer: Limiter = limiter):
        return lambda view: app.get(path)(peer.limit(limit)(view) if _IS_PEER and limit else view)

    def plain_view(name: str):
        async def view(request: Request) -> str:
            await _log_in(request)
            return "done"

        # slowapi finds a view's limits by its name.
        view.__name__ = name
        return view

    route("/plain")(plain_view("plain"))
    route("/narrow")(plain_view("narrow"))
    route("/rps", "5000/second")(plain_view("rps"))
    route("/plan", f"{_PLENTY};5000/second")(plain_view("plan"))
    route("/moving", peer=moving)(plain_view("moving"))
    route("/spent", "1/hour")(plain_view("spent"))

    @route("/exports")
    async def export(request: Request) -> str:
        await _log_in(request)
        if _IS_OURS:
            await ez.take_quota_async(request, {"exports": 1})
        return "done"

    @route("/login")
    async def log_in(request: Request) -> str:
        if _IS_OURS:
            await ez.take_quota_async(request, {"logins": 1}, key=_key_of(request), quota=_PLENTY)
        return "done"

    tokens = parse("1000000000/hour")

    @route("/tokens", "")
    async def chat(request: Request) -> str:
        await _log_in(request)
        if _IS_OURS:
            ez.set_cost(request, {"tokens": 1_200})
        elif _IS_PEER and limiter.limiter.test(tokens, _key_of(request)):
            limiter.limiter.hit(tokens, _key_of(request), cost=1_200)
        return "done"

    @route("/stream")
    async def stream(request: Request) -> StreamingResponse:
        await _log_in(request)

        async def chunks():
            for _ in range(100):
                yield b'data: {"text": "word"}\n\n'

        return StreamingResponse(chunks())

    return app
