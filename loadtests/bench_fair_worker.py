"""gunicorn's ``FairWorker`` divides the turns by weight, and costs no throughput.

*Shares.* Two customers with weights 4 and 1 each keep 24 requests of 20 ms open, on four workers. With Redis there are
two such servers. The light customer uses both and the heavy one only the first, so each server must know the other's
use: the first belongs to the heavy customer, who can get no more. In a second run both use both. The control is the
sync worker.

*Throughput.* 32 connections fetch a handler that sleeps or computes for 5 ms, on two workers. The peer is the sync
worker, with the same app and middleware. The two alternate, and the medians are compared.

*Idle.* The CPU time of all processes of a server that has had no request for five seconds.

    python -m loadtests.bench_fair_worker [--quick]
"""

import asyncio
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

import psutil

from loadtests.harness.commands import running
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.helpers import unused_port
from testsupport.redis_servers import redis_server
from testsupport.servers import Listening

__all__ = ["FULL", "QUICK", "Plan", "app", "measure"]

FAIR: Final = "gunicorn_ezthrottle.FairWorker"
_WEIGHTS: Final = {"heavy": 4, "light": 1}
_SETTLE_S: Final = 2.0
_IDLE_AFTER_S: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The seconds of each measurement, and the number of throughput runs with each worker."""

    shares_s: float = 10.0
    throughput_s: float = 3.0
    runs: int = 5
    idle_s: float = 10.0


FULL = Plan()
QUICK = Plan(shares_s=5.0, runs=2, idle_s=5.0)


def app() -> Any:
    """The factory for gunicorn's command line."""
    from flask import Flask, request

    from ezthrottle_provider import Customer, set_customer
    from flask_ezthrottle import FairQueue

    flask = Flask(__name__)
    FairQueue(flask, **json.loads(os.environ["APP_OPTIONS"]))

    @flask.get("/<how>/<int:ms>")
    def work(how: str, ms: int) -> str:
        name = request.headers["x-api-key"]
        set_customer(request, Customer(name, weight=_WEIGHTS[name]))
        if how == "sleeps":
            time.sleep(ms / 1000)
        end = time.thread_time() + ms / 1000
        while how == "computes" and time.thread_time() < end:
            pass
        return "ok"

    return flask


def measure(plan: Plan) -> Report:
    """Measure the shares, the throughput and the idle server."""
    report = Report("Requests per second with a handler of 5 ms", "Handler", "Sync worker", "FairWorker")
    for how in ("sleeps", "computes"):
        rates = [{worker: _throughput(plan, worker, how) for worker in ("sync", FAIR)} for _ in range(plan.runs)]
        plain, fair = (median(one[worker] for one in rates) for worker in ("sync", FAIR))
        report.row(how, round(plain), round(fair))
        # Where the workers use all cores, the dispatcher's time is taken from them.
        bound = 0.95 if how == "sleeps" else 0.85
        report.at_least(f"throughput ÷ the sync worker's, handler {how}", fair / plain, bound, goal=0.95)

    _check_shares(plan, report)
    report.at_most("CPU time of an idle server, per cent of a core", 100 * _idle_load(plan, FAIR), 0.1)
    report.figure("the same with sync workers", round(100 * _idle_load(plan, "sync"), 3))
    return report


@contextmanager
def _server(worker: str, workers: int, **options: Any) -> Iterator[tuple[int, int]]:
    """Yield the port and the process group of a server whose workers have started."""
    port = unused_port()
    command = f"gunicorn --bind 127.0.0.1:{port} --no-control-socket --workers {workers} -k {worker} --preload"
    arguments = [sys.executable, "-m", *command.split(), "loadtests.bench_fair_worker:app()"]
    with TemporaryDirectory() as folder, running(arguments, folder, APP_OPTIONS=json.dumps(options)) as master:
        while not asyncio.run(_served([("light", port)] * 2 * workers, "/sleeps/1", 0.0, 0.5)):
            if master.poll() is not None:
                raise RuntimeError("gunicorn has exited")
        yield port, master.pid


async def _served(connections: Sequence[tuple[str, int]], path: str, settle_s: float, seconds: float) -> Counter[str]:
    """Keep a request open for each (customer, port), and count the responses by customer."""
    served: Counter[str] = Counter()
    begin = time.monotonic() + settle_s

    async def repeat(customer: str, port: int) -> None:
        while time.monotonic() < begin + seconds:
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
            except ConnectionRefusedError:
                await asyncio.sleep(0.1)
                continue
            writer.write(f"GET {path} HTTP/1.1\r\nhost: localhost\r\nx-api-key: {customer}\r\n\r\n".encode())
            response = await reader.read()
            writer.close()
            if response.startswith(b"HTTP/1.1 200") and begin <= time.monotonic() < begin + seconds:
                served[customer] += 1

    await asyncio.gather(*(repeat(customer, port) for customer, port in connections))
    return served


def _throughput(plan: Plan, worker: str, how: str) -> float:
    with _server(worker, 2) as (port, _):
        served = asyncio.run(_served([("light", port)] * 32, f"/{how}/5", 0.5, plan.throughput_s))
    return served.total() / plan.throughput_s


def _check_shares(plan: Plan, report: Report) -> None:
    def error(connections: Sequence[tuple[str, int]], expected: float) -> float:
        served = asyncio.run(_served(list(connections) * 24, "/sleeps/20", _SETTLE_S, plan.shares_s))
        return 100 * abs(served["heavy"] / served["light"] / expected - 1)

    errors = {}
    for worker in (FAIR, "sync"):
        with _server(worker, 4, shed_floods=False) as (port, _):
            errors[worker] = error([("heavy", port), ("light", port)], 4.0)
    report.at_most("error of the shares on one server, per cent", errors[FAIR], 10.0, control=errors["sync"])

    uneven = {}
    for has_redis in (True, False):
        with ExitStack() as stack:
            url = stack.enter_context(redis_server(own=True)).url if has_redis else None
            first, second = (stack.enter_context(_server(FAIR, 4, redis_url=url, secret="s" * 32))[0] for _ in range(2))
            if has_redis:
                even = error([(customer, port) for customer in _WEIGHTS for port in (first, second)], 4.0)
            uneven[has_redis] = error([("heavy", first), ("light", first), ("light", second)], 1.0)
    report.at_most("the same on two servers with Redis", even, 10.0)
    report.at_most(
        "the same if the heavy customer uses only one (control: no Redis)", uneven[True], 10.0, control=uneven[False]
    )


def _idle_load(plan: Plan, worker: str) -> float:
    with _server(worker, 4) as (_, group):
        time.sleep(_IDLE_AFTER_S)
        before = _cpu_s(group)
        time.sleep(plan.idle_s)
        return (_cpu_s(group) - before) / plan.idle_s


def _cpu_s(group: int) -> float:
    """Return the CPU time of a process group. The dispatcher is in it, but is no child of the master."""
    total = 0.0
    for process in psutil.process_iter():
        with suppress(OSError, psutil.Error):
            if os.getpgid(process.pid) == group:
                total += Listening("", process).cpu_s()
    return total


if __name__ == "__main__":
    run(measure, FULL, QUICK)
