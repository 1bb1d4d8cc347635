"""A test suite that builds an app for each test, and closes none. Its process has nothing else of this package.

The arguments are the options as JSON, and "isolated" or "plain". It fails if anything is left.
"""

import asyncio
import gc
import json
import sys
import threading
from contextlib import nullcontext

import django
import flask
import psutil
from django.conf import settings
from django.http import HttpResponse
from django.test import Client, override_settings
from django.urls import path
from fastapi import FastAPI
from fastapi.testclient import TestClient

from ezthrottle_provider import Customer
from ezthrottle_provider.inbound.runtime import LIVE_RUNTIMES
from ezthrottle_provider.metrics import MetricsApp
from ezthrottle_provider.monitor import background
from ezthrottle_provider.testing import isolated_providers
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware
from testsupport.helpers import until
from testsupport.inbound.asgi_calls import Exchange

TESTS = 3
KEY = {"x-api-key": "anna"}
LOOP = asyncio.new_event_loop()
urlpatterns = [path("x", lambda request: HttpResponse())]


def with_flask(options):
    app = flask.Flask(__name__)
    app.get("/x")(lambda: "row")
    # The functions of a factory often refer to their app.
    queue = FairQueue(app, **options, resolve=lambda key: Customer(key, name=app.name))
    app.extensions["metrics"] = MetricsApp(queue.provider_of(app), token="the-token-of-the-metrics")
    with app.test_client().get("/x", headers=KEY) as response:
        return response.status_code


def create_api(options):
    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, trust_keys=True, **options)
    app.get("/x")(lambda: "row")
    return app


def without_lifespan(options):
    return TestClient(create_api(options)).get("/x", headers=KEY).status_code


def with_lifespan(options):
    with TestClient(create_api(options)) as client:
        return client.get("/x", headers=KEY).status_code


def in_one_loop(options):
    return LOOP.run_until_complete(Exchange(key=b"anna").through(create_api(options))).status


def with_django(options):
    with override_settings(EZTHROTTLE={"trust_keys": True, **options}):
        return Client().get("/x", headers=KEY).status_code


FRAMEWORKS = (with_flask, without_lifespan, with_lifespan, in_one_loop, with_django)


def leftovers():
    gc.collect()
    # Only a loop itself can stop watching a connection that has been shut down.
    LOOP.run_until_complete(asyncio.sleep(0))
    threads = [thread.name for thread in threading.enumerate() if thread.name.startswith("ezthrottle")]
    return len(LIVE_RUNTIMES), threads, psutil.Process().num_fds()


def main(options, block):
    middleware = ["django_ezthrottle.middleware.FairQueueMiddleware"]
    settings.configure(SECRET_KEY="s", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, MIDDLEWARE=middleware)
    django.setup()
    # A thread must end because of its provider, and not because it is idle.
    background._IDLE_TIMEOUT_S = 3600.0

    before = leftovers()
    for request in FRAMEWORKS:
        for _ in range(TESTS):
            with block():
                assert 200 == request(options)
        # Under a fixture, one block follows the other.
        with block():
            until(lambda: before == leftovers())


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), isolated_providers if sys.argv[2] == "isolated" else nullcontext)
