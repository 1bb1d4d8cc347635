"""The hot paths stay short. Calls of the package's functions are counted, which a busy machine does not change.

Each budget is a count that was once measured. A path may exceed its budget by 15 %, so that a function can be extracted
without a change here. A commit that raises a budget says why. ``make bench`` measures the times.
"""

import asyncio
import sys
import threading
from collections import Counter
from contextlib import closing, contextmanager
from contextvars import Context
from itertools import islice
from pathlib import Path

import pytest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

import ezthrottle_provider
from ezthrottle_provider import ASGIFairQueue, EZThrottle, Provider, WSGIFairQueue, set_customer
from ezthrottle_provider.testing import FakeClock
from loadtests.harness.limiters.cost import Traffic
from testsupport.helpers import until
from testsupport.inbound.asgi_calls import Exchange, MovingClock, hello
from testsupport.outbound.fake_api import api

PACKAGE = str(Path(ezthrottle_provider.__file__).parent)
TIMES = 200
TOLERANCE = 1.15
QUOTA = {"tiers": {"default": {"quota": "1000000/day"}}}
PLAN = {"tiers": {"default": {"quota": "1000000/day", "rps": 100_000, "max_concurrent": 9}}}


@contextmanager
def counting_calls():
    """Count calls by function, in this thread and in those that start meanwhile. A resumed coroutine counts again."""
    calls = Counter()

    def count(frame, event, argument):
        if event == "call" and frame.f_code.co_filename.startswith(PACKAGE):
            calls[frame.f_code] += 1

    threading.setprofile(count)
    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(None)
        threading.setprofile(None)


def calls_each(calls):
    """Return the calls that are made every time: not those of timers, of the monitor's samples or of the fake clock."""
    own = (count for code, count in calls.items() if Path(code.co_filename).parent.name not in ("monitor", "testing"))
    return sum(int(count / TIMES + 0.1) for count in own)


def asgi_app(*, names_customer=False, awaits=False, **options):
    async def app(scope, receive, send):
        if names_customer:
            set_customer(scope, "acme")
        if awaits:
            await asyncio.sleep(0)
        await hello(scope, receive, send)

    # The loop's clock stands still, or a busy machine would add the calls of many ticks.
    asyncio.get_running_loop().time = lambda: 0.0
    return ASGIFairQueue(app, provider=Provider(clock=MovingClock(), **options))


