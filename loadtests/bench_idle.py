"""An idle engine: what it merely stores costs no CPU time and no reads, and ``send_event`` scales linearly.

The engine has learnt the limits of 10,000 API keys, has sent events to 10,000 receivers, and stores 1 GB of results, in
SQLite or in Redis. The CPU time is that of this process and of Redis, and the reads are this process's, cached or not.
Redis commands are counted as by INFO, with those inside scripts. The control is the same engine while it works.
A receiver's rate is deleted from Redis a minute after its last job. That happens once, so its commands are shown, and
those of idling are counted when it has ended. Needs Linux.

    python -m loadtests.bench_idle [--quick]
"""

from __future__ import annotations

import multiprocessing
import socket
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final

from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.testing import redis_server
from ezthrottle_provider.testing.servers import RedisServer
from loadtests.harness.reports import SKIPPED, Report
from loadtests.harness.runner import run
from testsupport.helpers import until

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_SETTLE_S: Final = 22.0  # two rounds of the engine's housekeeping
_MAX_GROWTH: Final = 20  # linear is 10, and quadratic 100; the larger event misses the caches more often


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many API keys and as many receivers there are, the size of all results, and how long idleness is measured."""

    keys: int
    megabytes: int
    idle_s: float
    commands_s: float  # for Redis commands; a resting worker sends its rarest ones every 90 seconds


FULL = Plan(keys=10_000, megabytes=1_000, idle_s=20.0, commands_s=90.0)
QUICK = Plan(keys=1_000, megabytes=10, idle_s=5.0, commands_s=10.0)


def measure(plan: Plan) -> Report:
    """Measure an engine on SQLite, and one on Redis."""
    if sys.platform != "linux":
        print("This benchmark reads /proc, which only Linux has.")
        sys.exit(SKIPPED)
    report = Report("An idle engine")
    with socket.create_server(("127.0.0.1", 0), backlog=4096) as listener, tempfile.TemporaryDirectory() as folder:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        api = multiprocessing.get_context("spawn").Process(target=_serve, args=(listener, plan), daemon=True)
        api.start()
        try:
            _measure(plan, report, url, f"sqlite:///{folder}/jobs.db", None)
            with redis_server(own=True) as server:
                _measure(plan, report, url, server.url, server)
        finally:
            api.terminate()
            api.join()
    return report


def _measure(plan: Plan, report: Report, url: str, store: str, redis: RedisServer | None) -> None:
    name = "Redis" if redis else "SQLite"
    limits = {"127.0.0.1": {"max_concurrent_total": 50}}
    with EZThrottle(store=store, plaintext=True, allow_private=True, destinations=limits) as client:
        small_s = median(_event_cpu_s(client, url, plan.keys // 10) for _ in range(3))
        growth = _event_cpu_s(client, url, plan.keys) / small_s
        report.at_most(f"{name}: CPU time of an event, 10 times the receivers", growth, _MAX_GROWTH, goal=12)

        started = time.monotonic()
        cpu_s = _cpu_s(redis)
        commands = _commands(redis)
        client.submit_many({"url": url, "headers": {"Authorization": f"Bearer {key}"}} for key in range(plan.keys))
        _wait(client)
        busy = (_cpu_s(redis) - cpu_s) / (time.monotonic() - started)
        busy_commands = (_commands(redis) - commands) / (time.monotonic() - started)
        time.sleep(_SETTLE_S)
        cpu_s = _cpu_s(redis)
        read = _bytes_read()
        time.sleep(plan.idle_s)
        idle_percent = 100 * (_cpu_s(redis) - cpu_s) / plan.idle_s
        bound = 2.0 if redis else 1.0  # the CPU time of Redis counts too
        report.below(f"{name}: idle, % of a core", idle_percent, bound, goal=1.0, control=100 * busy)
        report.below(f"{name}: idle, MB read", (_bytes_read() - read) / 1e6, 1.0)
        if redis:
            report.figure("Redis commands a second while the rates are deleted", _idle_commands_per_s(plan, redis))
            _wait_for_deletion(redis)
            rate = _idle_commands_per_s(plan, redis)
            report.at_most("Redis commands a second of an idle job worker", rate, 2.0, goal=2, control=busy_commands)


def _wait_for_deletion(redis: RedisServer) -> None:
    """Wait until Redis holds nothing that is due for deletion within a minute."""
    [deadlines] = redis.ask("KEYS", "*:idle")  # not empty, as the limits that an API announced are kept for an hour
    soon_ms = str(int(1000 * (time.time() + 60)))
    until(lambda: not redis.ask("ZCOUNT", deadlines, "-inf", soon_ms), lambda: time.sleep(1.0), within_s=600)
    time.sleep(_SETTLE_S)


def _idle_commands_per_s(plan: Plan, redis: RedisServer) -> float:
    before = _commands(redis)
    time.sleep(plan.commands_s)
    return (_commands(redis) - before) / plan.commands_s


def _commands(redis: RedisServer | None) -> int:
    counts = redis.commands() if redis else {}
    return sum(count for name, count in counts.items() if name != "info")


def _event_cpu_s(client: EZThrottle, url: str, count: int) -> float:
    """Return this process's CPU time for sending an event to ``count`` receivers, until all have it."""
    receivers = [{"url": f"{url}/hooks/{number}", "secret": "s" * 32} for number in range(count)]
    started = time.process_time()
    client.send_event(receivers, "tick", 1)
    _wait(client)
    return time.process_time() - started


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


def _serve(listener: socket.socket, plan: Plan) -> None:
    body = b"x" * (plan.megabytes * 10**6 // plan.keys)
    reset = str(int(time.time()) + 3600)
    limits = {"X-RateLimit-Limit": "5000", "X-RateLimit-Remaining": "4999", "X-RateLimit-Reset": reset}

    async def answer(request: web.Request) -> web.Response:
        return web.Response(body=body, headers=limits) if request.method == "GET" else web.Response()

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    web.run_app(app, sock=listener, print=None, access_log=None)


if __name__ == "__main__":
    run(measure, FULL, QUICK)
