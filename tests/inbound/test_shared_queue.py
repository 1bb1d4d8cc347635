"""The customers of a shared queue are limited, paused and reported one by one."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from ezthrottle_provider import ConfigError, Customer, Provider
from ezthrottle_provider.inbound.rate_limit_headers import fair_rate
from ezthrottle_provider.instrumentation import Queued, RequestEvent
from tests.inbound.attack.services import Service
from testsupport.inbound.asgi_calls import Exchange, Latch, turns

pytestmark = pytest.mark.unit

ANNA_CAPPED = {"anna": {"tier": "free", "max_concurrent": 1}}


async def resolve(key):
    return Customer(key, tier="free")


@asynccontextmanager
async def three_requests_each(prepare=lambda provider: None, *, tier=(), **options):
    """Yield a service in which anna and ben, of one shared queue, have three open requests each."""
    latch = Latch()
    tiers = {"free": {"shared_queue": True, **dict(tier)}}
    service = Service(latch, resolve=resolve, tiers=tiers, max_concurrent=8, **options)
    prepare(service.provider)
    tasks = []
    for key in (b"anna", b"ben") * 3:
        tasks.append(Exchange(key=key).start(service.app))
        await turns()
    try:
        yield service
    finally:
        latch.open()
        await asyncio.gather(*tasks)


def running_and_waiting(service):
    (pool,) = service.provider.snapshot().pools
    return {one.customer: (one.in_flight, one.waiting) for one in pool.customers}


async def test_configured_limit_holds_for_its_customer_only():
    async with three_requests_each(customers=ANNA_CAPPED) as service:
        assert {"id:anna": (1, 2), "id:ben": (3, 0)} == running_and_waiting(service)


async def test_operators_limit_holds_until_it_is_lifted():
    async with three_requests_each(lambda provider: provider.limit("anna", max_concurrent=1)) as service:
        assert {"id:anna": (1, 2), "id:ben": (3, 0)} == running_and_waiting(service)
        service.provider.limit("anna")
        await turns()
        assert {"id:anna": (3, 0), "id:ben": (3, 0)} == running_and_waiting(service)


@pytest.mark.parametrize(("name", "waiting_of_ben"), [("anna", 2), ("tier:free", 0)])
async def test_pause_rejects_one_customer_or_the_whole_queue(name, waiting_of_ben):
    async with three_requests_each(tier={"max_concurrent": 1}) as service:
        service.provider.pause(name)
        late = Exchange(key=b"anna").start(service.app)
        await turns()
        assert late.done()
        assert {"id:anna": (1, 0), "id:ben": (1, waiting_of_ben)} == running_and_waiting(service)


@pytest.mark.parametrize("enforce", [True, False])
async def test_events_name_the_customer(enforce):
    async with three_requests_each(customers=ANNA_CAPPED, enforce=enforce) as service:
        events = [one for one in service.seen.events if isinstance(one, RequestEvent)]
        assert {"id:anna", "id:ben"} == {one.customer for one in events}
        assert ["id:anna"] * 2 == [one.customer for one in events if isinstance(one, Queued)]


async def test_dashboard_says_why_each_customer_waits():
    async with three_requests_each(customers=ANNA_CAPPED) as service:
        service.clock.advance(1.0)
        service.provider.runtime.monitor.take_sample()
        pool = service.provider.runtime.monitor.samples()[-1].pools["default"]
        assert {"id:anna": "max_concurrent", "id:ben": ""} == {name: one.cause for name, one in pool.customers.items()}
        assert 0 == pool.customers_omitted


async def test_limit_of_the_whole_tier_holds_and_is_shown_until_it_is_lifted():
    async with three_requests_each(tier={"max_concurrent_total": 2}) as service:
        assert {"id:anna": (1, 2), "id:ben": (1, 2)} == running_and_waiting(service)
        assert {1} == {fair_rate(flow, pool)[1] for pool, flow in service.provider.runtime.gate.scheduler.customers()}
        service.provider.runtime.monitor.take_sample()
        customers = service.provider.runtime.monitor.samples()[-1].pools["default"].customers
        assert {("max_concurrent", 2)} == {(one.cause, one.max_concurrent) for one in customers.values()}

        service.provider.update(tiers={"free": {"max_concurrent_total": 0}})
        await turns()
        assert {"id:anna": (3, 0), "id:ben": (3, 0)} == running_and_waiting(service)


def test_a_limit_of_the_whole_tier_needs_a_shared_queue():
    with pytest.raises(ConfigError, match="set shared_queue = true"):
        Provider(tiers={"free": {"rps_total": 5}})
