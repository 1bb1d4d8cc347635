"""A blocking checkout in the event loop finds its connection ready, and other requests lose nothing by that.

The pools' timeout is short, so a frozen loop shows as an error of a request.
"""

import asyncio
import logging
from contextlib import ExitStack, asynccontextmanager

import anyio.to_thread
import psycopg_pool
import pytest
import sqlalchemy

from ezthrottle_provider import ASGIFairQueue
from tests.integrations.app_pools.pools import create_engine
from testsupport.helpers import soon
from testsupport.inbound.asgi_calls import Exchange, hello

pytestmark = pytest.mark.slow

SIZE = 6
FLOOD = 4 * SIZE
TIMEOUT_S = 0.2


class Site:
    """Its routes are programs: ``/take-hold`` takes a connection in the loop, and keeps it until ``release`` is set."""

    def __init__(self, *connects, **options):
        self.connects = connects
        self.errors = []
        self.holding = 0
        self.release = asyncio.Event()
        self.tasks = []
        options = {"trust_keys": True, "max_wait": 120, "max_concurrent": 1000, **options}
        self.app = ASGIFairQueue(self.handle, **options)

    async def handle(self, scope, receive, send):
        try:
            with ExitStack() as connections:
                for step in scope["path"][1:].split("-"):
                    await self.run(step, connections, dict(scope["headers"]))
        except Exception as error:
            self.errors.append(error)
        await hello(scope, receive, send)

    async def run(self, step, connections, headers):
        match step:
            case "take":
                connections.enter_context(self.connects[0]())
            case "replica":
                connections.enter_context(self.connects[1]())
            case "tenant":
                connections.enter_context(self.connects[int(headers[b"x-api-key"][-1:])]())
            case "borrow":
                connections.enter_context(await anyio.to_thread.run_sync(self.connects[0]))
            case "return":
                connections.close()
            case "thread":
                await anyio.to_thread.run_sync(int)
            case "pause":
                await asyncio.sleep(0.005)
            case "hold":
                self.holding += 1
                await self.release.wait()
                self.holding -= 1

    def start(self, path, number=FLOOD, key=b"heavy"):
        tasks = [Exchange(path, key=key).start(self.app) for _ in range(number)]
        self.tasks += tasks
        return tasks

    async def get(self, path, key=b"quiet"):
        await asyncio.wait_for(Exchange(path, key=key).through(self.app), 20)

    async def flood(self, *paths):
        await asyncio.wait_for(asyncio.gather(*(task for path in paths for task in self.start(path))), 60)

    async def finish(self):
        self.release.set()
        await asyncio.wait_for(asyncio.gather(*self.tasks, return_exceptions=True), 60)
        self.release.clear()

    @property
    def pools(self):
        return [pool for pool in self.app.provider.snapshot().app_pools if "threads" not in pool.name]


@pytest.fixture
def open_site(tmp_path, request):
    @asynccontextmanager
    async def open_(*, pools=1, kind="SQLAlchemy", timeout_s=TIMEOUT_S, **options):
        with ExitStack() as stack:
            site = Site(*(connect_of(kind, timeout_s, stack) for _ in range(pools)), **options)
            yield site
            await site.finish()
            assert [(0, 0)] * len(site.pools) == [(pool.in_use, pool.waiting) for pool in site.pools]

    def connect_of(kind, timeout_s, stack):
        if kind == "psycopg":
            url = request.getfixturevalue("postgres_url")
            pool = stack.enter_context(psycopg_pool.ConnectionPool(url, min_size=SIZE, timeout=timeout_s, open=True))
            pool.wait()
            return pool.connection
        engine = create_engine(f"sqlite:///{tmp_path}/app.db", pool_size=SIZE, max_overflow=0, pool_timeout=timeout_s)
        stack.callback(engine.dispose)
        return engine.connect

    return open_


@pytest.mark.parametrize("kind", ["SQLAlchemy", "psycopg"])
async def test_a_flood_waits_before_it_starts_and_the_log_says_why(open_site, caplog, kind):
    async with open_site(kind=kind) as site:
        with caplog.at_level(logging.WARNING):
            await site.get("/pause-take-pause")
            await site.flood("/pause-take-pause")

    assert [] == site.errors
    assert 1 == caplog.text.count("W061")


@pytest.mark.parametrize(
    ("kind", "timeout_s"), [("SQLAlchemy", None), ("SQLAlchemy", 1e100), ("psycopg", float("inf"))]
)
async def test_a_flood_waits_at_a_pool_without_a_timeout(open_site, caplog, kind, timeout_s):
    async with open_site(kind=kind, timeout_s=timeout_s) as site:
        await site.get("/pause-take-pause")
        await site.flood("/pause-take-pause")

    assert [] == site.errors
    assert "failed" not in caplog.text


