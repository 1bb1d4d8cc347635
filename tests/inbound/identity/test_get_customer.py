"""``get_customer`` tells a handler which customer its request counts for."""

import pytest
from flask import Flask, request
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from starlette.testclient import TestClient

from ezthrottle_provider import ASGIFairQueue, Customer, Provider, get_customer, set_customer
from ezthrottle_provider.internal.request_keys import public_hash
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

        def get(key, login=""):
            response = client.get("/", headers={"x-api-key": key, "x-login": login})
            text = response.text
            response.close()
            return text

        return get

    return serve


def flask_app(provider):
    app = Flask(__name__)
    FairQueue(app, provider=provider)
    app.get("/")(lambda: handle(request))
    return app


@pytest.mark.parametrize("options", [{}, {"tiers": {"default": {"quota": "9/minute"}}}], ids=["no quota", "quota"])
def test_get_customer_returns_the_named_customer_also_for_new_and_shared_keys(serve, options):
    get = serve(**options)
    customers = [get("key", "anna"), get("key", "ben"), get("key"), get("other")]
    assert ["id:anna", "id:ben", "ip:127.0.0.1", "ip:127.0.0.1"] == customers


@pytest.mark.parametrize(
    "options",
    [{"resolve": lambda key: Customer("acme")}, {"customers": {"acme": {"key_hashes": [public_hash(b"key")]}}}],
    ids=["resolve", "key_hashes"],
)
def test_get_customer_ignores_a_name_that_has_no_effect(serve, options):
    assert "id:acme" == serve(**options)("key", "anna")


def test_a_trusted_key_is_returned_as_its_hash(serve):
    account = serve(trust_keys=True)("swordfish")
    assert (True, False) == (account.startswith("key:"), "swordfish" in account)


def test_get_customer_returns_none_outside_the_queue():
    assert get_customer({"type": "http"}) is None
