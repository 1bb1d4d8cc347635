"""How a request waits for its customer's plan: behind another worker, in ``set_customer``, and after a slow upload."""

import asyncio
import logging
from contextlib import ExitStack, closing

import pytest

from ezthrottle_provider import ASGIFairQueue, Customer, FairSemaphore, Provider, set_customer, set_customer_async
from ezthrottle_provider.instrumentation import Granted
from testsupport.helpers import soon
from testsupport.inbound.asgi_calls import Exchange, Latch, hello, turns

ONE = {"default": {"max_concurrent": 1}}


def customer_of(key):
    return Customer(key.partition(".")[0])


@pytest.fixture
def workers(store_server):
    """Return two providers that share a Redis."""
    with ExitStack() as stack:

        def make(**options):
            url = store_server.url + "?socket_timeout=1"
            shared = {"redis_url": url, "namespace": store_server.fresh_namespace(), "secret": "s" * 32}
            return [stack.enter_context(closing(Provider(**shared, **options))) for _ in range(2)]

        yield make


async def hold(provider, key=b"acme"):
    """Start a request that keeps its slot. Return its latch and its task."""
    latch = Latch()
    task = Exchange(key=key).start(ASGIFairQueue(latch, provider=provider))
    await soon(lambda: latch.inside)
    return latch, task


def waiting_in(provider):
    return provider.runtime.gate.scheduler.backlog.count


async def send_back(provider, app, exchange):
    """Start a request, and wait until it waits for a slot of another worker."""
    before = waiting_in(provider)
    task = exchange.start(ASGIFairQueue(app, provider=provider))
    await soon(lambda: waiting_in(provider) > before and provider.runtime.gate.scheduler.places)
    return task


# -- behind another worker


async def test_requests_wait_by_priority_and_are_shown(workers):
    one, other = workers(
        resolve=customer_of, tiers=ONE, routes=[{"path": "/urgent", "priority": 9}], headers=["server-timing"]
    )
    granted = []
    other.hooks.add(lambda event: granted.append(event) if isinstance(event, Granted) else None)
    latch, running = await hold(one)
    order = Latch()
    order.open()
    exchanges = [Exchange(path, key=b"acme") for path in ("/first", "/second", "/urgent")]
    tasks = [await send_back(other, order, exchange) for exchange in exchanges]

    [customer] = other.snapshot().pools[0].customers
    assert (0, 3, []) == (customer.in_flight, customer.waiting, granted)
    await asyncio.sleep(0.02)
    latch.open()
    await asyncio.gather(running, *tasks)
    assert ["/urgent", "/first", "/second"] == [scope["path"] for scope in order.inside]
    assert 3 == len(granted)
    assert b"max_concurrent" in exchanges[0].headers[b"server-timing"]


@pytest.mark.parametrize(("options", "reason"), [({"max_wait": 0.15}, b"max_wait"), ({"max_queue": 1}, b"max_queue")])
async def test_the_wait_has_its_bounds_and_a_rejected_request_uses_no_quota(workers, options, reason):
    one, other = workers(resolve=customer_of, tiers={"default": {"max_concurrent": 1, "quota": "9/day"}}, **options)
    latch, running = await hold(one)
    first = await send_back(other, hello, Exchange(key=b"acme"))
    rejected = await Exchange(key=b"acme").through(ASGIFairQueue(hello, provider=other))
    assert (429, True) == (rejected.status, reason in rejected.body)

    latch.open()
    served = [exchange.status for exchange in await asyncio.gather(running, first)].count(200)
    last = await Exchange(key=b"acme").through(ASGIFairQueue(hello, provider=one))
    assert b'"quota";r=%d' % (8 - served) in last.headers[b"ratelimit"]


async def test_a_request_whose_client_leaves_gives_up_its_place(workers):
    one, other = workers(resolve=customer_of, tiers=ONE)
    latch, running = await hold(one)
    leaver = Exchange(key=b"acme")
    left = await send_back(other, hello, leaver)
    leaver.disconnect()
    await left
    assert not other.runtime.gate.scheduler.places

    latch.open()
    await running
    one.update(max_wait=0)
    assert 200 == (await Exchange(key=b"acme").through(ASGIFairQueue(hello, provider=one))).status


async def test_an_operators_limit_holds_over_the_workers(workers):
    one, other = workers(resolve=lambda key: Customer(key, max_concurrent=50), max_wait=0)
    for provider in (one, other):
        provider.limit("acme", max_concurrent=1)
    latch, running = await hold(one)
    assert 429 == (await Exchange(key=b"acme").through(ASGIFairQueue(hello, provider=other))).status
    latch.open()
    await running


@pytest.mark.parametrize("limit", [{"tiers": ONE}, {"routes": [{"path": "/x", "max_concurrent": 1}]}], ids=str)
@pytest.mark.parametrize("is_resolved", [False, True], ids=["set_customer", "resolve"])
async def test_switching_off_starts_the_requests_that_wait(workers, limit, is_resolved):
    one, other = workers(**limit, **({"resolve": customer_of} if is_resolved else {}))
    latch = Latch()
    app = latch if is_resolved else naming(latch, "acme")
    running = Exchange(key=b"acme.0").start(ASGIFairQueue(app, provider=one))
    await soon(lambda: latch.inside)
    waiting = [await send_back(other, app, Exchange(key=b"acme.%d" % number)) for number in (1, 2)]

    other.off()
    await soon(lambda: 3 == len(latch.inside))
    latch.open()
    assert [200] * 3 == [exchange.status for exchange in await asyncio.gather(running, *waiting)]


