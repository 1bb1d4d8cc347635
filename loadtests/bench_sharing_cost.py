"""What sharing costs a request that nothing delays, beside a popular limiter that asks the same Redis for each.

Direct ASGI calls, no server: a Starlette app with one route, bare, behind ours without and with Redis, and behind
slowapi with its memory and with Redis, all in one process and with one Redis. The legs take turns, and the figure of a
leg is the median of its rounds less that of the bare app. Ours shows its headers and has its exchanges in the
background, in the same process; slowapi is its ASGI middleware without headers, which is its cheapest, and uses the
same redis-py: ``limits`` asks for an older one only in an extra, and works with this. The control is the least that one
can ask Redis for each request, one INCR, which must not pass for us. Nothing is pinned, so Redis has a core of its own
where there is one.

    python -m loadtests.bench_sharing_cost [--quick] [--rounds 9]
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from statistics import median
from typing import Any

from redis import Redis

from ezthrottle_provider import Provider
from ezthrottle_provider.testing import RedisServer, redis_server
from loadtests.harness.calls import App, slowapi_app, starlette_app, time_calls
from loadtests.harness.reports import ANYHOW, Report
from loadtests.harness.runner import run
from loadtests.harness.stores import sharing, tally
from starlette_ezthrottle import FairQueueMiddleware

__all__ = ["FULL", "QUICK", "Plan", "measure"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much to measure, and the most that ours with Redis may cost as a part of slowapi with Redis."""

    part: float
    rounds: int
    calls: int


FULL = Plan(part=1 / 15, rounds=9, calls=4_000)
QUICK = Plan(part=2 / 15, rounds=5, calls=400)


def measure(plan: Plan) -> Report:
    """Run all legs."""
    report = Report("µs per call (medians over the rounds)", "app", "median", "overhead", "÷ slowapi", calm=ANYHOW)
    with redis_server(own=True) as store, _apps(store) as apps:
        before = tally(store)
        taken = time_calls(apps, rounds=plan.rounds, calls=plan.calls, warm_up=plan.calls // 4)
        asked = tally(store).since(before)
    us = {name: median(rounds) for name, rounds in taken.items()}
    cost = {name: value - us["bare"] for name, value in us.items()}
    for name, value in us.items():
        part = cost[name] / cost["slowapi, Redis"]
        report.row(name, value, cost[name], f"{part:.4f}" if name != "bare" else "")
    report.at_most("ours with Redis ÷ slowapi with Redis", cost["ours, Redis"] / cost["slowapi, Redis"], plan.part)
    report.at_least("control: one INCR ÷ slowapi with Redis", cost["INCR, Redis"] / cost["slowapi, Redis"], plan.part)
    report.figure("overhead_us", {name: round(value, 2) for name, value in cost.items()})
    report.figure("bare_us", round(us["bare"], 2))
    report.figure("script_calls", asked.calls)  # nearly all of them of those that ask for each
    return report


@contextmanager
def _apps(store: RedisServer) -> Iterator[dict[str, Any]]:
    ours: dict[str, Any] = {"identify": "header:x-api-key", "max_concurrent": 32}
    with ExitStack() as stack:
        provider = Provider(**ours, **sharing(store))
        stack.callback(provider.close)
        yield {
            "bare": starlette_app(),
            "ours, no Redis": FairQueueMiddleware(starlette_app(), **ours),
            "ours, Redis": FairQueueMiddleware(starlette_app(), provider=provider),
            "INCR, Redis": _counting(stack.enter_context(Redis.from_url(store.url)), starlette_app()),
            "slowapi, memory": slowapi_app(),
            "slowapi, Redis": slowapi_app(storage=store.url),
        }


def _counting(client: Redis, app: App) -> App:
    async def count(scope: Any, receive: Any, send: Any) -> None:
        client.incr("count")
        await app(scope, receive, send)

    return count


if __name__ == "__main__":
    run(measure, FULL, QUICK)
