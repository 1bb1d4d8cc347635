"""The database of a trial: its accounts, and what limits it. That is nothing, a few cores, or PgBouncer."""

import asyncio
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.parse import urlsplit

import asyncpg

from testsupport.helpers import unused_port
from testsupport.launcher import Launched
from testsupport.postgres import postgres_server

NO_PGBOUNCER: Final = "there is no PgBouncer here: install it, or put it on PATH"

# Real cores would be those of the apps and the load generator too. So a core is an advisory lock, which a statement
# holds for one time slice after the other. If none is free, it queues at the next in a rotation.
_WORK_ON_CORES: Final = """
CREATE SEQUENCE rotation;
CREATE FUNCTION work(left_s float8) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    taken bigint;
    slice_began timestamptz;
BEGIN
    WHILE left_s >= 0.001 LOOP
        taken := 0;
        WHILE taken < {cores} AND NOT pg_try_advisory_lock(taken) LOOP
            taken := taken + 1;
        END LOOP;
        IF taken = {cores} THEN
            taken := nextval('rotation') % {cores};
            PERFORM pg_advisory_lock(taken);
        END IF;
        slice_began := clock_timestamp();
        PERFORM pg_sleep(least(left_s, 0.02));
        left_s := left_s - extract(epoch FROM clock_timestamp() - slice_began);
        PERFORM pg_advisory_unlock(taken);
    END LOOP;
END $$
"""
_WORK_AT_ONCE: Final = "CREATE FUNCTION work(seconds float8) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(seconds)'"
_PGBOUNCER_CONFIG: Final = """
[databases]
postgres = host=127.0.0.1 port={database_port} user=postgres
[pgbouncer]
pool_mode = transaction
default_pool_size = {size}
max_client_conn = 1000
auth_type = any
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
"""


def find_pgbouncer() -> str | None:
    return shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")


@contextmanager
def database_with(accounts: Sequence[str], *, cores: int) -> Iterator[str]:
    """Yield the URL of a database whose function ``work`` takes one of this many cores; 0: they are not limited."""
    with postgres_server() as url:
        asyncio.run(_prepare(url, accounts, cores))
        yield url


async def _prepare(url: str, accounts: Sequence[str], cores: int) -> None:
    connection = await asyncpg.connect(url)
    await connection.execute("CREATE TABLE accounts (id text PRIMARY KEY)")
    await connection.executemany("INSERT INTO accounts VALUES ($1)", [(account,) for account in accounts])
    await connection.execute(_WORK_ON_CORES.format(cores=cores) if cores else _WORK_AT_ONCE)
    await connection.close()


@contextmanager
def pgbouncer(database_url: str, size: int) -> Iterator[str]:
    """Yield the URL of a PgBouncer that has this many connections to a database."""
    port = unused_port()
    # PgBouncer refuses to run as root.
    user = "nobody" if os.geteuid() == 0 else None
    with TemporaryDirectory() as folder:
        if user is not None:
            shutil.chown(folder, user)
        config = Path(folder, "pgbouncer.ini")
        config.write_text(_PGBOUNCER_CONFIG.format(database_port=urlsplit(database_url).port, size=size, port=port))
        with Launched([find_pgbouncer(), config], user=user) as process:
            process.wait_for_port(port)
            yield f"postgresql://postgres@127.0.0.1:{port}/postgres"


async def lock_rows(database_url: str, account: str, seconds: float) -> None:
    connection = await asyncpg.connect(database_url)
    try:
        async with connection.transaction():
            await connection.execute("SELECT FROM accounts WHERE id = $1 FOR UPDATE", account)
            await asyncio.sleep(seconds)
    finally:
        await connection.close()
