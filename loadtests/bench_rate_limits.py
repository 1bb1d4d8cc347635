"""Outbound rate limits: the engine uses nearly all of an API's limit and never exceeds it, also with many workers.

The API enforces its rate by GCRA, with a tolerance of 10 ms for the network. All callers share one API key and always
have jobs waiting. They are one engine on SQLite, or 50 engines in 5 processes on one Redis; these also share a limit of
5 concurrent calls. The controls are 50 threads that poll a limiter and sleep, and 5 processes that share nothing. Idle
processes keep the cores awake, because a virtual core that has slept runs at half its speed for a moment. A start that
is more than 3 ms late is not made up for, or the API would reject the next one: each stall of the machine costs some
rate.

    python -m loadtests.bench_rate_limits [--quick]
"""

import gc
import logging
import os
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from multiprocessing import get_context
from typing import Any, Final

import httpx

from ezthrottle_provider import EZThrottle
from loadtests.harness.cores import awake
from loadtests.harness.limited_api import LimitedAPI
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement
from testsupport.outbound.workers import Workers
from testsupport.redis_servers import redis_server

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_RPS: Final = 200
_TOLERANCE_S: Final = 0.01
_CALLERS: Final = 50
_PROCESSES: Final = 5
_CONCURRENCY: Final = 5
_CALL_S: Final = 0.05  # under the concurrency limit
_CONTROL_S: Final = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The duration of each trial."""

    seconds: float


FULL = Plan(seconds=15.0)
QUICK = Plan(seconds=2.0)


def measure(plan: Plan) -> Report:
    """Run one engine, many workers, and the controls."""
    report = Report("Rate limits")
    logging.disable(logging.WARNING)  # each client warns of a Redis without persistence
    api = _call_from_one_process(_submit_backlog, plan.seconds)
    control = _call_from_one_process(_poll, _CONTROL_S)
    report.at_most("one engine: calls rejected", api.refused, 0)
    report.at_least("one engine: share of the rate used", api.used(), 0.97, goal=0.99, control=control.used())

    api = LimitedAPI(rps=_RPS, tolerance_s=_TOLERANCE_S)
    control = LimitedAPI(rps=_RPS, tolerance_s=_TOLERANCE_S)
    round_trips = _call_from_workers(api, int(_RPS * plan.seconds), {"rps": _RPS})
    _call_from_workers(control, int(_RPS * _CONTROL_S), {"rps": _RPS}, groups=_PROCESSES)
    calls = [*api.callers.values(), *[0] * (_CALLERS - len(api.callers))]
    report.at_most("50 workers: calls rejected", api.refused, 0, control=control.refused)
    report.at_least("50 workers: share of the rate used", api.used(), 0.95, goal=0.99)
    report.at_most("50 workers: round trips to Redis per call", round_trips / len(api.arrivals), 1.1)
    report.at_most("50 workers: calls of the busiest less those of the idlest", max(calls) - min(calls), 2)

    api = LimitedAPI(takes_s=_CALL_S)
    _call_from_workers(api, int(_CONCURRENCY / _CALL_S * plan.seconds), {"max_concurrent": _CONCURRENCY})
    report.at_most("50 workers: concurrent calls", api.most, _CONCURRENCY)
    report.at_least("50 workers: share of the concurrency used", api.busy / _CONCURRENCY, 0.95)
    return report


def _call_from_one_process(call: Callable[[str, float], None], seconds: float) -> LimitedAPI:
    # A real API is on another machine. So that the caller does not delay this one, it has one core and a low priority.
    caller = ProcessPoolExecutor(1, mp_context=get_context("spawn"), initializer=os.nice, initargs=(5,))
    with LimitedAPI(rps=_RPS, tolerance_s=_TOLERANCE_S) as api, awake(), Placement(), caller:
        caller.submit(call, api.url, seconds).result()
    return api


def _submit_backlog(url: str, seconds: float) -> None:
    gc.freeze()  # as `ezthrottle worker` does
    options: dict[str, Any] = {"allow_private": True, "destinations": {"127.0.0.1": {"rps": _RPS}}}
    with tempfile.TemporaryDirectory() as folder, EZThrottle(store=f"sqlite:///{folder}/jobs.db", **options) as client:
        until = time.monotonic() + seconds

        def submit(user: int) -> None:
            previous = client.submit_job(url=url, user_id=str(user))
            while time.monotonic() < until:  # one job ahead, so that the user's queue is never empty
                job = client.submit_job(url=url, user_id=str(user))
                client.wait(previous["job_id"])
                previous = job
            client.wait(previous["job_id"])

        _run_threads(submit)


def _poll(url: str, seconds: float) -> None:
    """Call as hand-written limiters do: ask whether a call is allowed, and sleep if it is not."""
    lock = threading.Lock()
    due = time.monotonic()

    def is_allowed() -> bool:
        nonlocal due
        with lock:
            if (now := time.monotonic()) < due:
                return False
            due = now + 1 / _RPS
            return True

    def call(_: int) -> None:
        while time.monotonic() < until:
            if is_allowed():
                client.get(url)
            else:
                time.sleep(0.005)

    with httpx.Client() as client:
        until = time.monotonic() + seconds
        _run_threads(call)


def _run_threads(function: Callable[[int], None]) -> None:
    with ThreadPoolExecutor(_CALLERS) as threads:
        list(threads.map(function, range(_CALLERS)))  # raises what they raise


def _call_from_workers(api: LimitedAPI, jobs: int, limits: dict[str, int], *, groups: int = 1) -> int:
    """Have the jobs done by ``groups`` of workers that each have a namespace; return their round trips to Redis."""
    with ExitStack() as stack:
        redis = stack.enter_context(redis_server(own=True))
        stack.enter_context(awake())
        stack.enter_context(api)
        common = {"store": redis.url, "plaintext": True, "allow_private": True, "rps": 10_000}
        options = [{**common, "namespace": f"group-{n}", "destinations": {"127.0.0.1": limits}} for n in range(groups)]
        workers = [
            stack.enter_context(Workers(_PROCESSES // groups, engines=_CALLERS // _PROCESSES, **one)) for one in options
        ]
        clients = [stack.enter_context(EZThrottle(idle=True, **one)) for one in options]
        job = {"url": api.url, "headers": {"Authorization": "Bearer one-key"}}
        for client in clients:
            client.submit_many([{**job, "user_id": str(number % 7)} for number in range(jobs // groups)])
        while clients[-1].waiting:
            time.sleep(0.1)
    return sum(group.round_trips for group in workers)


if __name__ == "__main__":
    run(measure, FULL, QUICK)
