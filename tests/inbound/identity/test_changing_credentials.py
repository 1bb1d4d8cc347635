"""A customer whose credential changes with each request has its own limits. Made-up ones have the anonymous limits."""

import asyncio
import itertools

import pytest

from ezthrottle_provider import ASGIFairQueue, Customer, set_customer_async
from ezthrottle_provider.testing import FakeClock
from testsupport.inbound.asgi_calls import Exchange, hello, turns

pytestmark = [pytest.mark.unit, pytest.mark.slow]

RATES = [{"rps": 2, "burst": 2}, {"rps_total": 2, "shared_queue": True}]


class Site:
    """The clock stands still, so a rate limit admits two requests: a burst, or one that is slightly early."""

    def __init__(self, unverified, *, default=None, names_outside=False, **options):
        self.clock = FakeClock(100.0)
        self.running = 0
        self.may_end = asyncio.Event()
        self.may_end.set()
        self._names_outside = names_outside
        self._numbers = itertools.count()
        tiers = {"unverified": unverified, "default": default or {}}
        self.queue = ASGIFairQueue(self._app, clock=self.clock, tiers=tiers, max_concurrent=20, **options)

    async def _app(self, scope, receive, send):
        if not self._names_outside:
            await self._authenticate(scope)
        self.running += 1
        await self.may_end.wait()
        self.running -= 1
        await hello(scope, receive, send)

    async def _authenticate(self, scope):
        if b"=valid" in dict(scope["headers"]).get(b"cookie", b""):
            await set_customer_async(scope, Customer("acme"))

    async def get(self, kind, address="203.0.113.9"):
        cookie = [(b"cookie", f"session={kind}-{next(self._numbers)}".encode())] if kind else []
        exchange = Exchange(headers=cookie, client=(address, 1))
        if self._names_outside:
            await self._authenticate(exchange.scope)
        await exchange.start(self.queue)
        return exchange.status

    async def served(self, kind, count, **options):
        return [await self.get(kind, **options) for _ in range(count)].count(200)

    async def run_at_once(self, kind, count):
        self.may_end.clear()
        requests = [asyncio.ensure_future(self.get(kind)) for _ in range(count)]
        for _ in range(count):
            await turns()
        running = self.running
        self.may_end.set()
        assert [200] * count == await asyncio.gather(*requests)
        return running


async def known_site(*arguments, **options):
    """Return a site that has learned that its app reads cookies."""
    site = Site(*arguments, **options)
    await site.get("valid", "198.51.100.1")
    site.clock.advance(10)
    return site


@pytest.mark.parametrize("rate", RATES, ids=str)
@pytest.mark.parametrize(("kind", "served"), [("valid", 20), ("made-up", 2), (None, 2)])
async def test_only_anonymous_requests_count_for_the_anonymous_rate(rate, kind, served):
    site = await known_site(rate, max_wait=0)
    count = await site.served(kind, 20)
    # After its first made-up credential, an address starts anew among the unverified callers.
    assert served <= count <= served + (kind == "made-up")


@pytest.mark.parametrize("names_outside", [False, True], ids=["in the app", "before the queue"])
async def test_only_anonymous_requests_count_for_the_anonymous_concurrency(names_outside):
    site = await known_site({"max_concurrent": 1}, names_outside=names_outside)
    assert [6, 1, 1] == [await site.run_at_once(kind, 6) for kind in ("valid", "made-up", None)]


async def test_changing_credentials_do_not_lift_the_customers_own_limits():
    site = await known_site({"rps": 2}, default={"rps": 5}, max_wait=0)
    assert 2 == await site.served("valid", 20)
    site = await known_site({"max_concurrent": 1}, default={"max_concurrent": 2})
    assert 2 == await site.run_at_once("valid", 6)


async def test_made_up_credentials_gain_nothing_from_valid_ones_between_them():
    site = await known_site({"rps": 2}, max_wait=0)
    alone = await known_site({"rps": 2}, max_wait=0)
    served = served_alone = 0
    for _ in range(100):
        site.clock.advance(0.1)
        alone.clock.advance(0.1)
        await site.served("valid", 5)
        served += await site.served("made-up", 5)
        served_alone += await alone.served("made-up", 5)
    assert served <= 2 * served_alone


async def test_visitors_without_a_credential_take_nothing_from_a_customer_at_their_address():
    site = await known_site({"rps": 2}, max_wait=0)
    statuses = [(await site.get("valid"), await site.get(None)) for _ in range(10)]
    assert [(200, 429)] * 8 == statuses[2:]


async def test_a_waiting_request_keeps_its_pass_when_all_addresses_are_judged_anew():
    site = await known_site({"rps": 2}, default={"max_concurrent": 1})
    provider = site.queue.provider
    site.may_end.clear()
    requests = [asyncio.ensure_future(site.get("valid"))]
    await turns(30)
    provider.runtime.gate.pause(paused=True)
    requests.append(asyncio.ensure_future(site.get("valid")))
    await turns(30)
    provider.runtime.gate.reassign_waiting(None, provider.runtime.identity.directory.reclassify)
    assert "ip:203.0.113.9~id:acme" == provider.runtime.gate.scheduler.backlog.oldest.caller.customer
    provider.runtime.gate.pause(paused=False)
    site.may_end.set()
    assert [200] * 2 == await asyncio.gather(*requests)


async def test_passes_are_forgotten_when_they_are_not_needed():
    site = await known_site({"rps": 2}, max_wait=0)
    for number in range(50):
        site.clock.advance(1)
        await site.get("valid", f"192.0.2.{number}")
    assert 1 == len(site.queue.provider.runtime.identity.directory.passes.unused)