# -- a plan from the app's database


def naming(app, customer, *, waits=True):
    async def named(scope, receive, send):
        if waits:
            await set_customer_async(scope, customer)
        else:
            set_customer(scope, customer)
        await app(scope, receive, send)

    return named


@pytest.mark.parametrize("is_resolved", [False, True], ids=["set_customer", "resolve"])
@pytest.mark.parametrize("plan", [{"max_concurrent": 2}, {"rps": 0.01, "burst": 2}], ids=str)
async def test_a_customer_brings_its_own_limits_to_all_workers(workers, plan, is_resolved):
    acme = Customer("acme", **plan)
    providers = workers(max_wait=0, **({"resolve": lambda key: acme} if is_resolved else {}))
    latch = Latch()
    app = latch if is_resolved else naming(latch, acme)
    tasks = []
    for number in range(6):
        tasks.append(Exchange(key=b"token %d" % number).start(ASGIFairQueue(app, provider=providers[number % 2])))
        await soon(lambda: tasks[-1].done() or len(latch.inside) == len(tasks))
    latch.open()
    assert [200] * 2 + [429] * 4 == [exchange.status for exchange in await asyncio.gather(*tasks)]


@pytest.mark.parametrize("entry", [{}, {"max_concurrent": 1}], ids=str)
async def test_a_customers_limits_override_the_config(entry):
    latch = Latch()
    app = naming(latch, Customer("acme", max_concurrent=3))
    queue = ASGIFairQueue(app, tiers=ONE, customers={"acme": entry})
    tasks = [Exchange(key=b"token %d" % number).start(queue) for number in range(5)]
    await turns()
    assert 3 == len(latch.inside)
    latch.open()
    assert [200] * 5 == [exchange.status for exchange in await asyncio.gather(*tasks)]


async def test_the_response_to_a_new_token_states_the_plan():
    queue = ASGIFairQueue(naming(hello, Customer("acme", rps=0.5, max_concurrent=2)))
    headers = (await Exchange(key=b"token").through(queue)).headers
    assert (0.5, b"2") == (float(headers[b"x-ezthrottle-rps"]), headers[b"x-ezthrottle-max-concurrent"])
    assert b'"pace";q=1;w=2' in headers[b"ratelimit-policy"]


async def test_set_customer_rejects_what_would_block_an_event_loop(caplog):
    latch = Latch()
    queue = ASGIFairQueue(naming(latch, "acme", waits=False), tiers=ONE)
    tasks = [Exchange(key=b"token %d" % number).start(queue) for number in range(2)]
    with caplog.at_level(logging.WARNING):
        await turns()
    latch.open()
    assert [200, 429] == [exchange.status for exchange in await asyncio.gather(*tasks)]
    assert "set_customer_async" in caplog.text


async def test_requests_that_wait_in_set_customer_leave_half_of_a_pool():
    latch = Latch()
    pool = FairSemaphore(6, name="connections")

    async def app(scope, receive, send):
        async with pool:
            await naming(latch, "acme")(scope, receive, send)

    queue = ASGIFairQueue(app, tiers=ONE, reserve=False)
    tasks = []
    for number in range(6):
        tasks.append(Exchange(key=b"token %d" % number).start(queue))
        await turns(30)
    latch.open()
    assert [200] * 4 + [429] * 2 == [exchange.status for exchange in await asyncio.gather(*tasks)]


async def test_a_request_that_is_cancelled_in_set_customer_leaves_nothing():
    latch = Latch()
    queue = ASGIFairQueue(naming(latch, "acme"), tiers=ONE)
    running, cancelled, last = (Exchange(key=b"token %d" % number).start(queue) for number in range(3))
    await turns()
    cancelled.cancel()
    await turns()
    latch.open()
    assert [200, 200] == [exchange.status for exchange in await asyncio.gather(running, last)]
    pool = queue.provider.runtime.gate.scheduler.pools["default"]
    assert (0, 0, 0) == (pool.in_flight, pool.waiting, pool.streams)


# -- slow uploads


@pytest.mark.parametrize("limit", [{"max_concurrent_total": 2}, {"tiers": {"default": {"max_concurrent": 2}}}], ids=str)
async def test_slow_uploads_hold_no_slot_and_wait_for_one_before_their_work(limit):
    latch = Latch()
    arrived = asyncio.Event()
    reading = []

    async def slow_body():
        reading.append(1)
        await arrived.wait()
        return {"type": "http.request", "body": b"x" * 100_000}

    async def app(scope, receive, send):
        await receive()
        await latch(scope, receive, send)

    queue = ASGIFairQueue(app, resolve=customer_of, reserve=False, **limit)
    exchanges = [Exchange(key=b"acme", method="POST", headers=[(b"content-length", b"100000")]) for _ in range(6)]
    tasks = [asyncio.create_task(queue(one.scope, slow_body, one.send)) for one in exchanges]
    await soon(lambda: 6 == len(reading))
    arrived.set()
    await soon(lambda: 6 == len(latch.inside) + waiting_in(queue.provider))
    assert 2 == len(latch.inside)

    latch.open()
    await asyncio.gather(*tasks)
    assert [200] * 6 == [exchange.status for exchange in exchanges]
