"""How much of Redis's core 10, 100 and 1,000 workers take. The goal is half a core.

Ten real workers serve requests and sync as usual. The others are copies, which repeat each script call of a real
worker on their own connection and under their own name. Each worker has 4 slots and gets 20 requests a second that take
50 ms, from 1,000 customers for each ten workers. In a flood, one more customer keeps 24 requests in every worker. An
operator has paused 100 other customers. No dashboard is open, and no ``rps`` or concurrency limit is shared.

The figure is the CPU time of Redis's process, including the kernel's, for each second. In the control, the workers do
not adapt their syncs to their number. The 100 calm workers with a quota are also compared with as many that run one
script with ``INCRBY`` for each request, as the usual limiters do.

One core can barely send for 1,000 workers. So above 100, the clocks of the workers and the scripts run at half speed,
and the figures are for each second of these clocks. If Redis counts too few workers, raise ``--slowdown``.

    python -m loadtests.bench_redis_scale [--quick] [--workers 300 --rps 50]
"""

import asyncio
import logging
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import repeat
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import redis
import uvloop
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from ezthrottle_provider import ASGIFairQueue, Customer, Provider
from ezthrottle_provider.sharing.exchange import redis_load
from loadtests.harness.calls import UNREACHED, App, call_at_once
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from loadtests.harness.worker_copies import LOCAL_PREFIX, WorkerCopies
from testsupport.helpers import raise_open_files
from testsupport.redis_servers import RedisServer, redis_server

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_GOAL_CORES: Final = 0.5
_COMPARED_WORKERS: Final = 100
_INCR_SCRIPT: Final = """
local count = redis.call('INCRBY', KEYS[1], 1)
if count == 1 then redis.call('EXPIRE', KEYS[1], 60) end
return count
"""
_MAX_CORES: Final = 1.5
_REAL_WORKERS: Final = 10
_MAX_IN_REAL_TIME: Final = 100
_SLOTS: Final = 4
_SERVICE_S: Final = 0.05
_CUSTOMERS: Final = 1_000
_FLOOD_CLIENTS: Final = 24
_CONTROL_SLOWDOWN: Final = 6.0
_PAUSED: Final = 100
_JOIN_S: Final = 2.5  # until idle workers know their number
_WARM_UP_S: Final = 3.5  # until they have spent the share of Redis's time that they had saved


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The sizes of the cluster, in multiples of ten; the length of a trial; the calm requests/s of each worker."""

    workers: tuple[int, ...]
    seconds: float
    rps: float = 20.0
    slowdown: float = 2.0  # of the clocks, with more than 100 workers


FULL = Plan(workers=(10, 100, 1000), seconds=6.0)
QUICK = Plan(workers=(1000,), seconds=3.0)


class _Scenario(NamedTuple):
    name: str
    is_flood: bool
    has_quota: bool


_SCENARIOS: Final = (
    _Scenario("calm", is_flood=False, has_quota=False),
    _Scenario("flood", is_flood=True, has_quota=False),
    _Scenario("calm, with a quota", is_flood=False, has_quota=True),
    _Scenario("flood, with a quota", is_flood=True, has_quota=True),
)


class _Load(NamedTuple):
    cores: float
    syncs_per_s: float  # of one worker
    megabytes_per_s: float
    counted_workers: int  # as Redis has told the real ones
    errors: int


def measure(plan: Plan) -> Report:
    """Run each scenario at each size, on a new Redis."""
    raise_open_files()
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)
    report = Report("Load on Redis", "traffic", "workers", "cores", "syncs/s of a worker", "MB/s", "workers counted")
    errors = 0
    counted = 1.0

    for scenario in _SCENARIOS:
        cores = 0.0
        for workers in plan.workers:
            paced = plan if workers > _MAX_IN_REAL_TIME else replace(plan, slowdown=1.0)
            load = uvloop.run(_trial(paced, scenario, workers))
            report.row(scenario.name, workers, load.cores, load.syncs_per_s, load.megabytes_per_s, load.counted_workers)
            cores = max(cores, load.cores)
            counted = min(counted, load.counted_workers / workers)
            errors += load.errors
            if scenario.has_quota and not scenario.is_flood and workers == _COMPARED_WORKERS:
                ratio = load.cores / uvloop.run(_cores_for_a_script_per_request(plan))
                report.at_most(f"{scenario.name}: Redis's CPU ÷ that for one script per request", ratio, 2.0, goal=1.0)

        name = f"{scenario.name}: cores of Redis with up to {max(plan.workers):,} workers"
        control = _control(plan, scenario) if scenario.name == "flood" else None
        report.at_most(name, cores, _MAX_CORES, goal=_GOAL_CORES, control=control)

    # Calls that fail or are not sent would look cheap.
    report.exactly("failed script calls", errors, 0)
    report.at_least("workers that Redis counted ÷ simulated", counted, 0.99)
    return report


def _control(plan: Plan, scenario: _Scenario) -> float:
    # These syncs need more than the one core that Redis has, so they can be measured only in slow motion.
    slower = replace(plan, seconds=1.0, slowdown=max(plan.slowdown, _CONTROL_SLOWDOWN))
    with patch.object(redis_load, "MAX_CORE_SHARE", 1000.0):
        return uvloop.run(_trial(slower, scenario, max(FULL.workers))).cores


async def _cores_for_a_script_per_request(plan: Plan) -> float:
    random = Random(0)
    encoder: Any = redis.Connection()  # never connects
    loop = asyncio.get_running_loop()

    async def send(transport: asyncio.Transport, sha: str) -> None:
        due_at = time.monotonic()
        while True:
            due_at += random.expovariate(plan.rps)
            await asyncio.sleep(due_at - time.monotonic())
            transport.writelines(encoder.pack_command("EVALSHA", sha, 1, f"limit/{random.randrange(_CUSTOMERS)}"))

    with redis_server(own=True) as server, redis.Redis.from_url(server.url) as observer, ExitStack() as stack:
        sha = str(observer.script_load(_INCR_SCRIPT))
        for _ in range(_COMPARED_WORKERS):
            transport, _ = await loop.create_connection(asyncio.Protocol, *server.address)
            stack.callback(transport.abort)
            stack.callback(asyncio.create_task(send(transport, sha)).cancel)

        await asyncio.sleep(_WARM_UP_S)
        before = server.info("cpu")
        await asyncio.sleep(plan.seconds)
        after = server.info("cpu")
    return sum(float(after[name]) - float(before[name]) for name in ("used_cpu_user", "used_cpu_sys")) / plan.seconds


async def _trial(plan: Plan, scenario: _Scenario, workers: int) -> _Load:
    random = Random(workers)
    with redis_server(own=True) as server, TemporaryDirectory() as folder, ExitStack() as stack:
        providers = [_provider(server, folder, scenario, plan.slowdown) for _ in range(_REAL_WORKERS)]
        for number in range(_PAUSED):
            providers[0].pause(f"id:paused-{number}")

        groups = []
        for provider in providers:
            copies = WorkerCopies(provider, slowdown=plan.slowdown)
            stack.callback(provider.close)
            stack.callback(copies.close)
            await copies.connect(server, workers // _REAL_WORKERS - 1, random)
            groups.append(copies)

        # An overloaded Redis may take long to answer.
        observer = stack.enter_context(redis.Redis.from_url(server.url, socket_timeout=60))
        observer.ping()
        for provider in providers:
            provider.runtime.lifecycle.start()
        await asyncio.sleep(_JOIN_S * plan.slowdown)

        traffic = [asyncio.create_task(_serve(provider, scenario, plan, random)) for provider in providers]
        await asyncio.sleep(_WARM_UP_S * plan.slowdown)
        load = await _observe(observer, groups, plan)

        for task in traffic:
            assert not task.done(), task.exception()
            task.cancel()
        await asyncio.wait(traffic)
    return load


def _provider(server: RedisServer, folder: str, scenario: _Scenario, slowdown: float) -> Provider:
    return Provider(
        # The workers share one interpreter, so a reply may lie unread for longer than the usual timeout.
        redis_url=f"{server.url}?socket_timeout=1",
        secret="the-secret-of-this-benchmark-only",
        clock=time.monotonic if slowdown == 1.0 else lambda: time.monotonic() / slowdown,
        state_dir=folder,
        max_concurrent=_SLOTS,
        resolve=_resolve,
        tiers={"default": {"quota": f"{UNREACHED}/day"} if scenario.has_quota else {}},
    )


async def _resolve(key: str) -> Customer:
    return Customer(key)


async def _serve(provider: Provider, scenario: _Scenario, plan: Plan, random: Random) -> None:
    """Send one worker its requests until this is cancelled."""

    async def endpoint(request: Request) -> PlainTextResponse:
        await asyncio.sleep(_SERVICE_S * plan.slowdown)
        return PlainTextResponse("ok")

    app: App = ASGIFairQueue(Starlette(routes=[Route("/x", endpoint)]), provider=provider)
    async with asyncio.TaskGroup() as requests:
        if scenario.is_flood:
            requests.create_task(call_at_once(app, repeat(b"flooder"), clients=_FLOOD_CLIENTS))

        due_at = time.monotonic()
        while True:
            key = b"%s-%d" % (LOCAL_PREFIX, random.randrange(_CUSTOMERS))
            requests.create_task(call_at_once(app, [key], clients=1))
            due_at += random.expovariate(plan.rps) * plan.slowdown
            await asyncio.sleep(due_at - time.monotonic())


async def _observe(observer: Any, groups: Sequence[WorkerCopies], plan: Plan) -> _Load:
    states = [copies.thread.state for copies in groups]
    before = await asyncio.to_thread(observer.info, "all")
    syncs_before = sum(state.exchanges for state in states)
    await asyncio.sleep(plan.seconds * plan.slowdown)
    after = await asyncio.to_thread(observer.info, "all")
    syncs = sum(state.exchanges for state in states) - syncs_before

    def increase(*fields: str) -> float:
        return sum(float(after[field]) - float(before[field]) for field in fields)

    elapsed_s = increase("server_time_usec") / 1e6 / plan.slowdown
    return _Load(
        cores=increase("used_cpu_user", "used_cpu_sys") / elapsed_s,
        syncs_per_s=syncs / len(states) / elapsed_s,
        megabytes_per_s=increase("total_net_input_bytes", "total_net_output_bytes") / 1e6 / elapsed_s,
        counted_workers=min(state.processes for state in states),
        errors=after["cmdstat_evalsha"]["failed_calls"] - before["cmdstat_evalsha"]["failed_calls"],
    )


if __name__ == "__main__":
    run(measure, FULL, QUICK)
