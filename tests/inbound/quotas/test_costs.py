"""Quotas in requests and other units, combined and per route, with the costs that the app reports."""

import asyncio
import re

import pytest

from ezthrottle_provider import Customer, WSGIFairQueue
from ezthrottle_provider.instrumentation import LimiterFailed
from tests.inbound.attack.services import Service
from testsupport.inbound.asgi_calls import Exchange, Latch, hello, turns
from testsupport.inbound.usage_rows import usage_of

pytestmark = pytest.mark.unit


def reported_quotas(exchange):
    """Return the remainder, the seconds until the reset and the cost that a response reports for each quota."""
    items = exchange.headers.get(b"ratelimit", b"").decode().split(", ")
    found = [re.fullmatch(r'"(.*)";r=(\d+);t=(\d+);a=\2;w=\3(?:;c=(\d+))?', item) for item in items if item]
    return {match[1]: (int(match[2]), int(match[3]), match[4] and int(match[4])) for match in found}


async def model(scope, receive, send):
    """An app that uses as many tokens as the client asks for."""
    tokens = dict(scope["headers"]).get(b"x-tokens")
    if tokens is not None:
        scope["ezthrottle.cost"] = {"tokens": int(tokens)}
    status = int(dict(scope["headers"]).get(b"x-status", 200))
    await send({"type": "http.response.start", "status": status, "headers": []})
    await send({"type": "http.response.body", "body": b"hello"})


def service(quota=None, app=model, **options):
    tiers = {"default": {"quota": quota} if quota else {}}
    return Service(app, trust_keys=True, max_concurrent=8, tiers=tiers, **options)


async def request(service, tokens=None, *, key=b"k", path="/x", status=200):
    headers = [(b"x-status", b"%d" % status)]
    if tokens is not None:
        headers.append((b"x-tokens", b"%d" % tokens))
    return await service.get(path, key=key, headers=headers)


# Several quotas


async def test_each_of_several_quotas_is_enforced():
    api = service(["3/minute", "5/hour"])
    first = [(await request(api)).status for _ in range(4)]
    api.clock.advance(61)
    second = [(await request(api)).status for _ in range(3)]

    assert [200, 200, 200, 429, 200, 200, 429] == first + second


async def test_request_rejected_by_one_quota_is_charged_to_none():
    api = service(["1/minute", "3/hour"])
    for _ in range(5):
        await request(api)
    api.clock.advance(61)

    assert (1, 3539, 1) == reported_quotas(await request(api))["requests-per-hour"]


async def test_rejection_names_the_exhausted_quota_and_its_reset():
    api = service(["1/minute", "5/hour"])
    await request(api)
    rejected = await request(api)

    assert {"requests-per-minute": (0, 60, None)} == reported_quotas(rejected)
    assert b'"requests-per-minute";q=1;w=60, "requests-per-hour";q=5;w=3600' == rejected.headers[b"ratelimit-policy"]
    api.clock.advance(int(rejected.headers[b"retry-after"]))
    assert 200 == (await request(api)).status


async def test_a_customer_in_the_config_may_have_a_quota_of_its_own():
    customers = {"anna": {"quota": "2/day", "tier": "default"}}
    api = Service(model, customers=customers, tiers={"default": {"quota": "1/day"}}, resolve=Customer)

    assert [200, 200, 429] == [(await request(api, key=b"anna")).status for _ in range(3)]
    assert [200, 429] == [(await request(api, key=b"ben")).status for _ in range(2)]


# Quotas in units


async def test_token_quota_counts_the_reported_cost():
    api = service("1000 tokens/hour")

    assert (700, 3600, 300) == reported_quotas(await request(api, 300))["quota"]
    assert (0, 3600, 900) == reported_quotas(await request(api, 900))["quota"]  # it began with something left
    rejected = await request(api, 1)
    assert (429, b"3600") == (rejected.status, rejected.headers[b"retry-after"])
    assert b'"quota";q=1000;qu="tokens";w=3600' == rejected.headers[b"ratelimit-policy"]


