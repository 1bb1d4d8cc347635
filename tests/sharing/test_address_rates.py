"""An address competes as a likely customer at one time and as an unverified caller at another, with one shared rate."""

import pytest

from ezthrottle_provider import WSGIFairQueue, set_customer
from tests.inbound.middleware.wsgi_harness import Response, environ, hello


@pytest.mark.slow
def test_an_address_gets_its_shared_rate_whichever_way_it_competes(store_server):
    def app(environ, start_response):
        if environ.get("HTTP_X_API_KEY"):
            set_customer(environ, "acme")
        return hello(environ, start_response)

    shared = {"redis_url": store_server.url, "secret": "s" * 32, "namespace": store_server.fresh_namespace()}
    queue = WSGIFairQueue(app, tiers={"unverified": {"rps": 50}}, max_wait=5, **shared)

    def get(key="", address="192.0.2.7"):
        response = Response(queue, environ(HTTP_X_API_KEY=key, REMOTE_ADDR=address))
        response.read()
        return response.status

    try:
        statuses = [get("first", "192.0.2.1"), get(), get("new"), get(), get(), get()]
    finally:
        queue.provider.close()
    assert ["200 OK"] * 6 == statuses
