"""A flood of rejected requests is answered before the app, and whatever ends the rejections still applies in time."""

from contextlib import closing

import pytest

from ezthrottle_provider import ASGIFairQueue, Customer, Provider, WSGIFairQueue, set_customer
from ezthrottle_provider.inbound.repeated_refusals import FLOOD
from ezthrottle_provider.instrumentation import Refused
from ezthrottle_provider.testing import FakeClock, RecordingHook
from testsupport.inbound.asgi_calls import Exchange, hello

TIERS = {"default": {"quota": "2/day"}, "pro": {"quota": "1000/day"}}


class Shop:
    """Its app names the organisation in a header, or else the key, on all paths but ``/public``."""

    def __init__(self, interface, **options):
        self.clock = FakeClock(1e9)
        self.provider = Provider(tiers=TIERS, clock=self.clock, **options)
        self.events = RecordingHook()
        self.provider.hooks.add(self.events)
        self.tier = "default"
        self.reached = 0
        self._interface = interface

    def _name(self, request, path, name):
        self.reached += 1
        if path != "/public":
            set_customer(request, Customer(name, tier=self.tier))

    async def _asgi(self, scope, receive, send):
        self._name(scope, scope["path"], dict(scope["headers"]).get(b"x-org", b"acme").decode())
        await hello(scope, receive, send)

    def _wsgi(self, environ, start_response):
        self._name(environ, environ["PATH_INFO"], environ.get("HTTP_X_ORG", "acme"))
        start_response("200 OK", [])
        return [b""]

    async def get(self, path="/", **headers):
        headers = {"x_api_key": "acme"} | headers
        if self._interface == "ASGI":
            pairs = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()]
            exchange = await Exchange(path, headers=pairs).through(ASGIFairQueue(self._asgi, provider=self.provider))
            self.headers = {name.decode(): value for name, value in exchange.headers.items()}
            return exchange.status

        started = []
        environ = {"REQUEST_METHOD": "GET", "PATH_INFO": path, "REMOTE_ADDR": "192.0.2.1"}
        environ |= {"HTTP_" + name.upper(): value for name, value in headers.items()}
        body = WSGIFairQueue(self._wsgi, provider=self.provider)(environ, lambda *start: started.append(start))
        getattr(body, "close", lambda: None)()
        self.headers = dict(started[-1][1])
        return int(started[-1][0][:3])

    async def flood(self, rejections=3 * FLOOD):
        statuses = [await self.get(x_request_id=str(number)) for number in range(2 + rejections)]
        assert [200] * 2 + [429] * rejections == statuses


@pytest.fixture(params=["ASGI", "WSGI"])
def shop(request, monkeypatch):
    # A busy machine must not end a repeat.
    monkeypatch.setattr("ezthrottle_provider.inbound.repeated_refusals.monotonic", lambda: 0.0)
    shop = Shop(request.param)
    with closing(shop.provider):
        yield shop


async def test_a_flood_stops_reaching_the_app_and_each_rejection_is_reported(shop):
    await shop.flood()
    assert 2 + FLOOD == shop.reached
    assert ["quota"] * 3 * FLOOD == [event.reason for event in shop.events.of(Refused)]


async def test_a_repeat_says_what_the_first_refusal_has_said(shop):
    await shop.flood(1)
    first = shop.headers
    for _ in range(2 * FLOOD):
        await shop.get()
    for name in ("retry-after", "ratelimit-policy", "content-length"):
        assert first[name] == shop.headers[name]


async def test_an_upgrade_applies_at_once_after_a_few_rejections(shop):
    await shop.flood(FLOOD - 1)
    shop.tier = "pro"
    assert 200 == await shop.get()


async def test_an_upgrade_applies_within_a_second_in_a_flood(shop):
    await shop.flood()
    shop.tier = "pro"
    statuses = []
    for _ in range(10):
        statuses.append(await shop.get())
        shop.clock.advance(0.1)
    assert (429, [200] * 4) == (statuses[0], statuses[6:])


async def test_a_clock_that_stands_still_does_not_keep_a_refusal(shop, monkeypatch):
    await shop.flood()
    shop.tier = "pro"
    monkeypatch.setattr("ezthrottle_provider.inbound.repeated_refusals.monotonic", lambda: 1.0)
    assert 200 == await shop.get()


@pytest.mark.parametrize("other", [{"path": "/public"}, {"x_org": "globex"}, {"x_api_key": "2", "x_org": "globex"}])
async def test_a_request_that_may_be_somebody_elses_is_not_answered_from_memory(shop, other):
    await shop.flood()
    assert 200 == await shop.get(**other)


@pytest.mark.parametrize("end", [lambda provider: provider.credit("acme", 1), Provider.reset_quotas])
async def test_a_credit_or_a_reset_in_the_same_process_applies_at_once(shop, end):
    await shop.flood()
    end(shop.provider)
    assert 200 == await shop.get()


async def test_a_pause_is_repeated_until_it_is_lifted(shop):
    shop.tier = "pro"
    await shop.get()
    shop.provider.pause("acme")
    assert {429} == {await shop.get() for _ in range(3 * FLOOD)}
    assert shop.provider.runtime.refusals.flooders

    shop.provider.resume("acme")
    assert 200 == await shop.get()