async def test_request_without_a_reported_cost_uses_no_tokens():
    api = service(["1000 tokens/hour", "100/hour"])
    await request(api, 400)
    await request(api)

    assert [(600, 0), (97, 1)] == [(left, cost) for left, _, cost in reported_quotas(await request(api, 0)).values()]


async def test_estimates_of_running_requests_limit_the_overshoot():
    latch = Latch()
    api = service("1000 tokens/hour", app=latch)
    latch.open()
    exchange = Exchange(key=b"k")
    exchange.scope["ezthrottle.cost"] = {"tokens": 300}  # so the first one used 300
    await exchange.through(api.app)

    waits = Latch()
    api.app.app = waits
    exchanges = [Exchange(key=b"k") for _ in range(6)]
    tasks = [exchange.start(api.app) for exchange in exchanges]
    await turns()
    assert 3 == len(waits.inside)  # 300 used, 3 x 300 expected
    assert [None, None, None, 429, 429, 429] == [exchange.status for exchange in exchanges]
    assert b"1" == exchanges[-1].headers[b"retry-after"]  # not the end of the hour: they may need less

    waits.open()
    await asyncio.gather(*tasks)
    assert 200 == (await Exchange(key=b"k").through(api.app)).status


async def test_cost_reported_at_the_end_of_a_stream_is_counted():
    async def stream(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"hel", "more_body": True})
        scope["ezthrottle.cost"] = {"tokens": 700}
        await send({"type": "http.response.body", "body": b"lo"})

    api = service("1000 tokens/hour", app=stream)
    await request(api)

    api.app.app = model
    assert (200, 3600, 100) == reported_quotas(await request(api, 100))["quota"]


async def test_a_request_counts_in_the_period_in_which_it_ends():
    latch = Latch()
    api = service("1000 tokens/minute", app=latch)
    exchange = Exchange(key=b"k")
    task = exchange.start(api.app)
    await turns()
    api.clock.advance(61)
    latch.inside[0]["ezthrottle.cost"] = {"tokens": 600}
    latch.open()
    await task

    api.app.app = model
    assert (400, 60, 0) == reported_quotas(await request(api, 0))["quota"]


@pytest.mark.parametrize("cost", ["many", {"tokens": -1}, {"tokens": float("nan")}, {"tokens": None}, [1], -5])
async def test_invalid_cost_is_reported_and_fails_no_request(cost):
    async def app(scope, receive, send):
        scope["ezthrottle.cost"] = cost
        await hello(scope, receive, send)

    api = service("1000 tokens/hour", app=app)

    assert 200 == (await request(api)).status
    assert ["cost"] == [event.where for event in api.seen.events if isinstance(event, LimiterFailed)]
    api.app.app = model
    assert 1000 == reported_quotas(await request(api, 0))["quota"][0]


@pytest.mark.parametrize(("value", "left"), [(b"tokens=250, images=1", 750), (b"images=1", 1000), (b"tokens=x", 1000)])
async def test_cost_can_be_reported_in_a_response_header(value, left):
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"X-EZTHROTTLE-Cost", value)]})
        await send({"type": "http.response.body", "body": b"hello"})

    api = service("1000 tokens/hour", app=app)
    await request(api)

    api.app.app = model
    assert left == reported_quotas(await request(api, 0))["quota"][0]


async def test_a_cost_function_may_return_units():
    api = service("1000 tokens/hour", app=hello, cost=lambda served: {"tokens": 100 + served.status})
    await request(api)

    api.app.app = model
    assert 700 == reported_quotas(await request(api, 0))["quota"][0]


def test_wsgi_app_reports_the_cost_in_its_environ():
    def app(environ, start_response):
        environ["ezthrottle.cost"] = {"tokens": 300}
        start_response("200 OK", [])
        return [b"hello"]

    queue = WSGIFairQueue(app, trust_keys=True, max_concurrent=2, tiers={"default": {"quota": "1000 tokens/hour"}})
    seen = []
    for _ in range(2):
        environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_X_API_KEY": "k", "REMOTE_ADDR": "203.0.113.9"}
        body = queue(environ, lambda status, headers, *_: seen.append(dict(headers)["ratelimit"]))
        assert b"hello" == b"".join(body)
        body.close()

    assert ['"quota";r=700;t=3600;a=700;w=3600;c=300', '"quota";r=400;t=3600;a=400;w=3600;c=300'] == seen


