"""What a request costs with 1,000, 10,000 and 100,000 customers. The goal is at most 1.3 times as much with the most.

Direct ASGI calls, one at a time, of a Starlette app whose handler only calls ``set_customer``. Each trial has a new
process, in which every customer first sends two requests. Then requests come from customers at random, which is the
worst case for caches. The time is the CPU time of all threads, as the median of five periods. The trials take turns
period by period, because the speed of a shared machine changes within a minute. A request's memory is the median of
what it allocates at its peak; a customer's is the growth of the resident memory, divided by their number. In the
control, the handler also sorts a list of all customers.

    python -m loadtests.bench_customers [--quick] [--redis] [--customers 1000 200000]
"""

import asyncio
import logging
import multiprocessing
import time
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import islice
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from threading import Barrier
from typing import Any, Final, NamedTuple

import psutil
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from ezthrottle_provider import ASGIFairQueue, Provider, set_customer
from loadtests.harness.calls import UNREACHED, App, call_at_once
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.redis_servers import redis_server

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_GOAL: Final = 1.3
_MAX_TIME_RATIO: Final = 2.5
_MAX_CUSTOMER_BYTES: Final = 4_000
_BATCH: Final = 500  # requests
_TRACED_REQUESTS: Final = 100
_PERIODS: Final = 5
# The event loop must run the periodic work, but a yield in each request would hide the middleware's cost in its own.
_REQUESTS_PER_YIELD: Final = 20
# A little longer than the scheduler keeps an idle customer.
_WARM_UP_S: Final = 2.5
_MAX_TURN_S: Final = 600.0  # after this long, a trial counts as dead


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The numbers of customers, of which the highest is compared with the lowest, and the length of a trial."""

    customers: tuple[int, ...]
    seconds: float
    redis: bool = False  # takes several times as long


FULL = Plan(customers=(1_000, 10_000, 100_000), seconds=7.5)
QUICK = Plan(customers=(1_000, 100_000), seconds=2.0)


class _Cost(NamedTuple):
    request_us: float
    request_bytes: float
    customer_bytes: float
    first_request_us: float


@dataclass(frozen=True, slots=True)
class _Turns:
    """Lets the trials run one at a time. In each round, ``index`` trials come before this one."""

    barrier: Barrier
    index: int

    @contextmanager
    def take(self) -> Iterator[None]:
        for _ in range(self.index):
            self.barrier.wait(_MAX_TURN_S)
        yield
        for _ in range(self.index, self.barrier.parties):
            self.barrier.wait(_MAX_TURN_S)


class _Api:
    """Names the customer of each request. While ``table`` has entries, each request also sorts them."""

    def __init__(self) -> None:
        self.table: list[int] = []
        self.served = 0

    async def endpoint(self, request: Request) -> PlainTextResponse:
        set_customer(request, request.headers["x-api-key"].removeprefix("key-of-"))
        sorted(self.table)
        self.served += 1
        if self.served % _REQUESTS_PER_YIELD == 0:
            await asyncio.sleep(0)
        return PlainTextResponse("ok")


def measure(plan: Plan) -> Report:
    """Run all trials."""
    columns = ("setup", "customers", "µs per request", "µs per first request", "bytes per request", "per customer")
    report = Report("Cost", *columns)
    fewest = min(plan.customers)
    most = max(plan.customers)

    for setup, has_quota in (("no quota", False), ("with a quota", True)):
        costs = _run_trials(plan, has_quota=has_quota)
        for customers, (cost, _) in costs.items():
            sizes = (round(cost.request_bytes), round(cost.customer_bytes))
            report.row(setup, customers, cost.request_us, cost.first_request_us, *sizes)

        few, few_control = costs[fewest]
        many, many_control = costs[most]
        report.at_most(
            f"{setup}: time per request with {most:,} customers ÷ with {fewest:,}",
            many.request_us / few.request_us,
            _MAX_TIME_RATIO,
            goal=_GOAL,
            control=many_control.request_us / few_control.request_us,
        )
        report.at_most(
            f"{setup}: memory per request with {most:,} customers ÷ with {fewest:,}",
            many.request_bytes / few.request_bytes,
            _GOAL,
            goal=_GOAL,
            control=many_control.request_bytes / few_control.request_bytes,
        )
        report.at_most(f"{setup}: bytes for each of {most:,} customers", many.customer_bytes, _MAX_CUSTOMER_BYTES)
    return report


def _run_trials(plan: Plan, *, has_quota: bool) -> dict[int, tuple[_Cost, _Cost]]:
    """Run each trial in a new process, whose heap and garbage collector know nothing of the other trials."""
    spawn = multiprocessing.get_context("spawn")
    with spawn.Manager() as manager, ProcessPoolExecutor(len(plan.customers), spawn) as pool:
        barrier = manager.Barrier(len(plan.customers))
        trials = {
            customers: pool.submit(_run_trial, customers, plan, _Turns(barrier, index), has_quota=has_quota)
            for index, customers in enumerate(plan.customers)
        }
        return {customers: trial.result() for customers, trial in trials.items()}


def _run_trial(customers: int, plan: Plan, turns: _Turns, *, has_quota: bool) -> tuple[_Cost, _Cost]:
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)
    with redis_server(own=True) as server, TemporaryDirectory() as folder:
        options: dict[str, Any] = {"state_dir": folder}
        if plan.redis:
            options["redis_url"] = f"{server.url}?socket_timeout=1"
            options["secret"] = "the-secret-of-this-benchmark-only"
        if has_quota:
            options["tiers"] = {"default": {"quota": f"{UNREACHED}/day"}}
        with asyncio.Runner() as runner, closing(Provider(**options)) as provider:
            return runner.run(_trial(provider, customers, plan.seconds, turns))


async def _trial(provider: Provider, customers: int, seconds: float, turns: _Turns) -> tuple[_Cost, _Cost]:
    """Return the cost, and that of the control."""
    api = _Api()
    app: App = ASGIFairQueue(Starlette(routes=[Route("/x", api.endpoint)]), provider=provider)
    await call_at_once(app, [_key_of(0)] * _BATCH, clients=1)
    resident_before = psutil.Process().memory_info().rss

    with turns.take():
        cpu_before_s = time.process_time()
        await call_at_once(app, map(_key_of, range(customers)), clients=1)
        first_us = (time.process_time() - cpu_before_s) / customers * 1e6
        await call_at_once(app, map(_key_of, range(customers)), clients=1)
    assert api.served == _BATCH + 2 * customers, "no request is rejected"

    keys = _random_keys(customers)
    periods_us = []
    for _ in range(_PERIODS):
        with turns.take():
            await _request_us(app, keys, _WARM_UP_S)
            periods_us.append(await _request_us(app, keys, seconds / _PERIODS))
            customer_bytes = (psutil.Process().memory_info().rss - resident_before) / customers

    with turns.take():
        await _request_us(app, keys, _WARM_UP_S)
        cost = _Cost(median(periods_us), await _request_bytes(app, keys), customer_bytes, first_us)
        api.table = list(range(customers))
        control_us = await _request_us(app, keys, seconds / 10)
        return cost, cost._replace(request_us=control_us, request_bytes=await _request_bytes(app, keys))


def _key_of(customer: int) -> bytes:
    return b"key-of-customer-%06d" % customer


def _random_keys(customers: int) -> Iterator[bytes]:
    random = Random(customers)
    while True:
        yield _key_of(random.randrange(customers))


async def _request_us(app: App, keys: Iterator[bytes], seconds: float) -> float:
    ends_at = time.monotonic() + seconds
    cpu_before_s = time.process_time()
    requests = 0
    while time.monotonic() < ends_at:
        await call_at_once(app, islice(keys, _BATCH), clients=1)
        requests += _BATCH
    return (time.process_time() - cpu_before_s) / requests * 1e6


async def _request_bytes(app: App, keys: Iterator[bytes]) -> float:
    peaks = []
    tracemalloc.start()
    for key in islice(keys, _TRACED_REQUESTS):
        tracemalloc.reset_peak()
        before, _ = tracemalloc.get_traced_memory()
        await call_at_once(app, [key], clients=1)
        _, peak = tracemalloc.get_traced_memory()
        peaks.append(peak - before)
    tracemalloc.stop()
    return median(peaks)


if __name__ == "__main__":
    run(measure, FULL, QUICK)
