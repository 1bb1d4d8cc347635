"""The libraries' real pools behind one interface, with or without the adapters, for an event loop in virtual time.

Their connections are real, but run no queries: a query is a sleep. Only AnyIO's threads are stood in for, by tasks.
"""

import asyncio
import sqlite3
from contextlib import ExitStack, asynccontextmanager, contextmanager
from unittest.mock import patch

import anyio.to_thread
import asyncpg
import psycopg_pool
import sqlalchemy
from anyio._backends._asyncio import AsyncIOBackend
from sqlalchemy.util import greenlet_spawn

TIMEOUT_ERRORS = (TimeoutError, sqlalchemy.exc.TimeoutError, psycopg_pool.PoolTimeout)

_WRAPPED = (
    (sqlalchemy.QueuePool, "connect"),
    (sqlalchemy.QueuePool, "_do_return_conn"),
    (psycopg_pool.AsyncConnectionPool, "getconn"),
    (psycopg_pool.AsyncConnectionPool, "putconn"),
    (asyncpg.Pool, "_acquire"),
    (asyncpg.pool.PoolConnectionHolder, "_release"),
    (anyio.to_thread, "run_sync"),
)


@contextmanager
def without_adapters():
    """Put the libraries' own methods back, which an earlier middleware of this process may have wrapped."""
    with ExitStack() as stack:
        for owner, name in _WRAPPED:
            method = getattr(owner, name)
            stack.enter_context(patch.object(owner, name, getattr(method, "__wrapped__", method)))
        yield


def tasks_for_threads():
    """Let ``anyio.to_thread.run_sync`` run a coroutine function in a task, under the real limiter of the threads."""

    async def run_in_task(function, arguments, abandon_on_cancel=False, limiter=None):
        await asyncio.sleep(0)
        async with limiter or anyio.to_thread.current_default_thread_limiter():
            return await asyncio.create_task(function(*arguments))

    return patch.object(AsyncIOBackend, "run_sync_in_worker_thread", staticmethod(run_in_task))


@asynccontextmanager
async def open_pool(library, url, size, timeout_s):
    """Yield the functions that take a connection and return one."""
    opener = {"SQLAlchemy": _sqlalchemy, "psycopg_pool": _psycopg, "asyncpg": _asyncpg}[library]
    async with opener(url, size, timeout_s) as functions:
        yield functions


@asynccontextmanager
async def _sqlalchemy(url, size, timeout_s):
    connections = []

    def connect():
        connections.append(sqlite3.connect(":memory:"))
        return connections[-1]

    async def give_back(connection):
        connection.close()

    pool = sqlalchemy.AsyncAdaptedQueuePool(connect, pool_size=size, max_overflow=0, timeout=timeout_s)
    yield lambda: greenlet_spawn(pool.connect), give_back
    for connection in connections:
        connection.close()


@asynccontextmanager
async def _psycopg(url, size, timeout_s):
    loop = asyncio.get_running_loop()
    pool = psycopg_pool.AsyncConnectionPool(url, min_size=size, timeout=timeout_s, open=False)
    with loop.real_time():
        await pool.open(wait=True)
    yield pool.getconn, pool.putconn
    with loop.real_time():
        await pool.close()


@asynccontextmanager
async def _asyncpg(url, size, timeout_s):
    async def skip_reset(connection):
        """asyncpg would send a query for each connection that comes back."""

    async def take():
        return await pool.acquire(timeout=timeout_s)

    options = {"min_size": size, "max_size": size, "reset": skip_reset, "max_inactive_connection_lifetime": 0}
    with asyncio.get_running_loop().real_time():
        pool = await asyncpg.create_pool(url, **options)
    yield take, pool.release
    pool.terminate()


def semaphore_functions(semaphore):
    """Return the same two functions for a ``FairSemaphore`` or an ``asyncio.Semaphore``."""
    return semaphore.__aenter__, lambda place: semaphore.__aexit__(None, None, None)
