"""Three processes keep each limit together, as the API counts it, whatever happens to their Redis.

A "distant" Redis is behind TLS, and 100 ms away all the time. No limit may be exceeded then either. But each call also
waits for round trips, so the seven callers of a process need to use only half as much of a limit.

Each limit has an API of its own, and all are called at once. After the fault, two of the processes end. The last one
must then get more than its third, which it does only if the limit is shared again.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import accumulate
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import httpx
import pytest
from aiohttp import web

from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.outbound.jobs.engine.sending.transport_watch import TransportWatch
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api
from testsupport.outbound.fixtures import Clients, stores
from testsupport.redis_servers import OwnServer, Proxy, find_server
from testsupport.redis_servers.certificates import Certificate

RPS = 12
SLOTS = 6
BUDGET = 200
PAUSE_S = 2.0
# The schedule, in seconds.
SETTLED_S, FAULT_S, REPAIRED_S, PAUSED_S, ALONE_S, JUDGED_S, END_S = 2.0, 3.0, 5.0, 8.5, 11.0, 19.0, 21.0


@dataclass
class Meter:
    """An API that records when its requests begin and end, in seconds after ``began_at``."""

    takes_s: float = 0.0
    headers: dict = field(default_factory=dict)
    pauses: bool = False
    began_at: float = inf
    paused_at: float = inf
    starts: list[float] = field(default_factory=list)
    changes: list[tuple[float, int]] = field(default_factory=list)

    async def __call__(self, request: web.Request) -> web.Response:
        now = time.monotonic() - self.began_at
        self.starts.append(now)
        if self.pauses and now >= PAUSED_S and self.paused_at == inf:
            self.paused_at = now
            return web.Response(status=429, headers={"Retry-After": str(PAUSE_S)})

        self.changes.append((now, 1))
        try:
            await asyncio.sleep(self.takes_s)
        finally:
            self.changes.append((time.monotonic() - self.began_at, -1))
        return web.Response(headers=self.headers)

    def count(self, since_s: float, until_s: float) -> int:
        return bisect_left(self.starts, until_s) - bisect_left(self.starts, since_s)

    def most_in_flight(self, since_s: float) -> int:
        totals = accumulate(change for _, change in self.changes)
        return max((total for (at, _), total in zip(self.changes, totals, strict=True) if at >= since_s), default=0)


def judge_rate(meter: Meter, use: float) -> str:
    most = max(meter.count(at, at + 2.0) for at in meter.starts)
    alone = meter.count(JUDGED_S, END_S)
    return "" if most <= 2 * RPS + 6 and alone >= use * RPS else f"at most {most} in 2 s, and alone {alone}"


def judge_slots(meter: Meter, use: float) -> str:
    # An announced limit is not known before the first response, which many new processes take seconds to get.
    first_end_s = next(at for at, change in meter.changes if change < 0)
    most = meter.most_in_flight(max(SETTLED_S, first_end_s + 1.0) if meter.headers else SETTLED_S)
    alone = meter.most_in_flight(JUDGED_S)
    return "" if use * SLOTS <= alone <= most <= SLOTS else f"at most {most} in flight, and alone {alone}"


def judge_budget(meter: Meter, use: float) -> str:
    return "" if 0.8 * use * BUDGET <= len(meter.starts) <= BUDGET else f"{len(meter.starts)} requests"


def judge_pause(meter: Meter, use: float) -> str:
    # A request may have its send time, or be on its way.
    early = meter.count(meter.paused_at + 0.5, meter.paused_at + PAUSE_S - 0.1)
    return "" if meter.paused_at < inf and not early and meter.count(JUDGED_S, END_S) else f"{early} during the pause"


class Limit(NamedTuple):
    options: dict
    judge: Callable[[Meter, float], str]  # the number is the part of the usual use that is required
    api: dict = {}  # noqa: RUF012 - the arguments of its ``Meter``


SLOW = {"takes_s": 0.4}
LIMITS = {
    "rps": Limit({"rps": RPS}, judge_rate),
    "rps_total": Limit({"rps": 100, "rps_total": RPS}, judge_rate),
    "max_concurrent": Limit({"rps": 100, "max_concurrent": SLOTS}, judge_slots, SLOW),
    "max_concurrent_total": Limit({"rps": 100, "max_concurrent": 20, "max_concurrent_total": SLOTS}, judge_slots, SLOW),
    "announced slots": Limit(
        {"rps": 100}, judge_slots, {**SLOW, "headers": {"X-EZTHROTTLE-MAX-CONCURRENT": f"{SLOTS}"}}
    ),
    "budget": Limit({"rps": 20, "budget": [f"{BUDGET}/hour"]}, judge_budget),
    "budget_total": Limit({"rps": 20, "budget_total": [f"{BUDGET}/hour"]}, judge_budget),
    "pause": Limit({"rps": RPS}, judge_pause, {"pauses": True}),
}


@contextmanager
def sharer(kind: str, redis_url: str, options_by_url: dict) -> Iterator[subprocess.Popen]:
    command = [sys.executable, "-m", "tests.outbound.limit_sharer", kind, redis_url, "app", json.dumps(options_by_url)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, process_group=0
    ) as process:
        try:
            yield process
        finally:
            # Its children must not outlive Redis.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def broken_limits(
    kind: str, fault: str, databases: tuple[int, ...] = (0, 0, 0), limits: dict[str, Limit] = LIMITS
) -> dict[str, str]:
    """Run the schedule with a process on each of these databases. Return what went wrong, by limit."""
    meters = {name: Meter(**limit.api) for name, limit in limits.items()}
    with ExitStack() as stack:
        options_by_url = {}
        for name, limit in limits.items():
            server = stack.enter_context(api())
            server.always = meters[name]
            options_by_url[server.url] = limit.options
        redis = stack.enter_context(OwnServer(find_server(), options=[("appendonly", "yes")]))
        if fault == "distant":
            certificate = Certificate.make(Path(stack.enter_context(TemporaryDirectory())))
            proxy = stack.enter_context(Proxy(*redis.address, latency_s=0.1, certificate=certificate))
            url = "rediss://{}:{}/{}?ssl_ca_certs=" + str(certificate.certificate)
        else:
            proxy = stack.enter_context(Proxy(*redis.address))
            url = "redis://{}:{}/{}"
        urls = [url.format(*proxy.address, database) for database in databases]
        processes = [stack.enter_context(sharer(kind, url, options_by_url)) for url in urls]

        assert ["ready\n"] * 3 == [process.stdout.readline() for process in processes]
        began_at = time.monotonic()
        for meter in meters.values():
            meter.began_at = began_at
        for process in processes:
            print(file=process.stdin, flush=True)

        def sleep_until(at_s: float) -> None:
            time.sleep(max(0.0, began_at + at_s - time.monotonic()))

        sleep_until(FAULT_S)
        if fault == "slow":
            proxy.latency_s = 0.5
        elif fault == "restarted":
            redis.kill()
        sleep_until(REPAIRED_S)
        if fault == "slow":
            proxy.latency_s = 0.0
        elif fault == "restarted":
            redis.restart()

        sleep_until(ALONE_S)
        for process in processes[1:]:
            process.stdin.close()
        sleep_until(END_S)
    use = 0.5 if fault == "distant" else 1.0
    return {name: wrong for name, limit in limits.items() if (wrong := limit.judge(meters[name], use))}


@pytest.mark.timed
@pytest.mark.parametrize("fault", ["healthy", "slow", "restarted", "distant"])
@pytest.mark.parametrize("kind", ["jobs", "httpx", "requests", "aiohttp", "block"])
def test_three_processes_keep_every_limit_and_share_it_again_after_a_fault(kind: str, fault: str) -> None:
    assert {} == broken_limits(kind, fault)


@pytest.mark.timed
@pytest.mark.parametrize("fault", ["healthy", "distant"])
@pytest.mark.parametrize("name", LIMITS)
def test_a_new_process_for_each_call_keeps_every_limit(name: str, fault: str) -> None:
    # Two cores cannot start processes for all limits at once.
    assert {} == broken_limits("new processes", fault, limits={name: LIMITS[name]})


@pytest.mark.timed
def test_control_processes_that_share_nothing_break_every_limit() -> None:
    assert LIMITS.keys() == broken_limits("httpx", "healthy", databases=(0, 1, 2)).keys()


@pytest.mark.slow
@stores("redis")
def test_jobs_wait_for_their_budget_while_redis_is_slow_and_then_share_it_again(
    clients: Clients,
    store_server: OwnServer,
    destination: API,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("ezthrottle_provider.outbound.limiter.redis_link.REDIS_TIMEOUT_S", 0.4)
    limits = {"127.0.0.1": {"rps": 30, "budget": ["60/hour"]}}
    with Proxy(*store_server.address) as proxy:
        workers = [clients(store="redis://{}:{}".format(*proxy.address), destinations=limits) for _ in range(2)]
        workers[0].submit_many([{"url": destination.url}] * 200)
        until(lambda: len(destination.calls) >= 5)
        proxy.latency_s = 0.5
        until(lambda: "jobs wait for their budgets" in caplog.text or len(destination.calls) >= 30)
        proxy.latency_s = 0.0

        waiting = workers[0].submit_job(url=destination.url)["job_id"]
        until(lambda: len(destination.calls) >= 30)
        until(lambda: workers[0].status(waiting).wait_until > (time.time() + 600) * 1000 or len(destination.calls) > 60)
        for worker in workers:
            worker.close()
    assert len(destination.calls) <= 60


@pytest.fixture
def lookup_ended(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Set when the engine has looked for a transport in Redis. Neither a job nor ``close`` waits for that."""
    ended = threading.Event()
    look_in_redis = TransportWatch._look_in_redis

    def look_and_signal(watch: TransportWatch, origin: str, name: str) -> None:
        look_in_redis(watch, origin, name)
        ended.set()

    monkeypatch.setattr(TransportWatch, "_look_in_redis", look_and_signal)
    return ended


@stores("sqlite", "redis")
@pytest.mark.parametrize(("job_key", "is_warned"), [("same", True), ("other", False)])
def test_jobs_and_a_transport_with_one_key_are_warned_of(
    clients: Clients,
    store_config: dict,
    destination: API,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    patient_redis: None,
    lookup_ended: threading.Event,
    job_key: str,
    is_warned: bool,
) -> None:
    redis_url = store_config["store"] if "namespace" in store_config else None
    if redis_url:
        # The transport stands for one in another process.
        monkeypatch.setattr(
            "ezthrottle_provider.outbound.jobs.engine.sending.transport_watch.has_transport", lambda name: False
        )
    monkeypatch.setattr("ezthrottle_provider.outbound.limiter.round_trip.LEASE_S", 60.0)
    client = clients()
    with httpx.Client(transport=EZThrottleTransport(redis_url=redis_url)) as transport:
        transport.get(destination.url, headers={"X-API-Key": "same"})
    client.queue_and_wait(destination.url, headers={"X-API-Key": job_key}, timeout=20)
    client.close()
    if redis_url:
        until(lookup_ended.is_set)
    assert is_warned == ("each takes its whole rps" in caplog.text)
