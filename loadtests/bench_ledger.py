"""How many charges a second one file and one Redis carry, how long a charge takes, and what stored customers cost.

A charge is the step of a request with one quota: it checks and adds to a counter, and adds to the usage. Its customer
is one of 10,000. Each worker is a process that does nothing else.

* **Rate**: two workers charge as fast as they can. With Redis, each has 32 charges in flight in an event loop. The last
  column is what one core of Redis could do, from its CPU time for each charge.
* **Latency**: three workers charge 100 times a second each. A fourth does so beside a thread that never rests, so
  it has to wait for the GIL after each call. The figure is the 99th percentile of the three.
* **Start**: a new worker's time until its first charge, and its memory then, with 100 and 100,000 stored customers.

    python -m loadtests.bench_ledger [--quick]
"""

import asyncio
import multiprocessing
import os
import random
import resource
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from typing import Any, Final

from ezthrottle_provider import Customer
from ezthrottle_provider.inbound.quotas.enforcement import Quotas
from ezthrottle_provider.ledger.patience import Patience
from ezthrottle_provider.loops.steps import Steps, run_async, run_blocking
from ezthrottle_provider.provider import Provider
from ezthrottle_provider.scheduling import Caller, Limits
from loadtests.harness.reports import ANY_NOISE, Report
from loadtests.harness.runner import run
from testsupport.redis_servers import redis_server

__all__ = ["FULL", "QUICK", "Options", "Plan", "charge_calmly", "in_processes", "measure"]

_CUSTOMERS: Final = 10_000
_MAX_P99_MS: Final = 5.0
_MAX_GROWTH: Final = 1.25

Options = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The length of a trial, how often it is repeated, and the customers in a large store."""

    seconds: float
    runs: int
    stored: int


FULL = Plan(seconds=5.0, runs=5, stored=100_000)
QUICK = Plan(seconds=2.0, runs=1, stored=10_000)


def measure(plan: Plan) -> Report:
    """Run the three trials on each store."""
    columns = (
        "Store",
        "Charges a second",
        "p99, ms",
        "Start, ms",
        "with many",
        "MB",
        "with many",
        "For a core of Redis",
    )
    report = Report("The ledger", *columns, max_noise=ANY_NOISE)
    for store in ("file", "Redis"):
        with _store(store) as (options, cpu_s):
            in_processes((_fill, options, range(100)))
            start_ms, megabytes = _medians(plan, options)
            in_processes((_fill, options, range(plan.stored)))
            large_start_ms, large_megabytes = _medians(plan, options)

            before_s = cpu_s()
            counts = [sum(in_processes(*[(_flood, options, plan.seconds)] * 2)) for _ in range(plan.runs)]
            per_core = round(sum(counts) / (cpu_s() - before_s)) if store == "Redis" else ""
            p99_ms = median(_p99_ms(options, plan.seconds) for _ in range(plan.runs))

        rate = round(median(counts) / plan.seconds)
        report.row(store, rate, p99_ms, start_ms, large_start_ms, megabytes, large_megabytes, per_core)
        report.below(f"{store}: p99 of a charge beside a busy worker, ms", p99_ms, _MAX_P99_MS)
        report.at_most(
            f"{store}: start with many customers ÷ with few", large_start_ms / start_ms, 2.0, goal=_MAX_GROWTH
        )
        report.at_most(f"{store}: memory with many customers ÷ with few", large_megabytes / megabytes, _MAX_GROWTH)
    return report


@contextmanager
def _store(name: str) -> Iterator[tuple[Options, Callable[[], float]]]:
    """Yield the options of a worker, and a function that returns the CPU time of Redis."""
    with TemporaryDirectory() as folder, redis_server() as server:
        in_redis = {"redis_url": server.url, "secret": "5e" * 16} if name == "Redis" else {}
        options = {"state_dir": folder, "tiers": {"default": {"quota": "1000000000/month"}}, **in_redis}
        yield options, lambda: sum(float(server.info("cpu")[f"used_cpu_{kind}"]) for kind in ("sys", "user"))


def in_processes(*calls: tuple[Any, ...]) -> list[Any]:
    with multiprocessing.get_context("spawn").Pool(len(calls)) as pool:
        return [result.get() for result in [pool.apply_async(function, arguments) for function, *arguments in calls]]


def _medians(plan: Plan, options: Options) -> Sequence[float]:
    runs = [in_processes((_start, options))[0] for _ in range(plan.runs)]
    return [median(figures) for figures in zip(*runs, strict=True)]


def _p99_ms(options: Options, seconds: float) -> float:
    _, *others = in_processes(*[(charge_calmly, options, seconds, number == 0) for number in range(4)])
    return 1000 * quantiles([took_s for times in others for took_s in times], n=100)[-1]


# -- in the workers --------------------------------------------------------------------------------------------------


@contextmanager
def _worker(options: Options) -> Iterator[Quotas]:
    # Each trial is an app on a machine of its own.
    os.environ["XDG_STATE_HOME"] = options["state_dir"]
    with closing(Provider(**options)) as provider:
        quotas = provider.runtime.accounting.require_quotas()
        quotas.storage.choose_for({"asgi": {"spec_version": "2.3"}})
        quotas.ledger.flush()
        run_blocking(_charge(quotas, 0))
        yield quotas
        assert not quotas.ledger.is_behind, "the worker has counted for itself"


def _charge(quotas: Quotas, customer: int) -> Steps[object]:
    caller = Caller(f"id:{customer}", "", True, Limits(), tier="default")
    return quotas.charge(quotas.find(caller, None, None), Patience())


def _fill(options: Options, customers: range) -> None:
    with _worker(options) as quotas:
        for customer in customers:
            run_blocking(_charge(quotas, customer))
            quotas.save_plan(Customer(customer))


def _start(options: Options) -> tuple[float, float]:
    began = time.perf_counter()
    with _worker(options):
        return 1000 * (time.perf_counter() - began), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def _flood(options: Options, seconds: float) -> int:
    async def charge_until(ends: float) -> int:
        count = 0
        while time.monotonic() < ends:
            await run_async(_charge(quotas, random.randrange(_CUSTOMERS)))
            count += 1
        return count

    async def flood() -> int:
        ends = time.monotonic() + seconds
        return sum(await asyncio.gather(*(charge_until(ends) for _ in range(32 if "redis_url" in options else 1))))

    with _worker(options) as quotas:
        return asyncio.run(flood())


def charge_calmly(options: Options, seconds: float, has_busy_thread: bool) -> list[float]:
    def spin() -> None:
        while time.monotonic() < ends:
            pass

    times = []
    with _worker(options) as quotas:
        # The other workers have started by then.
        time.sleep(1)
        ends = time.monotonic() + seconds
        if has_busy_thread:
            threading.Thread(target=spin).start()
        while time.monotonic() < ends:
            time.sleep(random.expovariate(100))
            began = time.perf_counter()
            run_blocking(_charge(quotas, random.randrange(_CUSTOMERS)))
            times.append(time.perf_counter() - began)
    return times


if __name__ == "__main__":
    run(measure, FULL, QUICK)