# Quotas of a route


LOGIN = {"path": "/login", "quota": "2/minute"}


async def test_route_quota_applies_in_addition_to_the_tier_quota():
    api = service("4/hour", routes=[LOGIN])
    statuses = [(await request(api, path=path)).status for path in ["/login"] * 3 + ["/x"] * 3]

    assert [200, 200, 429, 200, 200, 429] == statuses


async def test_route_quota_counts_unverified_callers_by_address():
    api = Service(model, routes=[LOGIN])
    addresses = ["192.0.2.1"] * 3 + ["192.0.2.2"]

    assert [200, 200, 429, 200] == [(await api.get("/login", client=(address, 50_000))).status for address in addresses]
    assert [200] * 5 == [(await api.get("/x")).status for _ in range(5)]


async def test_quota_statuses_count_only_failed_logins():
    api = service(routes=[{**LOGIN, "quota_statuses": [401, 403]}])
    statuses = [(await request(api, path="/login", status=status)).status for status in (200, 401, 200, 403, 200)]

    assert [200, 401, 200, 403, 429] == statuses


async def test_concurrent_login_attempts_do_not_exceed_the_quota():
    latch = Latch()
    api = service(app=latch, routes=[{**LOGIN, "quota_statuses": [401]}])
    exchanges = [Exchange("/login", key=b"k") for _ in range(5)]
    tasks = [exchange.start(api.app) for exchange in exchanges]
    await turns()

    assert 2 == len(latch.inside)
    latch.open()
    await asyncio.gather(*tasks)
    assert [200] * 5 == [exchange.status for exchange in exchanges]


async def test_config_change_during_a_request_leaks_no_estimate():
    latch = Latch()
    routes = [{**LOGIN, "quota_statuses": [401]}]
    api = service(app=latch, routes=routes)
    task = Exchange("/login", key=b"k").start(api.app)
    await turns()
    api.provider.update(routes=[])
    latch.open()
    await task

    api.provider.update(routes=routes)
    api.app.app = model
    assert [401, 401, 429] == [(await request(api, path="/login", status=401)).status for _ in range(3)]


async def test_with_one_quota_the_requests_to_all_routes_are_recorded():
    api = service(routes=[LOGIN])
    for path in ("/x", "/x", "/login"):
        await request(api, path=path)

    assert [3] == [row.requests for row in usage_of(api.provider.runtime.accounting.quotas)]


async def test_credit_refunds_a_customer_or_an_address():
    api = Service(model, trust_keys=True, routes=[LOGIN], tiers={"default": {"quota": "100 tokens/day"}})
    await request(api, 100)
    (row,) = api.provider.snapshot().pools[0].customers
    api.provider.credit(row.customer, {"tokens": 30})
    assert (30, 0) == reported_quotas(await request(api, 0))["quota"][::2]

    assert [200, 200, 429] == [(await api.get("/login")).status for _ in range(3)]
    api.provider.credit("ip:203.0.113.9", 1, route="/login")
    assert [200, 429] == [(await api.get("/login")).status for _ in range(2)]


@pytest.mark.parametrize("cost", [0, -1, 1.5, {}, {"tokens": 0}])
def test_credit_must_be_a_positive_integer(cost):
    with pytest.raises(ValueError, match="whole number above 0"):
        service("100 tokens/day").provider.credit("acme", cost)


# The queue


async def test_the_queue_charges_in_the_unit_of_its_config():
    api = service(cost="tokens")
    for tokens in (100, 300, 200):
        await request(api, tokens)
    await request(api)  # reports no cost, so the average is charged

    (customer,) = api.provider.snapshot().pools[0].customers
    assert 800 == customer.served_cost


async def test_cost_without_a_unit_uses_the_unit_of_the_queue():
    async def app(scope, receive, send):
        scope["ezthrottle.cost"] = 5
        await hello(scope, receive, send)

    api = service(app=app)
    for _ in range(3):
        await request(api)

    (customer,) = api.provider.snapshot().pools[0].customers
    assert 15 == customer.served_cost
