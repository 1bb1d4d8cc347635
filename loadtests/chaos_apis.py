"""Unreliable APIs: no job is lost, none is served twice, and no API is called during a pause that it asked for.

Twelve APIs reject calls in the formats of OpenAI, Anthropic, Google, AWS, Stripe, GitHub, Shopify and others. They are
slow, drop connections before and after they have served a call, and restart. Fifty threads submit jobs and wait for
them. Five processes with ten engines each make the calls from a store in Redis, and one is killed every 15 seconds.

A job is lost if it ends unserved and without ``outcome_unknown``. The control repeats every call that got no response.

    python -m loadtests.chaos_apis [--seconds 120] [--seed 1]
"""

import threading
import time
from collections import Counter
from dataclasses import dataclass

from ezthrottle_provider.outbound.client import EZThrottle
from loadtests.harness.real_apis import APIS, Apis
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.outbound.workers import Workers
from testsupport.redis_servers import redis_server

__all__ = ["FULL", "Plan", "measure"]

_WORKERS = 50
_PROCESSES = 5
_KILL_EVERY_S = 15.0
_WAIT_S = 90.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """For how long jobs are submitted, and the seed of the APIs."""

    seconds: float
    seed: int


FULL = Plan(seconds=50.0, seed=1)


def measure(plan: Plan) -> Report:
    """Run the workers, and then the control."""
    report = Report("Twelve APIs, fifty workers")
    found = _run(plan.seconds, plan.seed, control=False)
    control = _run(min(15.0, plan.seconds), plan.seed, control=True)
    report.limits("jobs", found, lost=0, called_during_pause=0)
    report.at_most("jobs: served_twice", found["served_twice"], 0, control=control["served_twice"])
    return report


def _run(seconds: float, seed: int, *, control: bool) -> dict[str, int]:
    with redis_server() as server, Apis(seed) as apis, _workers(server.url, apis, control=control) as workers:
        ends: dict[str, str] = {}
        stopping = threading.Event()
        with EZThrottle(store=server.url, plaintext=True, idle=True) as client:
            threads = [
                threading.Thread(target=_work, args=(client, apis, number, stopping, ends))
                for number in range(_WORKERS)
            ]
            for thread in threads:
                thread.start()
            over = time.monotonic() + seconds
            while not stopping.wait(max(0.0, min(_KILL_EVERY_S, over - time.monotonic()))):
                if time.monotonic() >= over:
                    stopping.set()
                    break
                workers.kill(workers.numbers[0])
                workers.start()
            for thread in threads:
                thread.join()
    served = Counter({f"{name}{path}": n for name, one in apis.all.items() for path, n in one.served.items()})
    failed = {job: reason for job, reason in ends.items() if reason and reason != "outcome_unknown"}
    missing = [job for job, reason in ends.items() if not reason and not served[job]]
    for name, one in apis.all.items():
        if one.disturbed:
            print(f"{name} was called during a pause, {one.disturbances} s after its rejection")
    if (failed or missing) and not control:
        print("lost:", Counter(failed.values()), len(missing), list(failed.items())[:5])
    return {
        "submitted": len(ends),
        "unknown": sum(reason == "outcome_unknown" for reason in ends.values()),
        "lost": len(failed) + len(missing),
        "served_twice": sum(n > 1 for n in served.values()),
        "rejections": sum(one.refusals for one in apis.all.values()),
        "called_during_pause": sum(one.disturbed for one in apis.all.values()),
    }


def _workers(store: str, apis: Apis, *, control: bool) -> Workers:
    rows = {name: {"hosts": [url], "like": name} for name, url in apis.urls.items()}
    destinations = {"127.0.0.1": {"timeout": 5, "idempotent": control}}
    return Workers(
        _PROCESSES, engines=_WORKERS // _PROCESSES, store=store, rps=30, destinations=destinations, apis=rows
    )


def _work(client: EZThrottle, apis: Apis, worker: int, stopping: threading.Event, ends: dict[str, str]) -> None:
    """Submit one job after the other, and note how it ended: empty for success."""
    names = list(APIS)
    number = 0
    while not stopping.is_set():
        name = names[(worker + number) % len(names)]
        path = f"/{worker}-{number}"
        key = {"Idempotency-Key": f"{name}{path}"} if APIS[name].keyed else {}
        headers = {"Authorization": f"Bearer {name}", **key}
        job = client.submit_job(url=apis.urls[name] + path, method="POST", headers=headers)
        number += 1
        try:
            ends[name + path] = client.wait(job["job_id"], timeout=_WAIT_S).reason
        except TimeoutError:
            ends[name + path] = "no end"


if __name__ == "__main__":
    run(measure, FULL)
