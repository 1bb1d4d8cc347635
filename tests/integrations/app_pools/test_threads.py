"""Customers take turns at AnyIO's threads, and neither a probe nor a request that holds a connection starves there."""

import asyncio
import threading
from contextlib import asynccontextmanager

import anyio.to_thread
import pytest
import trio
from fastapi import BackgroundTasks, Depends, FastAPI

from ezthrottle_provider import ASGIFairQueue, FairSemaphore
from ezthrottle_provider.testing import FakeClock
from testsupport.helpers import soon
from testsupport.inbound.asgi_calls import Exchange, hello, turns

THREADS = 8
DEFAULT_THREADS = 40


class Site:
    """A FastAPI app as its tutorial has it. ``/orders`` takes a connection in a dependency, and keeps it."""

    def __init__(self, connections, **options):
        self.clock = FakeClock()
        self.release = threading.Event()
        self.blocked = []
        self.tasks = []
        self.connections = connections
        api = FastAPI()
        self.app = ASGIFairQueue(api, trust_keys=True, max_concurrent=1_000, clock=self.clock, **options)

        def session():
            taken = []
            yield taken
            for _ in taken:
                connections.__exit__(None, None, None)

        def authenticate(taken=Depends(session)):  # noqa: B008
            self.blocked.append(None)
            self.release.wait()
            taken.append(connections.__enter__())

        @api.get("/later")
        async def later(tasks: BackgroundTasks):
            tasks.add_task(self.block)

        limited = [Depends(session, max_concurrency=8)]
        api.get("/limited", dependencies=limited)(lambda: None)
        api.get("/limited/hold", dependencies=limited)(self.block)
        api.get("/hold")(self.block)
        api.get("/items")(lambda: None)
        api.get("/healthz")(lambda: None)
        api.get("/orders", dependencies=[Depends(authenticate)])(lambda: None)

    def block(self):
        self.blocked.append(None)
        self.release.wait()

    def start(self, path, key, number):
        self.tasks += [Exchange(path, key=key).start(self.app) for _ in range(number)]

    async def get(self, path, key=None):
        return (await Exchange(path, key=key).through(self.app)).status

    async def be_alone(self):
        await self.get("/items", b"heavy")
        self.clock.advance(60.0)

    @property
    def threads(self):
        return next(pool for pool in self.app.provider.snapshot().app_pools if "AnyIO" in pool.name)


@asynccontextmanager
async def running_site(connections=None, threads=THREADS, **options):
    anyio.to_thread.current_default_thread_limiter().total_tokens = threads
    site = Site(connections or threading.Semaphore(3), **options)
    try:
        yield site
    finally:
        site.release.set()
        await asyncio.gather(*site.tasks)


@pytest.mark.parametrize("path", ["/hold", "/later"], ids=["handlers", "background tasks"])
async def test_a_quiet_customer_gets_a_thread_beside_one_that_asks_for_all(path):
    async with running_site() as site:
        site.start(path, b"heavy", 30)
        await soon(lambda: len(site.blocked) == 6 and site.threads.waiting)
        assert 200 == await site.get("/items", b"quiet")
        await soon(lambda: [(6, f"GET {path}")] == [(row.held, row.route) for row in site.threads.holders])
    await soon(lambda: (0, 0) == (site.threads.in_use, site.threads.waiting))


async def test_control_without_fair_pools_it_takes_all():
    async with running_site(fair_pools=False) as site:
        site.start("/hold", b"heavy", 30)
        await soon(lambda: len(site.blocked) == THREADS)


@pytest.mark.parametrize(("fair_pools", "held"), [(True, 6), (False, 8)])
async def test_customers_take_turns_at_the_max_concurrency_of_a_dependency(fair_pools, held):
    async with running_site(threads=DEFAULT_THREADS, fair_pools=fair_pools) as site:
        site.start("/limited/hold", b"heavy", 30)
        await soon(lambda: len(site.blocked) == held)
        if fair_pools:
            assert 200 == await site.get("/limited", b"quiet")
            [pool] = (pool for pool in site.app.provider.snapshot().app_pools if "max_concurrency" in pool.name)
            assert (8, 6) == (pool.size, pool.in_use)