async def test_control_the_plain_pool_blocks_the_loop_until_its_timeout(open_site):
    async with open_site(enforce=False, timeout_s=0.01) as site:
        await site.get("/pause-take-pause")
        await site.flood("/pause-take-pause")

    assert site.errors


@pytest.mark.parametrize(
    "paths",
    [
        ["/pause-take-return-pause-take-pause"],
        ["/pause-take-pause-take-pause"],
        ["/borrow-return-pause-take-pause"],
        ["/pause-take-pause", "/borrow-pause"],
        ["/pause-take-replica-pause", "/pause-replica-take-pause", "/pause-replica-pause"],
    ],
    ids=["again", "nested", "after a thread", "beside threads", "two pools"],
)
async def test_other_shapes_of_requests_do_not_freeze_the_loop(open_site, paths):
    async with open_site(pools=2, timeout_s=2) as site:
        for path in paths:
            await site.get(path)
        await site.flood(*paths)

    assert [] == site.errors


@pytest.mark.parametrize("path", ["/pause-take-pause", "/take-return-pause-take-pause"])
async def test_a_flood_on_a_route_that_has_not_been_seen(open_site, path):
    async with open_site() as site:
        await site.get("/take")
        await site.flood(path)

    assert [] == site.errors


async def test_the_very_first_wave_waits_after_its_sync_dependency(open_site):
    async with open_site() as site:
        await site.flood("/thread-take-pause")

    assert [] == site.errors


async def test_connections_of_code_outside_requests_are_counted(open_site):
    async with open_site() as site:
        await site.get("/pause-take-pause")
        with ExitStack() as outside:
            for _ in range(SIZE - 2):
                outside.enter_context(site.connects[0]())
            await site.flood("/pause-take-pause")

    assert [] == site.errors


async def test_another_customer_and_a_probe_get_a_connection_beside_held_ones(open_site):
    async with open_site(timeout_s=30, exempt=["/pause-take"]) as site:
        for path in ("/take", "/pause-take"):
            await site.get(path)
        site.start("/take-hold")
        await soon(lambda: site.holding and FLOOD == site.holding + site.pools[0].waiting)

        await site.get("/take")
        await site.get("/pause-take")

    assert [] == site.errors


@pytest.mark.parametrize("path", ["/hold", "/take-return-hold", "/take-return-hold-take"])
async def test_requests_that_wait_without_a_connection_are_not_limited(open_site, path):
    async with open_site(timeout_s=30) as site:
        await site.get("/take")
        site.start(path)
        await soon(lambda: FLOOD == site.holding)

    assert [] == site.errors


async def test_a_route_whose_checkout_comes_late_is_not_limited(open_site):
    async with open_site(timeout_s=30) as site:
        await site.get("/take")
        for _ in range(2):
            site.start("/hold-take")
            await soon(lambda: FLOOD == site.holding)
            await asyncio.sleep(0.3)
            await site.finish()

    assert [] == site.errors


async def test_a_route_without_connections_answers_while_all_are_held(open_site):
    async with open_site(timeout_s=30) as site:
        await site.get("/take")
        with ExitStack() as outside:
            for _ in range(SIZE):
                outside.enter_context(site.connects[0]())
            await site.flood("/pause")


async def test_as_many_long_requests_as_the_plain_pool_serves_get_a_connection(open_site):
    async with open_site() as site:
        site.start("/take-hold", SIZE)
        await soon(lambda: SIZE == site.holding)


async def test_behind_connections_that_never_come_back_requests_get_the_error_of_the_pool(open_site):
    async with open_site() as site:
        site.start("/take-hold")
        await soon(lambda: FLOOD == site.holding + len(site.errors))

    assert {sqlalchemy.exc.TimeoutError} == set(map(type, site.errors))


async def test_the_full_pool_of_one_tenant_does_not_hold_up_another(open_site):
    async with open_site(pools=2, timeout_s=30) as site:
        for key in (b"tenant0", b"tenant1"):
            await site.get("/tenant", key)
        with ExitStack() as outside:
            for _ in range(SIZE):
                outside.enter_context(site.connects[0]())
            await site.get("/tenant", b"tenant1")


async def test_cancelled_requests_leave_no_place_behind(open_site):
    async with open_site(timeout_s=30) as site:
        tasks = site.start("/take-hold")
        await soon(lambda: site.pools and site.pools[0].waiting)
        for task in tasks:
            task.cancel()
