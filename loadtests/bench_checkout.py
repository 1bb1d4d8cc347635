"""Taking a place that is free costs at most 15 µs more with fair turns.

One request takes a connection and returns it, many times in a row, from each kind of pool on a real PostgreSQL. Another
customer has just been there, so the reserve is in force. The adapters cannot be disconnected, so the trials with and
without them run in new processes, in turns. The figure is the difference of the medians of this process's CPU time.

    python -m loadtests.bench_checkout
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from statistics import median
from typing import Any, Final

import asyncpg
import psycopg_pool
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

from ezthrottle_provider import ASGIFairQueue
from loadtests.harness.reports import ANY_NOISE, SKIPPED, Report
from loadtests.harness.runner import run
from testsupport.helpers import in_own_process
from testsupport.inbound.asgi_calls import Exchange, hello
from testsupport.postgres import MISSING, find_programs, postgres_server

__all__ = ["FULL", "Plan", "measure"]

_MAX_ADDED_US: Final = 15.0
_BATCHES: Final = 20  # of which the quickest counts, since others may have been disturbed

_Checkout = Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    trials: int = 5
    checkouts: int = 200  # in a batch


FULL = Plan()


@asynccontextmanager
async def _checkouts(url: str) -> AsyncIterator[dict[str, _Checkout]]:
    """Yield a function for each kind of pool that takes a connection and returns it."""
    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    async_engine = create_async_engine(url.replace("postgresql:", "postgresql+asyncpg:"))

    async def no_reset(connection: Any) -> None:
        """asyncpg would send a query for each connection that comes back."""

    async def sqlalchemy() -> None:
        engine.pool.connect().close()

    async def async_sqlalchemy() -> None:
        await greenlet_spawn(lambda: async_engine.pool.connect().close())

    async def psycopg() -> None:
        sync_pool.putconn(sync_pool.getconn())

    async def async_psycopg() -> None:
        await async_pool.putconn(await async_pool.getconn())

    async def asyncpg_pool() -> None:
        await pool.release(await pool.acquire())

    with psycopg_pool.ConnectionPool(url) as sync_pool:
        async with (
            psycopg_pool.AsyncConnectionPool(url) as async_pool,
            asyncpg.create_pool(url, reset=no_reset) as pool,
        ):
            yield {
                "SQLAlchemy": sqlalchemy,
                "SQLAlchemy, async": async_sqlalchemy,
                "psycopg_pool": psycopg,
                "psycopg_pool, async": async_psycopg,
                "asyncpg": asyncpg_pool,
            }
    engine.dispose()
    await async_engine.dispose()


def _trial(url: str, checkouts: int, fair_pools: bool) -> dict[str, float]:
    """Return the microseconds of one checkout from each kind of pool."""
    times_us: dict[str, float] = {}

    async def batch_us(checkout: _Checkout) -> float:
        began_s = time.thread_time()
        for _ in range(checkouts):
            await checkout()
        return 1e6 * (time.thread_time() - began_s) / checkouts

    async def main() -> None:
        async with _checkouts(url) as kinds:

            async def app(scope: Any, receive: Any, send: Any) -> None:
                for name, checkout in kinds.items():
                    times_us[name] = min([await batch_us(checkout) for _ in range(_BATCHES)])
                await hello(scope, receive, send)

            queue = ASGIFairQueue(app, trust_keys=True, fair_pools=fair_pools)
            for key in (b"another customer", b"this customer"):
                await Exchange(key=key).through(queue)

    asyncio.run(main())
    return times_us


def measure(plan: Plan) -> Report:
    """Time the checkouts with and without fair turns."""
    if find_programs() is None:
        print(MISSING)
        sys.exit(SKIPPED)

    trials: dict[bool, list[dict[str, float]]] = {False: [], True: []}
    with postgres_server() as url:
        for _ in range(plan.trials):
            for fair_pools, results in trials.items():
                results.append(in_own_process(_trial, url, plan.checkouts, fair_pools))

    report = Report(
        "A checkout and its return, in µs", "Pool", "Alone", "With fair turns", "Ratio", max_noise=ANY_NOISE
    )
    for name in trials[False][0]:
        alone_us, fair_us = (median(times[name] for times in results) for results in trials.values())
        report.row(name, alone_us, fair_us, fair_us / alone_us)
        report.at_most(f"{name}: added µs", fair_us - alone_us, _MAX_ADDED_US)
    return report


if __name__ == "__main__":
    run(measure, FULL)
