"""W063 is for processes that serve requests without a middleware, and not for their tests, scripts and workers."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

# Each look at the clock takes a second.
START = """
import itertools, types
from ezthrottle_provider import Provider, set_customer
from ezthrottle_provider.inbound.wiring import missing_middleware
missing_middleware.time = types.SimpleNamespace(monotonic=itertools.count().__next__)
"""
FLASK = """
import flask
from flask_ezthrottle import FairQueue
app = flask.Flask("example")
app.get("/")(lambda: set_customer(flask.request, "acme") or "")
def use(times=50):
    for _ in range(times):
        app.test_client().get("/").close()
"""
FASTAPI = """
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from starlette_ezthrottle import FairQueueMiddleware, policy
app, other, provider = FastAPI(), FastAPI(), Provider()
app.get("/", dependencies=[Depends(policy(cost=2))])(lambda: "")
def use():
    with TestClient(app) as client:
        for _ in range(50):
            client.get("/")
"""
DJANGO = """
import django
from django.conf import settings
from django.http import HttpResponse
from django.test import Client, RequestFactory
from django.urls import path
from django_ezthrottle.decorators import policy
view = policy(cost=2)(lambda request: HttpResponse(set_customer(request, "acme")))
settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF=(path("", view),), INSTALLED_APPS=["django_ezthrottle"])
django.setup()
"""
IN_UNITTEST = """
import unittest
assert unittest.TextTestRunner().run(unittest.FunctionTestCase(use)).wasSuccessful()
"""
IN_PYTEST = "import os, pytest; os.environ['PYTEST_CURRENT_TEST'] = 'a test'; use()"
PROGRAMS = {
    "a test client that keeps calling": (FLASK + "use()", 1),
    "a few calls": (FLASK + "use(10)", 0),
    "unittest": (FLASK + IN_UNITTEST, 0),
    "pytest": (FLASK + IN_PYTEST, 0),
    "a FairQueue without init_app": (FLASK + "queue = FairQueue(); use()", 1),
    "a second app beside one with the queue": (FLASK + "FairQueue(flask.Flask('other')); use()", 0),
    "a disabled provider": (FLASK + "provider = Provider(enabled=False); use()", 0),
    "an admin app": (FLASK + "app.view_functions['<lambda>'] = str; provider = Provider(usage_db='db'); use()", 0),
    "a task with a made-up request": (FLASK + "for _ in range(50): set_customer({'type': 'http'}, 'acme')", 0),
    "a policy and a Provider": (FASTAPI + "use()", 1),
    "a router's own app beside one with the queue": (FASTAPI + "other.add_middleware(FairQueueMiddleware); use()", 0),
    "a mounted app that has had no request": (
        FASTAPI
        + "other.add_middleware(FairQueueMiddleware, provider=provider); app.mount('/', other); del other; use()",
        0,
    ),
    "Django's test client": (DJANGO + "for _ in range(50): Client().get('/')", 1),
    "a command that calls a view": (DJANGO + "for _ in range(50): view(RequestFactory().get('/'))", 0),
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_only_an_app_that_serves_requests_is_told(tmp_path, name):
    program, count = PROGRAMS[name]
    done = subprocess.run([sys.executable, "-c", START + program], cwd=tmp_path, capture_output=True, text=True)
    assert (0, count) == (done.returncode, done.stderr.count("W063")), done.stderr