async def count_calls_of_requests(app, clients, status=200):
    async def client(key):
        for _ in range(TIMES // clients):
            assert status == (await Exchange(key=key).through(app)).status

    async def run():
        await asyncio.gather(*(client(b"key %d" % number) for number in range(clients)))

    await run()
    with counting_calls() as calls:
        await run()
    return calls


async def calls_of_request(app, clients=1, status=200):
    return calls_each(await count_calls_of_requests(app, clients, status))


@pytest.mark.parametrize(
    ("options", "budget"),
    [
        ({}, 28),
        ({"names_customer": True}, 33),
        ({"names_customer": True, **QUOTA}, 72),
        ({"names_customer": True, **PLAN}, 96),
    ],
)
async def test_unqueued_asgi_request_stays_within_its_call_budget(options, budget):
    assert await calls_of_request(asgi_app(**options)) <= TOLERANCE * budget


async def test_known_path_of_a_framework_costs_no_more_calls_than_that_of_a_bare_app():
    bare = asgi_app()
    routed = Starlette(routes=[Route("/{rest:path}", Response())])
    routed.add_middleware(ASGIFairQueue, clock=MovingClock())
    assert await calls_of_request(routed) <= await calls_of_request(bare)


@pytest.mark.parametrize(("names_customer", "budget"), [(False, 50), (True, 56)])
def test_unqueued_wsgi_request_stays_within_its_call_budget(names_customer, budget):
    def app(environ, start_response):
        if names_customer:
            set_customer(environ, "acme")
        start_response("200 OK", [])
        return [b"hello"]

    def run():
        for _ in range(TIMES):
            environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_X_API_KEY": "key", "REMOTE_ADDR": "192.0.2.1"}
            body = queue(environ, lambda *arguments: None)
            assert [b"hello"] == list(body)
            body.close()

    queue = WSGIFairQueue(app, provider=Provider(clock=MovingClock()))
    # Another test may have left a request open in this thread, which these would then be nested in.
    context = Context()
    context.run(run)
    with counting_calls() as calls:
        context.run(run)
    assert calls_each(calls) <= TOLERANCE * budget


@pytest.mark.parametrize(("slots", "budget"), [(2, 94), ("2-2", 225)])
async def test_queued_request_stays_within_its_call_budget(slots, budget):
    without_wait = await calls_of_request(asgi_app(trust_keys=True, max_concurrent=2))
    app = asgi_app(awaits=True, trust_keys=True, max_concurrent=slots)
    assert 2 * without_wait < await calls_of_request(app, clients=20) <= TOLERANCE * budget


async def test_rejected_request_stays_within_its_call_budget():
    app = asgi_app(trust_keys=True, max_concurrent=2, max_queue=1)
    app.provider.runtime.gate.pause(paused=True)
    waiting = asyncio.create_task(Exchange(key=b"key 0").through(app))
    calls = await calls_of_request(app, status=429)

    app.provider.runtime.gate.pause(paused=False)
    assert 200 == (await waiting).status
    assert calls <= TOLERANCE * 70


async def test_request_of_a_flood_over_its_quota_stays_within_its_call_budget(monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.inbound.repeated_refusals._REPEATED_FOR_S", 60.0)
    app = asgi_app(names_customer=True, tiers={"default": {"quota": "0/day"}})
    assert await calls_of_request(app, status=429) <= TOLERANCE * 36


@pytest.mark.slow
def test_request_of_a_customer_from_the_long_tail_stays_within_its_call_budget(own_server):
    """A thousand customers, a quota, ``set_customer`` and Redis. Ticks and samples count too, but syncs do not."""

    async def app(scope, receive, send):
        set_customer(scope, dict(scope["headers"])[b"x-api-key"].decode())
        await hello(scope, receive, send)

    async def serve(customers):
        for customer in customers:
            clock.advance(0.01)
            assert 200 == (await Exchange(key=customer.encode()).through(queue)).status
            if round(100 * clock()) % 25 == 0:
                provider.runtime.gate.ticks.tick()

    async def count():
        asyncio.get_running_loop().time = lambda: 0.0
        await serve(f"customer-{rank}" for rank in range(traffic.customers))
        await serve(islice(senders, 500))
        measured = list(islice(senders, 500))
        with counting_calls() as calls:
            await serve(measured)
        return sum(count for code, count in calls.items() if "/testing/" not in code.co_filename) / len(measured)

    traffic = Traffic(customers=1_000, per_s=100.0, quota_per_minute=1_200, new_part=0.0)
    senders = traffic.senders()
    clock = FakeClock()
    options = {"redis_url": own_server.url, "secret": "a secret that is long enough to pass"}
    provider = Provider(clock=clock, tiers={"default": {"quota": "1200/minute"}}, **options)
    with closing(provider):
        queue = ASGIFairQueue(app, provider=provider)
        assert 50 < asyncio.run(count()) <= TOLERANCE * 180


@pytest.mark.slow
def test_job_stays_within_its_call_budget(tmp_path):
    # One call at a time, so that no two jobs share a commit.
    options = {"allow_private": True, "rps": 1_000_000, "destinations": {"127.0.0.1": {"max_concurrent": 1}}}
    store = f"sqlite:///{tmp_path}/jobs.db"
    # The first job of a process validates the table of known APIs, in about as many calls as there are jobs here.
    with api() as first, EZThrottle(store=store, **options) as client:
        client.queue_and_wait(first.url, timeout=30)
    with api() as destination, counting_calls() as calls, EZThrottle(store=store, **options) as client:
        client.submit_many([{"url": destination.url} for _ in range(TIMES)])
        until(lambda: len(destination.calls) == TIMES)
    # On a slow disk, commits are shared all the same, which saves about 25 calls.
    assert 50 < calls_each(calls) <= TOLERANCE * 235
