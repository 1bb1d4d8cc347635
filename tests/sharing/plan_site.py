"""An app in each framework, with the settings in OPTIONS. A key is ``TIER-CUSTOMER``, and perhaps ``-ANYTHING``.

A request with ``?hold=NAME`` adds a line to the file NAME.started, and ends once the file NAME.ended exists. One with
``?seconds=N`` works for so long, and adds its times to CUSTOMER.spans. All servers have these in the folder SIGNALS.
"""

import json
import os
import time
from pathlib import Path

import anyio

from ezthrottle_provider import Customer, set_customer, set_customer_async, take_quota_async

OPTIONS = json.loads(os.environ["OPTIONS"])
SIGNALS = Path(os.environ["SIGNALS"])

urlpatterns = []


def customer_of(key):
    tier, name = key.split("-")[:2]
    return Customer(name, tier=tier)


def pauses(request, name, seconds):
    """Yield the times for which a request sleeps."""
    if seconds:
        began = time.time()
        yield float(seconds)
        with (SIGNALS / f"{customer_of(request.headers['authorization']).id}.spans").open("a") as lines:
            lines.write(f"{began} {time.time()}\n")
    if name:
        with (SIGNALS / f"{name}.started").open("a") as lines:
            lines.write("request\n")
        while not (SIGNALS / f"{name}.ended").exists():
            yield 0.01


def fastapi():
    from fastapi import Depends, FastAPI, Request
    from fastapi.responses import StreamingResponse

    from starlette_ezthrottle import FairQueueMiddleware, policy

    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, **OPTIONS)
    app.get("/-/pid")(lambda: os.getpid())

    async def work(request: Request, hold: str = "", login: str = "", seconds: str = ""):
        if "resolve" not in OPTIONS:
            await set_customer_async(request, customer_of(request.headers["authorization"]))
        if login:
            await take_quota_async(request, {"logins": 1}, key=login, quota="10/hour")
        for pause_s in pauses(request, hold, seconds):
            await anyio.sleep(pause_s)

    async def answer():
        yield "Hello"
        await anyio.sleep_forever()

    @app.get("/chat", dependencies=[Depends(policy(max_concurrent=1))])
    async def chat():
        return StreamingResponse(answer())

    @app.get("/in-thread")
    def in_thread(request: Request):
        work_in_thread(request, request.query_params)

    app.get("/export", dependencies=[Depends(policy(max_concurrent=1))])(work)
    app.get("/{other}")(work)
    return app


def work_in_thread(request, query):
    from ezthrottle_provider import take_quota

    if "resolve" not in OPTIONS:
        set_customer(request, customer_of(request.headers["authorization"]))
    if "login" in query:
        take_quota(request, {"logins": 1}, key=query["login"], quota="10/hour")
    for pause_s in pauses(request, query.get("hold"), query.get("seconds")):
        time.sleep(pause_s)


def flask():
    from flask import Flask, request

    from flask_ezthrottle import FairQueue

    app = Flask(__name__)
    queue = FairQueue(app, **OPTIONS)
    app.get("/-/pid")(lambda: str(os.getpid()))

    @app.get("/export")
    @queue.policy(max_concurrent=1)
    def export():
        work_in_thread(request, request.args)
        return ""

    @app.get("/<other>")
    def other(other):
        work_in_thread(request, request.args)
        return ""

    return app


def django():
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse
    from django.urls import path

    middleware = ["django_ezthrottle.middleware.FairQueueMiddleware"]
    settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, MIDDLEWARE=middleware, EZTHROTTLE=OPTIONS)
    from django_ezthrottle.decorators import policy

    def work(request, other=""):
        work_in_thread(request, request.GET)
        return HttpResponse()

    urlpatterns.append(path("-/pid", lambda request: HttpResponse(str(os.getpid()))))
    urlpatterns.append(path("export", policy(max_concurrent=1)(work)))
    urlpatterns.append(path("<other>", work))
    return get_wsgi_application()
