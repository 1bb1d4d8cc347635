"""An app with eight database connections: without a limiter, behind the framework's usual one, or behind ours.

Each public function is a factory for a server's command line. ``trials`` sets the variables that are read here.
Annotations are not postponed, because FastAPI could not look up the names that are imported in a function.
"""

import asyncio
import os
import threading
import time
from pathlib import Path
from typing import Any, Final

from ezthrottle_provider import set_customer

from .traffic import PLACES

_LIMITER: Final = os.environ["APP_LIMITER"]
_RATE: Final = os.environ["APP_RATE"]
_REDIS_URL: Final = os.environ["APP_REDIS_URL"]
_PATHS: Final = ("/items", "/export")

_database = threading.Semaphore(PLACES)


def fastapi_awaits() -> Any:
    from fastapi import Request

    database = asyncio.Semaphore(PLACES)

    async def view(request: Request, s: float) -> None:
        async with database:
            await asyncio.sleep(s)

    return _fastapi_app(view)


def fastapi_def() -> Any:
    from fastapi import Request

    def view(request: Request, s: float) -> None:
        _query(s)

    return _fastapi_app(view)


def fastapi_blocks() -> Any:
    from fastapi import Request

    async def view(request: Request, s: float) -> None:
        # Only one request runs at a time, so this gives the service its usual capacity.
        _query(s / PLACES)

    return _fastapi_app(view)


def flask() -> Any:
    from flask import Flask, request
    from flask_limiter import Limiter

    from flask_ezthrottle import FairQueue

    def view() -> str:
        _query(float(request.args["s"]))
        return "ok"

    app = Flask(__name__)
    if _LIMITER == "ours":
        FairQueue(app, state_dir=str(Path.cwd()))
    if _LIMITER == "peer":
        Limiter(lambda: _customer(request), app=app, application_limits=[_RATE], storage_uri=_REDIS_URL)

    app.before_request(lambda: _authenticate(request))
    for path in _PATHS:
        app.get(path)(view)
    return app


def _fastapi_app(view: Any) -> Any:
    from fastapi import Depends, FastAPI, Request
    from slowapi import Limiter, _rate_limit_exceeded_handler
    from slowapi.errors import RateLimitExceeded

    from starlette_ezthrottle import FairQueueMiddleware

    async def authenticate(request: Request) -> None:
        _authenticate(request)

    app = FastAPI()
    if _LIMITER == "ours":
        app.add_middleware(FairQueueMiddleware, state_dir=str(Path.cwd()))
    if _LIMITER == "peer":
        app.state.limiter = Limiter(key_func=_customer, storage_uri=_REDIS_URL)
        app.add_exception_handler(RateLimitExceeded, _rate_limit_exceeded_handler)
        view = app.state.limiter.shared_limit(_RATE, scope="app")(view)

    for path in _PATHS:
        app.get(path, dependencies=[Depends(authenticate)])(view)
    return app


def _customer(request: Any) -> str:
    return request.headers["x-api-key"]


def _authenticate(request: Any) -> None:
    if _LIMITER == "ours":
        set_customer(request, _customer(request))


def _query(seconds: float) -> None:
    with _database:
        time.sleep(seconds)
