"""Workers: fifty of them, in five processes, share one API key, its pace and its limit, through one Redis.

The destination counts by GCRA with a tolerance of 10 ms for the network. No call may be refused, no window may hold
more than the rate allows, 99 % of it must be used, a send may cost 1.1 round trips to Redis, and no worker may make
over two calls more than another one. A limit of five calls at once must never be exceeded, and be used to 95 %, by
calls of 50 ms and by those of 100 ms. The control is workers that know nothing of each other, each with its part of the
jobs and all of the pace: they have to be refused.

    python -m loadtests.bench_workers [--quick]
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Final

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.testing import redis_server
from loadtests.bench_paces import most_above
from loadtests.harness.cores import awake
from loadtests.harness.limited_api import LimitedAPI
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from loadtests.harness.workers import Workers

__all__ = ["FULL", "QUICK", "Plan", "measure", "measure_cap", "measure_pace"]

PROCESSES: Final = 5
ENGINES: Final = 10
TOLERANCE_S: Final = 0.010
CAP: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which part of its time each leg runs."""

    part: float


FULL = Plan(part=1.0)
QUICK = Plan(part=0.1)


def measure(plan: Plan) -> Report:
    """Run both paces, both limits of calls at once, and the control."""
    report = Report("Fifty workers, one key")
    for rps, seconds in ((200, 20), (5, 80)):
        found = measure_pace(rps, seconds * plan.part)
        report.limits(f"{rps}/s", found, refused=0, above=0, round_trips=1.1, apart=2)
        report.at_least(f"{rps}/s: used", found["used"], 0.99)
    for takes_s in (0.05, 0.1):
        leg, found = f"{CAP} at once, {takes_s * 1000:.0f} ms", measure_cap(20 * plan.part, takes_s)
        report.limits(leg, found, most=CAP)
        report.at_least(f"{leg}: used", found["used"], 0.95)
    report.above("control_refused", measure_pace(200, 5 * plan.part, shared=False)["refused"], 0)
    return report


def measure_pace(
    rps: float, seconds: float, *, tolerance_s: float = TOLERANCE_S, shared: bool = True, processes: int = PROCESSES
) -> dict[str, Any]:
    """Return what a destination with a limit saw of workers that know it, and what that cost."""
    jobs = max(2, int(rps * seconds))
    options: dict[str, Any] = {"destinations": {"127.0.0.1": {"rps": rps}}}
    spaces = ["shared"] if shared else [f"apart-{number}" for number in range(processes)]
    with redis_server(own=True) as server, awake(), LimitedAPI(rps=rps, tolerance_s=tolerance_s) as api:
        size = processes if shared else 1
        fleets = [Workers(size, engines=ENGINES, store=server.url, namespace=space, **options) for space in spaces]
        with ExitStack() as stack:
            for fleet in fleets:
                stack.enter_context(fleet)
            for space in spaces:
                _submit(server.url, space, api.url, jobs // len(spaces), options, wait=space == spaces[-1])
    at = api.arrivals
    calls = list(api.callers.values()) + [0] * (processes * ENGINES - len(api.callers))
    return {
        "refused": api.refused,
        "above": most_above(at, rps, tolerance_s),
        "used": round((len(at) - 1) / (at[-1] - at[0]) / rps, 4),
        "round_trips": round(sum(fleet.exchanges for fleet in fleets) / len(at), 3),
        "apart": max(calls) - min(calls),
    }


def measure_cap(seconds: float, takes_s: float, *, processes: int = PROCESSES) -> dict[str, Any]:
    """Return how many calls were under way at once, and how much of the limit was used."""
    jobs = int(CAP / takes_s * seconds)
    options: dict[str, Any] = {"rps": 10_000, "destinations": {"127.0.0.1": {"max_concurrent": CAP}}}
    with (
        redis_server(own=True) as server,
        awake(),
        LimitedAPI(takes_s=takes_s) as api,
        Workers(processes, engines=ENGINES, store=server.url, **options),
    ):
        _submit(server.url, "default", api.url, jobs, options, wait=True)
    return {"most": api.most, "used": round(api.busy / CAP, 4)}


def _submit(store: str, namespace: str, url: str, jobs: int, options: dict[str, Any], *, wait: bool) -> None:
    """Have jobs done that all present one key, and wait for their end."""
    job = {"url": url, "headers": {"Authorization": "Bearer one-key"}}
    with EZThrottle(
        store=store, namespace=namespace, plaintext=True, allow_private=True, idle=True, **options
    ) as client:
        client.submit_many([{**job, "user_id": str(number % 7)} for number in range(jobs)])
        while wait and client.waiting:
            time.sleep(0.1)


if __name__ == "__main__":
    run(measure, FULL, QUICK)
