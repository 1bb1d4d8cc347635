"""A response's headers state the quota of its own route, and a rate that its customer can reach."""

from wsgiref.util import setup_testing_defaults

import pytest

from ezthrottle_provider import Provider, WSGIFairQueue
from tests.inbound.attack.services import Service
from testsupport.inbound.asgi_calls import hello

pytestmark = pytest.mark.unit

ROUTES = [{"path": "/search", "quota": "777/minute"}]
PATHS = ["/items", "/search", "/items", "/items", "/search", "/search", "/items"]
with_each_tier = pytest.mark.parametrize("tier", [{}, {"rps": 1e6}, {"shared_queue": True}], ids=str)


@with_each_tier
async def test_only_the_route_with_a_quota_states_it(tier):
    service = Service(trust_keys=True, routes=ROUTES, tiers={"default": tier})
    for path in PATHS:
        service.clock.advance(0.001)
        response = await service.get(path, key=b"k")
        assert (path == "/search") == (b"777" in response.headers.get(b"ratelimit-policy", b""))


def test_only_the_route_with_a_quota_states_it_under_wsgi():
    def app(environ, start_response):
        start_response("200 OK", [])
        return [b""]

    queue = WSGIFairQueue(app, provider=Provider(clock=lambda: 100.0, max_concurrent=1, routes=ROUTES))
    sent = []
    for path in PATHS:
        environ = {"PATH_INFO": path, "REMOTE_ADDR": "192.0.2.7"}
        setup_testing_defaults(environ)
        body = queue(environ, lambda status, headers, *_: sent.append(dict(headers)))
        list(body)
        getattr(body, "close", list)()
        assert (path == "/search") == ("777" in sent[-1].get("ratelimit-policy", ""))


@pytest.mark.parametrize("shared_queue", [False, True])
@pytest.mark.parametrize(("rps", "expected"), [(None, 5), (50, 5), (2, 2)])
async def test_announced_rate_is_the_lower_of_rps_and_what_max_concurrent_allows(rps, expected, shared_queue):
    async def slow(scope, receive, send):
        service.clock.advance(0.2)
        await hello(scope, receive, send)

    tier = {"rps": rps, "max_concurrent": 1, "shared_queue": shared_queue}
    service = Service(slow, trust_keys=True, max_concurrent=32, tiers={"default": tier})
    for _ in range(3):
        await service.pass_time(0.5)
        response = await service.get(key=b"k")
    assert pytest.approx(expected, rel=0.05) == float(response.headers[b"x-ezthrottle-rps"])


@pytest.mark.parametrize(("factor", "expected"), [(1.5, 1.0), (1 / 1.5, 1.0), (4.0, 0.25), (0.25, 4.0)])
async def test_in_a_crowd_a_customer_that_returns_gets_a_rate_of_its_own_only_for_an_unusual_cost(factor, expected):
    async def app(scope, receive, send):
        service.clock.advance(0.004 * (factor if scope["path"] == "/unusual" else 1.0))
        await hello(scope, receive, send)

    async def rate_of(key, path="/"):
        response = await service.get(path, key=key)
        return float(response.headers[b"x-ezthrottle-rps"])

    async def crowd_sends():
        for number in range(100):
            await rate_of(b"crowd-%d" % number)

    service = Service(app, trust_keys=True, max_concurrent=32)
    await crowd_sends()
    for _ in range(3):
        await rate_of(b"returns", "/unusual")
        # Of requests that follow each other at once, only a sample is measured.
        await service.pass_time(0.1)
    await service.pass_time(5.0)
    await crowd_sends()
    # The rate that newcomers share dates from when the crowd was smaller.
    await service.pass_time(1.0)

    returning = await rate_of(b"returns", "/unusual")
    assert pytest.approx(expected, rel=0.1) == returning / await rate_of(b"new")
