"""Idle is idle: what an engine merely keeps costs no CPU and no reads, and memory comes back after a burst.

The engine has learnt the limits of 10,000 API keys, has sent events to 10,000 receivers, and keeps 1 GB of results.
Counted are the CPU time of this process and of Redis, and the bytes that this process reads, cached or not. The API
runs in a process of its own. The control is the burst itself. Needs Linux.

    python -m loadtests.bench_idle [--keys 10000] [--megabytes 1000] [--idle-s 30]
"""

from __future__ import annotations

import gc
import multiprocessing
import socket
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median
from typing import Final

from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.testing import redis_server
from ezthrottle_provider.testing.servers import RedisServer
from loadtests.harness.reports import Report
from loadtests.harness.runner import run

__all__ = ["FULL", "Plan", "measure"]

_SETTLE_S: Final = 22.0  # two rounds of the engine's housekeeping
_ROUNDS: Final = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many API keys and as many receivers there are, the size of all results, and how long idleness is measured."""

    keys: int
    megabytes: int
    idle_s: float


FULL = Plan(keys=10_000, megabytes=1_000, idle_s=30.0)


def measure(plan: Plan) -> Report:
    """Measure an engine on a file, and one on Redis."""
    report = Report(f"An idle engine with {plan.keys:,} keys and receivers, and {plan.megabytes:,} MB of results")
    with socket.create_server(("127.0.0.1", 0), backlog=4096) as listener, tempfile.TemporaryDirectory() as folder:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        api = multiprocessing.get_context("spawn").Process(target=_serve, args=(listener, plan), daemon=True)
        api.start()
        try:
            with redis_server() as server:
                for leg, store in (("file", f"sqlite:///{folder}/events.db"), ("Redis", server.url)):
                    with EZThrottle(store=store, plaintext=True, allow_private=True, idle=True) as client:
                        growth = _growth(plan, client, url, delivered=False)
                    report.at_most(f"{leg}: send_event, 10 times the receivers", growth, 12)
            _measure(plan, report, url, f"sqlite:///{folder}/jobs.db", None)
            with redis_server() as server:
                _measure(plan, report, url, server.url, server)
        finally:
            api.terminate()
            api.join()
    return report


def _measure(plan: Plan, report: Report, url: str, store: str, redis: RedisServer | None) -> None:
    leg, limits = "Redis" if redis else "file", {"127.0.0.1": {"max_concurrent_total": 50}}
    with EZThrottle(store=store, plaintext=True, allow_private=True, destinations=limits) as client:
        gc.collect()
        blocks, resident_mb = sys.getallocatedblocks(), _resident_mb()
        report.at_most(f"{leg}: send_event and its deliveries, 10 times the receivers", _growth(plan, client, url), 12)
        peak_mb = _resident_mb()
        time.sleep(_SETTLE_S)
        report.figure(f"{leg}: MB before, in and after the burst", (resident_mb, peak_mb, _resident_mb()))
        left = (sys.getallocatedblocks() - blocks) / plan.keys  # the name of its queue, for as long as its results
        report.at_most(f"{leg}: objects that are left of each receiver", round(left, 1), 10)

        began, cpu_s = time.monotonic(), _cpu_s(redis)
        client.submit_many({"url": url, "headers": {"Authorization": f"Bearer {key}"}} for key in range(plan.keys))
        _wait(client)
        report.above(f"{leg}: control, % of a core", 100 * (_cpu_s(redis) - cpu_s) / (time.monotonic() - began), 1.0)
        time.sleep(_SETTLE_S)
        cpu_s, read = _cpu_s(redis), _bytes_read()
        time.sleep(plan.idle_s)
        report.below(f"{leg}: idle, % of a core", round(100 * (_cpu_s(redis) - cpu_s) / plan.idle_s, 3), 1.0)
        report.below(f"{leg}: idle, MB read", round((_bytes_read() - read) / 1e6, 3), 1.0)


def _growth(plan: Plan, client: EZThrottle, url: str, *, delivered: bool = True) -> float:
    """Return this process's CPU time for an event to all receivers, divided by that for a tenth of them."""

    def cpu_s(count: int) -> float:
        receivers = [{"url": f"{url}/hooks/{number}", "secret": "s" * 32} for number in range(count)]
        began = time.process_time()
        client.send_event(receivers, "tick", 1)
        if delivered:
            _wait(client)
        return time.process_time() - began

    repeats = 1 if delivered else 10  # one short call would mostly miss the garbage collections that it causes
    ratios = (cpu_s(plan.keys) / mean(cpu_s(plan.keys // 10) for _ in range(repeats)) for _ in range(_ROUNDS))
    return round(median(ratios), 1)


def _wait(client: EZThrottle) -> None:
    deadline = time.monotonic() + 600
    while client.waiting:
        assert time.monotonic() < deadline, "the jobs did not finish"
        time.sleep(0.05)


def _cpu_s(redis: RedisServer | None) -> float:
    used = redis.info("cpu") if redis else {}
    return time.process_time() + sum(float(used.get(name, 0)) for name in ("used_cpu_sys", "used_cpu_user"))


def _bytes_read() -> int:
    return int(Path("/proc/self/io").read_text().split()[1])


def _resident_mb() -> int:
    return int(Path("/proc/self/status").read_text().partition("VmRSS:")[2].split()[0]) // 1024


def _serve(listener: socket.socket, plan: Plan) -> None:
    body, reset = b"x" * (plan.megabytes * 10**6 // plan.keys), str(int(time.time()) + 3600)
    limits = {"X-RateLimit-Limit": "5000", "X-RateLimit-Remaining": "4999", "X-RateLimit-Reset": reset}

    async def answer(request: web.Request) -> web.Response:
        return web.Response(body=body, headers=limits) if request.method == "GET" else web.Response()

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    web.run_app(app, sock=listener, print=None, access_log=None)


if __name__ == "__main__":
    run(measure, FULL)
