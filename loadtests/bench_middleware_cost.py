"""What the middleware costs a request that nothing delays, beside two popular limiters that have no queue.

Direct ASGI calls, no server: a Starlette app with one route, bare and behind each limiter, in one process. The legs
take turns, and the figure of a leg is the median of its rounds less that of the bare app. Ours has nothing set, so it
sends its default headers; in a second leg the handler also calls ``set_customer``. asgi-ratelimit has its memory
backend and sends no headers; slowapi is its ASGI middleware without headers, which is its cheapest.

    python -m loadtests.bench_middleware_cost [--quick] [--rounds 9]
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median
from typing import Any

from ratelimit import RateLimitMiddleware, Rule
from ratelimit.backends.simple import MemoryBackend
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from ezthrottle_provider import set_customer
from loadtests.harness.calls import UNREACHED, slowapi_app, starlette_app, time_calls
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from starlette_ezthrottle import FairQueueMiddleware

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_MOST_OF_PEERS = {"asgi-ratelimit": 0.8, "slowapi": 0.12}
_OURS = ("nothing set", "set_customer")


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much to measure, in five rounds or more; ``slack`` multiplies the limits."""

    calls: int
    rounds: int = 9
    slack: float = 1.0


FULL = Plan(calls=4_000)
QUICK = Plan(calls=1_000, slack=2.0)


def measure(plan: Plan) -> Report:
    """Run all legs."""
    report = Report("µs per call", "app", "median", "overhead")
    taken = time_calls(_apps(), rounds=plan.rounds, calls=plan.calls, warm_up=plan.calls // 10)
    us = {name: median(rounds) for name, rounds in taken.items()}
    cost = {name: us[name] - us["bare"] for name in us}
    for name in us:
        report.row(name, us[name], cost[name])
    for name in _OURS:
        for peer, limit in _MOST_OF_PEERS.items():
            report.at_most(f"{name}: added time ÷ that of {peer}", cost[name] / cost[peer], limit * plan.slack)
    return report


def _apps() -> dict[str, Any]:
    return {
        "bare": starlette_app(),
        "nothing set": FairQueueMiddleware(starlette_app()),
        "set_customer": FairQueueMiddleware(Starlette(routes=[Route("/x", _naming_endpoint)])),
        "a fixed limit": FairQueueMiddleware(starlette_app(), max_concurrent=32),
        "asgi-ratelimit": RateLimitMiddleware(
            starlette_app(),
            authenticate=_authenticate,
            backend=MemoryBackend(),
            config={r"^/x": [Rule(second=UNREACHED, group="default")]},
        ),
        "slowapi": slowapi_app(),
        "slowapi, with headers": slowapi_app(headers=True),
    }


async def _authenticate(scope: Any) -> tuple[str, str]:
    return "acme", "default"


async def _naming_endpoint(request: Request) -> PlainTextResponse:
    set_customer(request, "acme")
    return PlainTextResponse("ok")


if __name__ == "__main__":
    run(measure, FULL, QUICK)
