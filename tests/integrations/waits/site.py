"""One app for ASGI and for WSGI, with every place of waiting and every optional part.

A handler takes what its path names, works for ``s`` seconds, and answers with its delay since it arrived. With
``s=inf`` it creates the file ``held``, and works until ``released`` exists. Spans and events are appended to the files
of these names. The variable OPTIONS adds config keys.
"""

import json
import logging
import os
import time
from contextlib import nullcontext
from dataclasses import asdict
from math import inf
from pathlib import Path

from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from sqlalchemy import create_engine

from ezthrottle_provider import Customer, FairSemaphore, Provider
from ezthrottle_provider.inbound.scope import HANDOVER
from ezthrottle_provider.instrumentation import Finished, Refused
from ezthrottle_provider.metrics import MetricsApp
from ezthrottle_provider.otel import instrument
from testsupport.helpers import until

TOKEN = "the-token-of-a-test"
CONFIG = {
    "headers": ["ezthrottle", "server-timing"],
    "tiers": {"paced": {"rps": 1}, "single": {"max_concurrent": 1}},
    "pools": {"narrow": {"max_concurrent": 1}},
    "routes": [
        {"path": "/narrow", "pool": "narrow"},
        {"path": "/login", "quota": "1/minute", "quota_statuses": [401], "strategy": "moving-window"},
        {"path": "/once", "quota": "1/year"},
    ],
}
PATHS = ("/plain", "/export", "/quick", "/narrow", "/login", "/once", "/small-pool", "/large-pool", "/gpu")


def append(file, value):
    with Path(file).open("a") as opened:
        opened.write(json.dumps(value) + "\n")


class SpansToFile(SpanProcessor):
    def on_end(self, span):
        seconds = (span.end_time - span.start_time) / 1e9
        append("spans", {"trace": span.context.trace_id, "seconds": seconds, **span.attributes})


def customer_of(key):
    tier = key.partition("-")[0]
    return Customer(key, tier=tier) if tier in CONFIG["tiers"] else Customer(key)


def note_event(event):
    if isinstance(event, Finished | Refused):
        append("events", {"type": type(event).__name__, **asdict(event)})


def create_provider():
    Path("spans").touch()
    logging.basicConfig(format="%(levelname)s %(name)s %(message)s")
    logging.getLogger("ezthrottle_provider.waits").setLevel(logging.DEBUG)
    provider = Provider(resolve=customer_of, **CONFIG, **json.loads(os.environ["OPTIONS"]))
    provider.hooks.add(note_event)
    tracers = TracerProvider()
    tracers.add_span_processor(SpansToFile())
    instrument(provider, tracer_provider=tracers)
    return provider


def hold(seconds):
    if seconds < inf:
        time.sleep(seconds)
    else:
        Path("held").touch()
        until(Path("released").exists)


def create_work():
    gpu = FairSemaphore(1, name="gpu")
    large_pool = create_engine("sqlite:///large.db", pool_size=8, max_overflow=0)
    places = {
        "/quick": large_pool.connect,
        "/small-pool": create_engine("sqlite:///small.db", pool_size=2, max_overflow=0).connect,
        "/large-pool": large_pool.connect,
        "/gpu": lambda: gpu,
    }

    def work(path, seconds, arrived_at):
        with places.get(path, nullcontext)():
            delay_s = time.monotonic() - arrived_at
            hold(float(seconds))
        return str(delay_s)

    return work


def fastapi():
    from fastapi import FastAPI, Request
    from fastapi.responses import PlainTextResponse

    from starlette_ezthrottle import FairQueueMiddleware

    app = FastAPI()
    provider = create_provider()
    app.add_middleware(FairQueueMiddleware, provider=provider)
    app.mount("/-/queue", provider.page(token=TOKEN))
    app.add_route("/metrics", MetricsApp(provider))
    work = create_work()

    def view(request: Request, s: float = 0.0):
        return PlainTextResponse(work(request.url.path, s, request.scope["arrived_at"]))

    for path in PATHS:
        app.get(path)(view)

    async def stamp(scope, receive, send):
        await app({**scope, "arrived_at": time.monotonic()}, receive, send)

    return stamp


def flask():
    from flask import Flask, request
    from werkzeug.middleware.dispatcher import DispatcherMiddleware

    from flask_ezthrottle import FairQueue

    app = Flask(__name__)
    provider = create_provider()
    FairQueue(app, provider=provider)
    mounts = {"/-/queue": provider.page(token=TOKEN), "/metrics": MetricsApp(provider)}
    app.wsgi_app = DispatcherMiddleware(app.wsgi_app, mounts)
    work = create_work()

    def view():
        return work(request.path, request.args.get("s", 0), request.environ["arrived_at"])

    for path in PATHS:
        app.add_url_rule(path, path, view)

    def stamp(environ, start_response):
        environ["arrived_at"] = environ[HANDOVER].value.arrived_at if HANDOVER in environ else time.monotonic()
        return app(environ, start_response)

    return stamp
