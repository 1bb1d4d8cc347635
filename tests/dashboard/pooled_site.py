"""An app for real servers. ``/hold`` keeps a connection until the file ``released`` exists in the working directory."""

from pathlib import Path

from fastapi import FastAPI, Request
from flask import Flask
from flask import request as flask_request
from sqlalchemy import create_engine
from werkzeug.middleware.dispatcher import DispatcherMiddleware

from ezthrottle_provider import Provider, set_customer
from ezthrottle_provider.metrics import MetricsApp
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware
from testsupport.dashboard.serving import TOKEN
from testsupport.helpers import until

engine = create_engine("sqlite:///shop.db", pool_size=2, max_overflow=0, pool_timeout=120)


def hold() -> str:
    with engine.connect():
        until(Path("released").exists, within_s=300.0)
    return "done"


def fastapi() -> FastAPI:
    provider = Provider()
    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, provider=provider)
    app.mount("/-/queue", provider.page(token=TOKEN))
    app.add_route("/metrics", MetricsApp(provider))

    @app.get("/hold")
    def view(request: Request) -> str:
        set_customer(request, request.headers["x-api-key"])
        return hold()

    return app


def flask() -> Flask:
    provider = Provider()
    app = Flask(__name__)
    FairQueue(app, provider=provider)
    mounts = {"/-/queue": provider.page(token=TOKEN), "/metrics": MetricsApp(provider)}
    app.wsgi_app = DispatcherMiddleware(app.wsgi_app, mounts)

    @app.get("/hold")
    def view() -> str:
        set_customer(flask_request, flask_request.headers["x-api-key"])
        return hold()

    return app
