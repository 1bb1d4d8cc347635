"""``get_customer`` tells a handler which customer its request counts for."""

import pytest
from flask import Flask, request
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from starlette.testclient import TestClient

from ezthrottle_provider import ASGIFairQueue, Customer, Provider, get_customer, set_customer
from ezthrottle_provider.api_keys import public_hash
from flask_ezthrottle import FairQueue


def handle(request):
    if name := request.headers.get("x-login"):
        set_customer(request, name)
    return get_customer(request)


@pytest.fixture(params=["ASGI", "WSGI"])
def serve(request):
    def serve(**options):
        provider = Provider(**options)
        if request.param == "ASGI":
            app = Starlette(routes=[Route("/", lambda request: PlainTextResponse(handle(request)))])
            client = TestClient(ASGIFairQueue(app, provider=provider), client=("127.0.0.1", 1))
        else:
            client = flask_app(provider).test_client()

        def ask(key, login=""):
            response = client.get("/", headers={"x-api-key": key, "x-login": login})
            text = response.text
            response.close()
            return text

        return ask

    return serve


def flask_app(provider):
    app = Flask(__name__)
    FairQueue(app, provider=provider)
    app.get("/")(lambda: handle(request))
    return app


@pytest.mark.parametrize("options", [{}, {"tiers": {"default": {"quota": "9/minute"}}}], ids=["no quota", "quota"])
def test_it_is_whom_the_app_has_named_also_at_first_and_with_a_shared_key(serve, options):
    ask = serve(**options)
    answers = [ask("key", "anna"), ask("key", "ben"), ask("key"), ask("other")]
    assert ["id:anna", "id:ben", "ip:127.0.0.1", "ip:127.0.0.1"] == answers


@pytest.mark.parametrize(
    "options",
    [{"resolve": lambda key: Customer("acme")}, {"customers": {"acme": {"key_hashes": [public_hash(b"key")]}}}],
    ids=["resolve", "key_hashes"],
)
def test_a_name_that_has_no_effect_is_not_returned(serve, options):
    assert "id:acme" == serve(**options)("key", "anna")


def test_a_trusted_key_is_returned_as_its_hash(serve):
    account = serve(trust_keys=True)("swordfish")
    assert (True, False) == (account.startswith("key:"), "swordfish" in account)


def test_outside_the_queue_there_is_none():
    assert get_customer({"type": "http"}) is None
