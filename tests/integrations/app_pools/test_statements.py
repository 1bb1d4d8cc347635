"""The statements of each library are timed, with a pool or without, so that the windows at the database apply."""

import asyncio
import inspect
import sqlite3
import subprocess
import sys
from contextlib import ExitStack
from time import sleep

import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

from ezthrottle_provider import ASGIFairQueue
from ezthrottle_provider.inbound.middleware.admission import RUNNING_REQUEST
from tests.integrations.fair_worker.servers import Gunicorn, statuses
from testsupport.helpers import until
from testsupport.inbound.asgi_calls import Exchange, hello

pytestmark = pytest.mark.slow

SLEEP = "SELECT pg_sleep(0.05)"


def with_sqlalchemy(url, statement):
    engine = sqlalchemy.create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=sqlalchemy.NullPool)
    with engine.connect() as connection:
        connection.execute(sqlalchemy.text(statement))


def with_psycopg(url, statement):
    with psycopg.connect(url) as connection:
        connection.execute(statement)


async def with_async_sqlalchemy(url, statement):
    engine = create_async_engine(url.replace("postgresql:", "postgresql+asyncpg:"), poolclass=sqlalchemy.NullPool)
    async with engine.connect() as connection:
        await connection.execute(sqlalchemy.text(statement))


async def with_async_psycopg(url, statement):
    async with await psycopg.AsyncConnection.connect(url) as connection:
        await connection.execute(statement)


async def with_asyncpg(url, statement):
    async with asyncpg.create_pool(url, min_size=1) as pool:
        await pool.fetchval(statement)


def measure(run, url, statement):
    """Return the record of a request that runs a statement, how long that took, and its error."""
    found = []

    async def app(scope, receive, send):
        clock = asyncio.get_running_loop().time
        began_at = clock()
        call = run(url, statement) if inspect.iscoroutinefunction(run) else asyncio.to_thread(run, url, statement)
        [error] = await asyncio.gather(call, return_exceptions=True)
        found.extend((RUNNING_REQUEST.get().ticket.statement_time, clock() - began_at, error))
        await hello(scope, receive, send)

    asyncio.run(Exchange("/", key=b"key").through(ASGIFairQueue(app, trust_keys=True)))
    return found


LIBRARIES = [with_sqlalchemy, with_psycopg, with_async_sqlalchemy, with_async_psycopg, with_asyncpg]


@pytest.mark.parametrize("run", LIBRARIES)
def test_a_statement_is_timed_once(run, postgres_url):
    time, took_s, error = measure(run, postgres_url, SLEEP)
    assert error is None
    assert 0.05 <= time.ended_s <= took_s
    assert 0 == time.running


@pytest.mark.parametrize("run", LIBRARIES)
def test_a_statement_that_fails_has_ended_too(run, postgres_url):
    time, _, error = measure(run, postgres_url, "SELECT 1 / 0")
    assert "division by zero" in str(error)
    assert 0 == time.running


def send_one_more(server, clients):
    clients.append(server.send("/items", "locked"))
    sleep(0.1)


@pytest.mark.parametrize("app", ["django", "flask"])
@pytest.mark.parametrize("reserve", [True, False])
def test_requests_behind_a_lock_wait_in_the_dispatcher(app, reserve, tmp_path):
    """The site has no pool, and each of its two workers would see only a part of these requests."""
    site = "tests.integrations.app_pools.locking_site"
    server = Gunicorn(tmp_path, "--workers", 2, "--threads", 20, site=site, app=app, trust_keys=True, reserve=reserve)
    lock = sqlite3.connect(tmp_path / "locked.db", isolation_level=None)
    try:
        # A route's baseline leaves out the requests that end soon after its first one, which is slow.
        for key in ("quiet", "locked") * 15:
            assert 200 == server.get("/items", key).status
            sleep(0.05)
        lock.execute("BEGIN EXCLUSIVE")
        clients = [server.send("/items", "locked") for _ in range(2)]
        if reserve:
            until(lambda: server.get("/waiting", "quiet").body != b"0", lambda: send_one_more(server, clients))
        else:
            clients += [server.send("/items", "locked") for _ in range(28)]
            until(lambda: 30 == len(server.lines("started")))
        assert reserve == (len(server.lines("started")) < 20)
        assert 200 == server.get("/items", "quiet").status

        lock.execute("COMMIT")
        assert [200] * len(clients) == statuses(clients)
    finally:
        lock.close()
        server.stop()


NEIGHBOUR = """
import asyncio, sys, time
from ezthrottle_provider import ASGIFairQueue
from ezthrottle_provider.inbound.app_pools.statements import timed
from testsupport.inbound.asgi_calls import Exchange, hello

async def app(scope, receive, send):
    timed(time.sleep)(0.001)
    await hello(scope, receive, send)

async def main():
    pools = {"slow": {"max_concurrent": 50}}
    queue = ASGIFairQueue(app, state_dir=sys.argv[1], pools=pools, routes=[{"path": "/items", "pool": sys.argv[2]}])
    queue.provider.runtime.hosting.count_processes = lambda: 2
    rules = queue.provider.runtime.gate.scheduler.pools[sys.argv[2]].protection
    while True:
        await Exchange("/items", key=b"quiet").through(queue)
        await asyncio.sleep(0.01)
        if any(one.samples for one in rules.floods.census.reports):
            print("heard", flush=True)

asyncio.run(main())
"""


@pytest.mark.parametrize("pool", ["default", "slow"])
def test_two_processes_of_one_parent_see_each_others_samples(tmp_path, pool):
    with ExitStack() as stack:
        command = [sys.executable, "-c", NEIGHBOUR, tmp_path, pool]
        workers = [stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE)) for _ in range(2)]
        for worker in workers:
            stack.callback(worker.kill)
        assert [b"heard\n"] * 2 == [worker.stdout.readline() for worker in workers]


def test_djangos_own_execute_wrapper_is_removed_at_the_end_of_its_block(tmp_path):
    server = Gunicorn(tmp_path, site="tests.integrations.app_pools.locking_site", app="django", trust_keys=True)
    try:
        assert b"django_ezthrottle.statements" == server.get("/wrappers", "quiet").body
    finally:
        server.stop()
