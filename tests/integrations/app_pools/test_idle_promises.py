"""Places that are promised to blocking checkouts do not lock up a pool that has room. The time is virtual.

The pools' timeout is 0, so a checkout that would freeze the loop fails its request, and with it the test.
"""

import asyncio
from contextlib import ExitStack, contextmanager
from itertools import count
from math import nan

import pytest

from ezthrottle_provider import ASGIFairQueue
from tests.integrations.app_pools.pools import create_engine
from testsupport.inbound.asgi_calls import Exchange, hello
from testsupport.virtual_time import VirtualLoop

pytestmark = pytest.mark.slow

SIZE = 15
LOGIN_S = 0.05


class Site:
    """A route is a coroutine function, and each request is of another customer."""

    def __init__(self, runner, primary, replica):
        self.run = runner.run
        self.primary = primary
        self.replica = replica
        self.responds_first = False  # the handlers are background tasks
        self._clock = runner.get_loop().time
        self._handlers = {}
        self._customers = count()
        self.app = ASGIFairQueue(self._handle, clock=self._clock, trust_keys=True, max_concurrent=1000)
        self.app.provider.runtime.cpu_s = lambda: nan

    async def _handle(self, scope, receive, send):
        if self.responds_first:
            await hello(scope, receive, send)
        await self._handlers[scope["path"]]()
        if not self.responds_first:
            await hello(scope, receive, send)

    async def seconds_for(self, handler, requests=1):
        path = f"/{handler.__name__}"
        self._handlers[path] = handler
        began_at = self._clock()
        exchanges = [Exchange(path, key=b"key%d" % next(self._customers)) for _ in range(requests)]
        await asyncio.gather(*(exchange.through(self.app) for exchange in exchanges))
        return self._clock() - began_at

    async def query(self):
        self.primary.connect().close()


@contextmanager
def connections(engine, number):
    with ExitStack() as stack:
        for _ in range(number):
            stack.enter_context(engine.connect())
        yield


@pytest.fixture
def site(tmp_path):
    options = {"pool_size": SIZE, "max_overflow": 0, "pool_timeout": 0}
    engines = [create_engine(f"sqlite:///{tmp_path}/app.db", **options) for _ in range(2)]
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        site = Site(runner, *engines)
        site.run(site.seconds_for(site.query))
        yield site
        assert {(0, 0)} == {(pool.in_use, pool.waiting) for pool in site.app.provider.snapshot().app_pools}
        site.app.provider.close()
    for engine in engines:
        engine.dispose()


@pytest.mark.parametrize("depth", [1, 2, 3, 5, SIZE])
def test_requests_that_never_await_with_a_connection_do_not_wait_at_an_idle_pool(site, depth):
    async def order():
        await asyncio.sleep(LOGIN_S)
        with connections(site.primary, depth):
            pass

    site.run(site.seconds_for(order))
    assert site.run(site.seconds_for(order, 100)) < 2 * LOGIN_S


def test_such_a_request_still_waits_at_a_full_pool(site):
    async def beside_full_pool():
        with connections(site.primary, SIZE):
            request = asyncio.create_task(site.seconds_for(site.query))
            await asyncio.sleep(0.3)
        return await request

    assert pytest.approx(0.3, abs=0.01) == site.run(beside_full_pool())


def test_short_sessions_inside_a_long_one_are_promised_no_places(site):
    async def order():
        with site.primary.connect():
            await asyncio.sleep(LOGIN_S)
            with connections(site.primary, 2):
                pass

    site.run(site.seconds_for(order))
    assert site.run(site.seconds_for(order, SIZE - 2)) < 2 * LOGIN_S


@pytest.mark.parametrize("depth", [2, 3, 4, 7, 8])
def test_requests_that_need_several_places_do_not_wait_for_each_others_idle_ones(site, depth):
    async def order():
        await asyncio.sleep(LOGIN_S)
        with connections(site.primary, depth):
            await asyncio.sleep(0.1)

    alone_s = site.run(site.seconds_for(order))
    waves = 60 / (SIZE // depth)
    assert site.run(site.seconds_for(order, 60)) < 1.5 * waves * alone_s


def test_requests_that_wait_at_one_pool_do_not_lock_up_another(site):
    async def compare():
        with site.primary.connect(), site.replica.connect():
            await asyncio.sleep(0.01)

    async def beside_full_replica():
        with connections(site.replica, SIZE):
            waiting = asyncio.create_task(site.seconds_for(compare, SIZE - 1))
            await asyncio.sleep(0.7)
            in_use = sorted(pool.in_use for pool in site.app.provider.snapshot().app_pools)
        await waiting
        return in_use

    site.run(site.seconds_for(compare))
    assert [0, SIZE] == site.run(beside_full_replica())


@pytest.mark.parametrize("responds_first", [False, True], ids=["long poll", "background task"])
@pytest.mark.parametrize("is_known", [False, True], ids=["new route", "route that was quick"])
@pytest.mark.parametrize("awaits_with_connection", [False, True])
@pytest.mark.parametrize("every_s", [0.05, 0.3, 1.0])
def test_requests_that_poll_do_not_keep_the_places_that_they_have_returned(
    site, every_s, awaits_with_connection, is_known, responds_first
):
    async def progress():
        for _ in range(round(10 / every_s)):
            with site.primary.connect():
                if awaits_with_connection:
                    await asyncio.sleep(0)
            await asyncio.sleep(pause_s)

    async def watch_after(delay_s):
        await asyncio.sleep(delay_s)
        return await site.seconds_for(progress)

    async def longest_s():
        return max(await asyncio.gather(*(watch_after(0.013 * number) for number in range(2 * SIZE))))

    site.responds_first = responds_first
    if is_known:
        pause_s = 0.0
        site.run(site.seconds_for(progress))
    pause_s = every_s
    assert site.run(longest_s()) < 10.6


@pytest.mark.parametrize(("held", "max_wait_s"), [(0, 0.15), (SIZE, 0.3)], ids=["idle pool", "full pool"])
def test_a_burst_on_a_new_route_without_connections_hardly_waits_for_the_first_to_show_that(site, held, max_wait_s):
    async def thumbnail():
        await asyncio.sleep(0.7)

    async def burst_s():
        with connections(site.primary, held):
            return await site.seconds_for(thumbnail, SIZE + 5)

    assert site.run(burst_s()) < 0.7 + max_wait_s