async def test_a_probe_gets_a_spare_thread_while_a_lone_customer_has_all():
    async with running_site(threads=DEFAULT_THREADS) as site:
        await site.be_alone()
        site.start("/hold", b"heavy", 60)
        await soon(lambda: len(site.blocked) == DEFAULT_THREADS)
        assert 200 == await site.get("/healthz")
        assert DEFAULT_THREADS == len(site.blocked)


async def test_there_is_no_spare_thread_beyond_a_limit_that_the_app_has_set():
    async with running_site() as site:
        await site.be_alone()
        site.start("/hold", b"heavy", THREADS)
        await soon(lambda: len(site.blocked) == THREADS)
        site.start("/healthz", None, 1)
        await soon(lambda: site.threads.waiting == 1)
        await turns(100)
        assert not site.tasks[-1].done()


@pytest.mark.parametrize(
    ("pool", "threads"),
    [(threading.Semaphore, DEFAULT_THREADS), (FairSemaphore, DEFAULT_THREADS), (FairSemaphore, THREADS)],
    ids=["hidden pool", "counted pool", "counted pool and a limit of the app"],
)
@pytest.mark.parametrize("is_alone", [False, True])
async def test_threads_and_connections_do_not_deadlock(pool, threads, is_alone):
    async with running_site(pool(3), threads) as site:
        if is_alone:
            await site.be_alone()
        site.start("/orders", b"heavy", 80)
        await soon(lambda: len(site.blocked) >= 0.75 * threads)
        site.release.set()
        done = await asyncio.wait_for(asyncio.gather(*site.tasks), 100)
    assert [200] * 80 == [exchange.status for exchange in done]


async def test_a_gather_of_a_request_with_a_connection_gets_neither_the_reserve_nor_spare_threads():
    connections = FairSemaphore(4)
    async with running_site(threads=DEFAULT_THREADS) as site:

        async def app(scope, receive, send):
            async with connections:
                await asyncio.gather(*(anyio.to_thread.run_sync(site.block) for _ in range(100)))
            await hello(scope, receive, send)

        site.tasks.append(Exchange(key=b"heavy").start(ASGIFairQueue(app, provider=site.app.provider)))
        await soon(lambda: len(site.blocked) >= 30 and site.threads.waiting == 70)
        assert 200 == await site.get("/items", b"quiet")


async def test_a_larger_limiter_is_followed_and_a_call_with_its_own_limiter_is_not_counted():
    async with running_site() as site:
        await site.get("/items", b"quiet")
        anyio.to_thread.current_default_thread_limiter().total_tokens = 2 * THREADS
        await site.get("/items", b"quiet")
        in_use = await anyio.to_thread.run_sync(lambda: site.threads.in_use, limiter=anyio.CapacityLimiter(1))
        assert (2 * THREADS, 0) == (site.threads.size, in_use)


def test_threads_are_shared_on_trio_too():
    release = threading.Event()
    served = []

    async def app(scope, receive, send):
        await anyio.to_thread.run_sync(release.wait if scope["path"] == "/hold" else int)
        served.append(scope["path"])
        await hello(scope, receive, send)

    async def main():
        anyio.to_thread.current_default_thread_limiter().total_tokens = THREADS
        queue = ASGIFairQueue(app, trust_keys=True, max_concurrent=100)
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(Exchange("/hold", key=b"heavy").through, queue)
            while not any(pool.waiting for pool in queue.provider.snapshot().app_pools):  # noqa: ASYNC110
                await trio.sleep(0.001)
            await Exchange("/items", key=b"quiet").through(queue)
            release.set()

    trio.run(main)
    assert ["/items", *["/hold"] * 20] == served


@pytest.mark.parametrize("threads", [4, DEFAULT_THREADS])
async def test_a_lone_request_gets_all_threads_at_once(threads):
    anyio.to_thread.current_default_thread_limiter().total_tokens = threads
    all_started = threading.Barrier(threads, timeout=20.0)

    async def handle(scope, receive, send):
        await asyncio.gather(*(anyio.to_thread.run_sync(all_started.wait) for _ in range(threads)))
        await hello(scope, receive, send)

    app = ASGIFairQueue(handle, trust_keys=True)
    assert 200 == (await Exchange(key=b"heavy").through(app)).status
