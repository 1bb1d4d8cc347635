"""``take_quota`` counts in middleware inside the queue. ``test_wiring.py`` has the places where it is an error."""

import flask
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from ezthrottle_provider import Provider, take_quota, take_quota_async
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware

CALLS = {
    "with a key": ({}, {"key": "ada", "quota": "2/year"}),
    "without a key": ({"tiers": {"unverified": {"quota": "2 logins/year"}}}, {}),
}


def flask_login(provider, arguments):
    app = flask.Flask("example")
    app.before_request(lambda: take_quota(flask.request, {"logins": 1}, **arguments))
    app.post("/login")(lambda: "")
    FairQueue(app, provider=provider)
    return lambda: app.test_client().post("/login", buffered=True)


def fastapi_login(provider, arguments):
    async def guard(request, call_next):
        await take_quota_async(request, {"logins": 1}, **arguments)
        return await call_next(request)

    app = FastAPI()
    app.middleware("http")(guard)
    app.post("/login")(lambda: "")
    app.add_middleware(FairQueueMiddleware, provider=provider)
    return lambda: TestClient(app).post("/login")


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("make_login", [flask_login, fastapi_login])
def test_take_quota_limits_in_middleware_inside_the_queue(make_login, call):
    options, arguments = CALLS[call]
    provider = Provider(**options)
    log_in = make_login(provider, arguments)
    try:
        assert [200, 200, 429] == [log_in().status_code for _ in range(3)]
    finally:
        provider.close()
