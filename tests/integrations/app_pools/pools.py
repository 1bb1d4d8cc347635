"""Each kind of pool behind one async interface, and an app whose requests keep a connection until they are let go."""

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial

import asyncpg
import psycopg_pool
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

from ezthrottle_provider import ASGIFairQueue, FairSemaphore
from ezthrottle_provider.scheduling.protection.rules import protection_of
from testsupport.helpers import soon
from testsupport.inbound.asgi_calls import Exchange, hello

SIZE = 8
HEAVY_PLACES = 6  # what a heavy customer gets of a new pool


def create_engine(url, **options):
    """SQLAlchemy 1.4 has no dialect for psycopg 3, and by default no pool for SQLite."""
    driver = "psycopg2" if sqlalchemy.__version__.startswith("1.") else "psycopg"
    if url.startswith("sqlite:"):
        options = {"poolclass": sqlalchemy.pool.QueuePool, "connect_args": {"check_same_thread": False}, **options}
    return sqlalchemy.create_engine(url.replace("postgresql:", f"postgresql+{driver}:"), **options)


class Blocking:
    """A pool whose calls block. They run in threads that know their request, as in a framework."""

    def __init__(self):
        self.threads = ThreadPoolExecutor(50)

    async def call(self, function, *arguments):
        run = partial(contextvars.copy_context().run, function, *arguments)
        return await asyncio.get_running_loop().run_in_executor(self.threads, run)


class SyncEngine(Blocking):
    timeout_error = sqlalchemy.exc.TimeoutError

    async def open(self, url, timeout_s):
        self.engine = create_engine(url, pool_size=3, max_overflow=SIZE - 3, pool_timeout=timeout_s)

    async def take(self):
        return await self.call(self.engine.connect)

    async def give_back(self, connection):
        connection.close()

    async def ruin(self, connection):
        connection.invalidate()
        connection.close()

    async def close(self):
        self.threads.shutdown()
        self.engine.dispose()


class AsyncEngine:
    timeout_error = sqlalchemy.exc.TimeoutError

    async def open(self, url, timeout_s):
        url = url.replace("postgresql:", "postgresql+asyncpg:")
        self.engine = create_async_engine(url, pool_size=3, max_overflow=SIZE - 3, pool_timeout=timeout_s)

    async def take(self):
        return await self.engine.connect()

    async def give_back(self, connection):
        await connection.close()

    async def ruin(self, connection):
        await connection.invalidate()
        await connection.close()

    async def close(self):
        await self.engine.dispose()


class SyncPsycopg(Blocking):
    timeout_error = psycopg_pool.PoolTimeout

    async def open(self, url, timeout_s):
        self.pool = psycopg_pool.ConnectionPool(url, min_size=SIZE, timeout=timeout_s, open=True)
        self.pool.wait()

    async def take(self):
        return await self.call(self.pool.getconn)

    async def give_back(self, connection):
        self.pool.putconn(connection)

    async def ruin(self, connection):
        connection.close()
        self.pool.putconn(connection)
        await soon(lambda: self.pool.get_stats()["pool_available"] == SIZE)

    async def resize(self, size):
        self.pool.resize(size)

    async def close(self):
        self.pool.close()
        self.threads.shutdown()


class AsyncPsycopg:
    timeout_error = psycopg_pool.PoolTimeout

    async def open(self, url, timeout_s):
        self.pool = psycopg_pool.AsyncConnectionPool(url, min_size=SIZE, timeout=timeout_s, open=False)
        await self.pool.open(wait=True)

    async def take(self):
        return await self.pool.getconn()

    async def give_back(self, connection):
        await self.pool.putconn(connection)

    async def ruin(self, connection):
        await connection.close()
        await self.pool.putconn(connection)
        await soon(lambda: self.pool.get_stats()["pool_available"] == SIZE)

    async def resize(self, size):
        await self.pool.resize(size)

    async def close(self):
        await self.pool.close()


class Asyncpg:
    timeout_error = TimeoutError

    async def open(self, url, timeout_s):
        self.pool = await asyncpg.create_pool(url, min_size=SIZE, max_size=SIZE)
        self.timeout_s = timeout_s

    async def take(self):
        return await self.pool.acquire(timeout=self.timeout_s)

    async def give_back(self, connection):
        await self.pool.release(connection)

    async def ruin(self, connection):
        connection.terminate()

    async def close(self):
        await self.pool.close()


class Semaphore:
    timeout_error = TimeoutError

    async def open(self, url, timeout_s):
        self.semaphore = FairSemaphore(SIZE, name="GPU", timeout=timeout_s)

    async def take(self):
        await self.semaphore.__aenter__()

    async def give_back(self, connection):
        await self.semaphore.__aexit__(None, None, None)

    ruin = give_back

    async def close(self):
        pass


KINDS = {
    "SQLAlchemy on SQLite": SyncEngine,
    "SQLAlchemy": SyncEngine,
    "async SQLAlchemy": AsyncEngine,
    "psycopg": SyncPsycopg,
    "async psycopg": AsyncPsycopg,
    "asyncpg": Asyncpg,
    "FairSemaphore": Semaphore,
}


class Service:
    """``/hold`` keeps a connection until ``release`` is set, and ``/twice`` then takes another. Others need one."""

    def __init__(self, pool, **options):
        self.pool = pool
        self.holding = 0
        self.errors = []
        self.release = asyncio.Event()
        self.tasks = []
        self.app = ASGIFairQueue(self.handle, **{"trust_keys": True, "max_wait": 120, **options})
        self.provider = self.app.provider

    async def handle(self, scope, receive, send):
        try:
            async with self.connection():
                if scope["path"] in ("/hold", "/twice"):
                    self.holding += 1
                    await self.release.wait()
                if scope["path"] == "/twice":
                    async with self.connection():
                        pass
        except Exception as error:
            self.errors.append(error)
        await hello(scope, receive, send)

    @asynccontextmanager
    async def connection(self):
        connection = await self.pool.take()
        try:
            yield
        finally:
            await self.pool.give_back(connection)

    def start(self, path, key, number=1):
        exchanges = [Exchange(path, key=key) for _ in range(number)]
        self.tasks += [exchange.start(self.app) for exchange in exchanges]
        return exchanges

    async def get(self, path, key):
        return (await Exchange(path, key=key).through(self.app)).status

    @property
    def counted(self):
        """The state of the pool; the test's only one."""
        return next(iter(self.provider.snapshot().app_pools), None)

    @property
    def queued(self):
        return self.provider.snapshot().pools[0].waiting

    @property
    def known_waits(self):
        """The number of requests that have told the queue that they wait at the pool."""
        return sum(
            protection_of(pool).app_pool_waits.waiting for pool in self.provider.runtime.gate.scheduler.pools.values()
        )

    async def flood(self, path="/hold", number=SIZE):
        """Let a customer ask for all places, and wait until it has what it gets."""
        exchanges = self.start(path, b"heavy", number)
        await soon(lambda: self.holding >= HEAVY_PLACES and self.holding + self.counted.waiting + self.queued == number)
        return exchanges

    async def finish(self):
        self.release.set()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    async def assert_no_place_is_lost(self):
        """Code outside requests can take all places."""
        await self.finish()
        await self.get("/items", b"last")
        for connection in [await self.pool.take() for _ in range(SIZE)]:
            await self.pool.give_back(connection)
        assert (SIZE, 0, 0) == (self.counted.size, self.counted.in_use, self.counted.waiting)
