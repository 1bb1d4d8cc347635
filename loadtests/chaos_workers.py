"""Workers on Redis are killed and stopped: no job is lost, the rate limit holds, and others take over within 2.3 s.

* A worker is killed every second while 1,000 jobs of 50 users run. Only calls that were in flight may be repeated.
* Workers are killed, or stopped for longer than their lease, while they share a rate of 200 calls a second.
* Redis is killed while jobs are submitted. It has an append-only file; in the control it has none.
* On a Redis Cluster each job has a follow-up job and a webhook on other nodes, and a worker is killed every second.

    python -m loadtests.chaos_workers [--quick]
"""

import asyncio
import logging
import random
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Final

from aiohttp import web

from ezthrottle_provider.errors import StoreError
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.results import JobStatus
from loadtests.harness.cores import awake
from loadtests.harness.limited_api import LimitedAPI
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.outbound.fake_api import Call, api, closed_port
from testsupport.outbound.workers import Workers
from testsupport.redis_servers import OwnServer, find_server, redis_cluster, redis_server

__all__ = ["FULL", "QUICK", "Plan", "measure"]

PROCESSES: Final = 5
JOBS: Final = 1_000
USERS: Final = 50
TAKES_S: Final = 0.2
LATE_S: Final = 0.1  # how late a kill, a call or its response may be where everything shares two cores
DESTINATIONS: Final = 8
AT_ONCE: Final = 10
TAKEOVER_GOAL_S: Final = 2.0
AGAIN_WITHIN_S: Final = 2.0 + TAKES_S + LATE_S  # to count a worker as dead, and for a running call to free its slot
DURABLE: Final = (("appendonly", "yes"), ("appendfsync", "always"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """A factor for the numbers of jobs and for the durations."""

    part: float


FULL = Plan(part=1.0)
QUICK = Plan(part=0.1)


def measure(plan: Plan) -> Report:
    """Inject the four kinds of faults."""
    report = Report("Workers that die")
    logging.disable(logging.WARNING)  # each client warns of a Redis without persistence
    killed = crashes(int(JOBS * plan.part))
    report.limits("kills", killed, lost=0, needless_repeats=0)
    report.at_most("kills: takeover_s", killed["takeover_s"], AGAIN_WITHIN_S, goal=TAKEOVER_GOAL_S)

    paced = rate_under_kills(20 * plan.part)
    report.limits("rate limit", paced)
    # A worker can be stopped between its last check and its call.
    report.at_most("rate limit: rejected", paced["rejected"], 2, goal=0)
    report.at_least("rate limit: used", paced["used"], 0.93, goal=0.95)

    restarted = restarts(int(10 * plan.part) or 1, DURABLE)
    report.limits("Redis killed", restarted)
    report.at_most("Redis killed: lost", restarted["lost"], 0, control=restarts(1, ())["lost"])

    found = followed(int(JOBS * plan.part / 2))
    report.limits("cluster", found, lost=0, missing=0, needless_repeats=0)
    report.at_most("cluster: takeover_s", found["takeover_s"], AGAIN_WITHIN_S, goal=TAKEOVER_GOAL_S)
    return report


def crashes(jobs: int, *, processes: int = PROCESSES, every_s: float = 1.0) -> dict[str, Any]:
    """Kill a worker every so often until all jobs are done, and count what that cost."""
    options: dict[str, Any] = {"rps": 10_000, "destinations": {"127.0.0.1": {"max_concurrent": AT_ONCE}}}

    kills: list[float] = []
    with (
        redis_server(own=True) as server,
        api() as destination,
        Workers(processes, store=server.url, **options) as workers,
        EZThrottle(store=server.url, plaintext=True, allow_private=True, idle=True, **options) as client,
    ):
        destination.always = _slowly
        headers = {"Authorization": "Bearer one-key"}
        made = client.submit_many(
            [{"url": f"{destination.url}/{n}", "user_id": str(n % USERS), "headers": headers} for n in range(jobs)]
        )
        while client.waiting:
            time.sleep(every_s)
            kills.append(time.monotonic())
            workers.kill(random.choice(workers.numbers))
            workers.start()
        ended = [client.status(job["job_id"]) for job in made]
        calls = list(destination.calls)
    return {"jobs": jobs, "kills": len(kills), "lost": _lost(ended), **_repeated(calls, kills)}


async def _slowly(_: web.Request) -> web.Response:
    await asyncio.sleep(TAKES_S)
    return web.Response()


def _lost(ended: Sequence[JobStatus]) -> int:
    return sum(status.status != "completed" for status in ended)


def _repeated(calls: Sequence[Call], kills: Sequence[float]) -> dict[str, Any]:
    """Count the calls that were made again, and those for which no kill was the reason; the longest wait for one."""
    counts = Counter(call.path for call in calls)
    firsts: dict[str, float] = {}
    waits = [0.0]
    needless = 0
    for call in calls:
        if call.path in firsts:
            # It was under way at a kill, and that is when its wait began.
            first = firsts[call.path]
            at = next((kill for kill in kills if first - LATE_S <= kill < call.at), None)
            needless += at is None or at > first + TAKES_S + 2 * LATE_S
            waits.append(0.0 if at is None else call.at - at)
        firsts[call.path] = call.at
    return {"repeats": counts.total() - len(counts), "needless_repeats": needless, "takeover_s": round(max(waits), 2)}


def rate_under_kills(seconds: float, *, rps: float = 200, processes: int = PROCESSES) -> dict[str, Any]:
    """Kill and stop workers in turns while they share a rate, and return what its destination saw."""
    options: dict[str, Any] = {"destinations": {"127.0.0.1": {"rps": rps}}}
    harms = 0
    with (
        redis_server(own=True) as server,
        LimitedAPI(rps=rps, tolerance_s=0.01) as limited,
        awake(),
        Workers(processes, store=server.url, **options) as workers,
        EZThrottle(store=server.url, plaintext=True, allow_private=True, idle=True, **options) as client,
    ):
        job = {"url": limited.url, "headers": {"Authorization": "Bearer one-key"}}
        client.submit_many([job] * int(rps * seconds))
        while client.waiting:
            time.sleep(random.uniform(1.0, 2.0))
            target = random.choice(workers.numbers)
            harms += 1
            if harms % 2:
                workers.kill(target)
                workers.start()
            else:
                workers.pause(target)
                time.sleep(2.0)
                workers.resume(target)
    used = limited.used(ignore_last=int(rps / 2))  # a worker that is stopped with the last job is waited for
    return {"faults": harms, "rejected": limited.refused, "used": round(used, 4)}


def restarts(kills: int, options: Sequence[tuple[str, str]]) -> dict[str, Any]:
    """Kill Redis while jobs are accepted, and count those that were acknowledged and are not there."""
    accepted: list[str] = []
    with (
        closed_port() as closed,
        OwnServer(find_server(), options=options) as server,
        EZThrottle(store=server.url, plaintext=True, allow_private=True, idle=True) as client,
    ):
        ends = threading.Event()

        def submit() -> None:
            while not ends.is_set():
                try:
                    accepted.append(client.submit_job(url=closed)["job_id"])
                except StoreError:
                    time.sleep(0.01)

        threads = [threading.Thread(target=submit) for _ in range(4)]
        for thread in threads:
            thread.start()
        for _ in range(kills):
            time.sleep(random.uniform(0.1, 0.5))
            server.restart()
        ends.set()
        for thread in threads:
            thread.join()
        there = {status.job_id for status in client.list(limit=1_000_000)} if len(accepted) < 10_000 else set()
        lost = [job_id for job_id in accepted if job_id not in there and not _is_there(client, job_id)]
    return {"kills": kills, "accepted": len(accepted), "lost": len(lost)}


def followed(jobs: int, *, processes: int = 3, every_s: float = 1.0) -> dict[str, Any]:
    """Kill a worker every so often while jobs and what follows from them is done, on different nodes of a cluster."""
    options: dict[str, Any] = {"rps": 10_000, "destinations": {"127.0.0.1": {"max_concurrent": 3}}}

    kills: list[float] = []
    with ExitStack() as stack:
        store = stack.enter_context(redis_cluster()).url
        apis = [stack.enter_context(api()) for _ in range(DESTINATIONS)]
        for one in apis:
            one.always = _slowly
        workers = stack.enter_context(Workers(processes, store=store, **options))
        client = stack.enter_context(EZThrottle(store=store, plaintext=True, allow_private=True, idle=True, **options))
        made = client.submit_many(
            [
                {
                    "url": f"{apis[n % DESTINATIONS].url}/{n}",
                    "on_success": {"url": f"{apis[(n + 1) % DESTINATIONS].url}/then/{n}"},
                    "webhooks": [{"url": f"{apis[(n + 2) % DESTINATIONS].url}/webhook/{n}"}],
                }
                for n in range(jobs)
            ]
        )
        while client.waiting:
            time.sleep(every_s)
            kills.append(time.monotonic())
            workers.kill(random.choice(workers.numbers))
            workers.start()
        ended = [client.status(job["job_id"]) for job in made]
        calls = sorted((call for one in apis for call in one.calls), key=lambda call: call.at)
    missing = {f"/{what}/{n}" for what in ("then", "webhook") for n in range(jobs)} - {call.path for call in calls}
    found = _repeated(calls, kills)
    return {"jobs": jobs, "kills": len(kills), "lost": _lost(ended), "missing": len(missing), **found}


def _is_there(client: EZThrottle, job_id: str) -> bool:
    try:
        return bool(client.status(job_id))
    except LookupError:
        return False


if __name__ == "__main__":
    run(measure, FULL, QUICK)
