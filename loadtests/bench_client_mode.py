"""New processes keep an API's announced limits together, and waiting requests cost nothing.

An API announces 10 requests a second and 5 at once. When Redis knows that, 50 processes start beside one busy process
for each core, and each makes a few calls. The API counts their arrivals. In the control, they share no Redis.

Then one process gathers 300 or 30,000 requests at 50 a second, with an API that costs nothing. The figures are the rate
and the CPU time of a request, once all are waiting.

    python -m loadtests.bench_client_mode
"""

import asyncio
import os
import random
import subprocess
import sys
import time
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from statistics import median
from typing import Final, NamedTuple

import httpx
from aiohttp import web

from ezthrottle_provider.httpx import AsyncEZThrottleTransport
from loadtests.harness.reports import ANY_NOISE, Report
from loadtests.harness.runner import run
from testsupport.outbound.fake_api import api
from testsupport.redis_servers import redis_server

__all__ = ["FULL", "Plan", "measure"]

_RPS: Final = 10
_SLOTS: Final = 5
_WINDOW_S: Final = 5.0
_GATHER_RPS: Final = 50
_CALLER: Final = """
import sys, requests
from ezthrottle_provider.requests import EZThrottleAdapter
url, redis_url, calls = sys.argv[1:]
session = requests.Session()
session.mount("http://", EZThrottleAdapter(redis_url=redis_url or None, max_wait=300))
for _ in range(int(calls)):
    session.get(url, headers={"Authorization": "Bearer key"}).raise_for_status()
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    processes: int = 50
    calls: int = 8  # of each process
    few: int = 300
    many: int = 30_000
    gather_s: float = 4.0
    rounds: int = 3


FULL = Plan()


class _Counts(NamedTuple):
    most_in_flight: int
    most_in_window: int
    rps: float


@contextmanager
def _process(*arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", *arguments]) as process:
        try:
            yield process
        finally:
            process.kill()


def _run_processes(plan: Plan, redis_url: str) -> _Counts:
    in_flight = [0]
    durations = random.Random(1)

    async def respond(_: web.Request) -> web.Response:
        in_flight.append(in_flight[-1] + 1)
        # Sometimes the rate is the tighter limit, and sometimes the slots are.
        is_slow_phase = len(server.calls) // 100 % 2
        await asyncio.sleep(durations.uniform(0.3, 0.9) if is_slow_phase else durations.uniform(0.01, 0.1))
        in_flight.append(in_flight[-1] - 1)
        return web.Response(headers={"X-EZTHROTTLE-RPS": str(_RPS), "X-EZTHROTTLE-MAX-CONCURRENT": str(_SLOTS)})

    with api() as server, ExitStack() as stack:
        server.always = respond
        subprocess.run([sys.executable, "-c", _CALLER, server.url, redis_url, "1"], check=True)
        for _ in range(os.cpu_count() or 1):
            stack.enter_context(_process("while True: pass"))
        arguments = (_CALLER, server.url, redis_url, str(plan.calls))
        callers = [stack.enter_context(_process(*arguments)) for _ in range(plan.processes)]
        assert not any(caller.wait(600) for caller in callers)

    arrivals = [call.at for call in server.calls[1:]]
    most_in_window = max(bisect_left(arrivals, at + _WINDOW_S) - index for index, at in enumerate(arrivals))
    return _Counts(max(in_flight), most_in_window, len(arrivals) / (arrivals[-1] - arrivals[0]))


async def _gather(waiting: int, seconds: float) -> tuple[float, float]:
    """Return the rate, and the milliseconds of CPU time for each request that is sent."""
    sent: list[float] = []

    def respond(_: httpx.Request) -> httpx.Response:
        sent.append(time.monotonic())
        return httpx.Response(200)

    transport = AsyncEZThrottleTransport(httpx.MockTransport(respond), rps=_GATHER_RPS, max_wait=3_600)
    async with httpx.AsyncClient(transport=transport) as client:
        tasks = [asyncio.create_task(client.get(f"http://127.0.0.1/items/{number}")) for number in range(waiting)]
        await asyncio.sleep(0)
        await asyncio.sleep(1.0)
        before, began_at, cpu_s = len(sent), time.monotonic(), time.process_time()
        await asyncio.sleep(seconds)
        count = len(sent) - before
        figures = count / (time.monotonic() - began_at), 1000 * (time.process_time() - cpu_s) / max(1, count)

        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return figures


def measure(plan: Plan) -> Report:
    """Run the processes with and without Redis, and then the small and the large gather in turns."""
    with redis_server() as redis:
        shared = _run_processes(plan, redis.url)
    alone = _run_processes(plan, "")

    title = f"{plan.processes} new processes on busy cores"
    report = Report(title, "Limits", "Most in flight", "Most in 5 s", "A second", max_noise=ANY_NOISE)
    report.row("shared through Redis", *shared)
    report.row("each process's own", *alone)
    report.at_most("most in flight", shared.most_in_flight, _SLOTS, control=alone.most_in_flight)
    # Requests that are evenly spaced are at both ends of a window.
    report.at_most("most in 5 s", shared.most_in_window, _RPS * _WINDOW_S + 1, control=alone.most_in_window)

    rounds = [
        [asyncio.run(_gather(count, plan.gather_s)) for count in (plan.few, plan.many)] for _ in range(plan.rounds)
    ]
    (few_rps, few_ms), (many_rps, many_ms) = (map(median, zip(*one, strict=True)) for one in zip(*rounds, strict=True))
    report.table(f"One gather at {_GATHER_RPS} a second", "Waiting", "A second", "CPU for a request, ms")
    report.row(plan.few, few_rps, few_ms)
    report.row(plan.many, many_rps, many_ms)
    report.at_least("share of the rate with many waiting", many_rps / _GATHER_RPS, 0.95)
    report.at_most("CPU time with many waiting ÷ that with few", many_ms / few_ms, 2.0)
    return report


if __name__ == "__main__":
    run(measure, FULL)
