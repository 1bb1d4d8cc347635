"""What fair turns add to taking a place that is free. The goal is at most 15 µs.

One request takes a connection and returns it, many times in a row, from each kind of pool on a real PostgreSQL. Another
customer has just been there, so the reserve is in force. Short batches run with the libraries' own methods and with
those of the adapters in turns, because the speed of a shared machine changes within seconds. The figure is the median
difference in CPU time between neighbouring batches. It depends on the processor, so it has a goal and no bound.
The bound is on the ratio of the two times, from which the processor's speed cancels out.

    python -m loadtests.bench_checkout
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from inspect import getmembers_static, isfunction
from statistics import median
from typing import Any, Final

import asyncpg
import psycopg_pool
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.pool import QueuePool
from sqlalchemy.util import greenlet_spawn

from ezthrottle_provider import ASGIFairQueue, Customer
from loadtests.harness.reports import ANY_NOISE, SKIPPED, Report
from loadtests.harness.runner import run
from testsupport.inbound.asgi_calls import Exchange, hello
from testsupport.postgres import MISSING, find_programs, postgres_server

__all__ = ["FULL", "Plan", "measure"]

# These leave room for nearly twice the added time that was measured.
_MAX_RATIOS: Final = {
    "SQLAlchemy": 4.5,
    "SQLAlchemy, async": 2.2,
    "psycopg_pool": 7.0,
    "psycopg_pool, async": 3.8,
    "asyncpg": 1.85,
}
_MAX_ADDED_US: Final = 15.0
_POOL_CLASSES: Final = (
    QueuePool,
    psycopg_pool.ConnectionPool,
    psycopg_pool.AsyncConnectionPool,
    asyncpg.Pool,
    asyncpg.pool.PoolConnectionHolder,
)

_Checkout = Callable[[], Awaitable[None]]
_Methods = dict[tuple[type, str], object]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    batches: int = 100  # of each kind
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


def _current_methods() -> _Methods:
    """Return the methods of the pools' classes, including those that they inherit."""
    return {(pool, name): method for pool in _POOL_CLASSES for name, method in getmembers_static(pool, isfunction)}


async def _batch_us(checkout: _Checkout, methods: _Methods, checkouts: int) -> float:
    """Return the microseconds of one checkout, with these methods in place."""
    for (pool, name), method in methods.items():
        setattr(pool, name, method)

    began_s = time.thread_time()
    for _ in range(checkouts):
        await checkout()
    return 1e6 * (time.thread_time() - began_s) / checkouts


async def _time_batches(url: str, plan: Plan) -> dict[str, list[tuple[float, float]]]:
    """Return pairs of batches for each kind of pool: alone, and with fair turns."""
    pairs: dict[str, list[tuple[float, float]]] = {}

    async def app(scope: Any, receive: Any, send: Any) -> None:
        for name, checkout in kinds.items():
            pairs[name] = []
            for _ in range(plan.batches):
                alone_us = await _batch_us(checkout, own, plan.checkouts)
                fair_us = await _batch_us(checkout, wrapped, plan.checkouts)
                pairs[name].append((alone_us, fair_us))
        await hello(scope, receive, send)

    before = _current_methods()
    queue = ASGIFairQueue(app, resolve=Customer)
    wrapped = {key: method for key, method in _current_methods().items() if method is not before[key]}
    own = {key: before[key] for key in wrapped}
    assert set(_POOL_CLASSES) == {pool for pool, _ in wrapped}, "each class has been wrapped just now"

    async with _checkouts(url) as kinds:
        for key in (b"another customer", b"this customer"):
            await Exchange(key=key).through(queue)
    return pairs


def measure(plan: Plan) -> Report:
    """Time the checkouts with and without fair turns."""
    if find_programs() is None:
        print(MISSING)
        sys.exit(SKIPPED)

    with postgres_server() as url:
        batches = asyncio.run(_time_batches(url, plan))

    report = Report(
        "A checkout and its return, in µs", "Pool", "Alone", "With fair turns", "Ratio", max_noise=ANY_NOISE
    )
    for name, pairs in batches.items():
        alone_us, fair_us = map(median, zip(*pairs, strict=True))
        report.row(name, alone_us, fair_us, fair_us / alone_us)
        added_us = median(fair - alone for alone, fair in pairs)
        report.goal_at_most(f"{name}: added µs", added_us, _MAX_ADDED_US)
        ratio = median(fair / alone for alone, fair in pairs)
        report.at_most(f"{name}: time with fair turns ÷ alone", ratio, _MAX_RATIOS[name])
    return report


if __name__ == "__main__":
    run(measure, FULL)
