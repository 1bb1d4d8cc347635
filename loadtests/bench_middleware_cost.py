"""What the middleware costs a request that nothing delays, beside two popular limiters that have no queue.

Direct ASGI calls, no server: a Starlette app with one route, bare and behind each limiter, in one process. The legs
take turns, and the figure of a leg is the median of its rounds less that of the bare app. Ours shows its headers, with
the default families; asgi-ratelimit has its memory backend; slowapi is its ASGI middleware without headers, which is
its cheapest. Other legs are printed only: trusted keys, and the smallest ASGI app there is, bare and behind ours.

    python -m loadtests.bench_middleware_cost [--quick] [--rounds 9]
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median
from typing import Any

from ratelimit import RateLimitMiddleware, Rule
from ratelimit.backends.simple import MemoryBackend

from loadtests.harness.calls import UNREACHED, slowapi_app, starlette_app, time_calls
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from starlette_ezthrottle import FairQueueMiddleware

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_MOST_OF_ASGI_RATELIMIT = 1.25
_MOST_OF_SLOWAPI = 0.2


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
    cost = {name: us[name] - us["bare minimum" if "minimum" in name else "bare"] for name in us}
    for name in us:
        report.row(name, us[name], cost[name])
    report.at_most("beside_asgi_ratelimit", cost["ours"] / cost["asgi-ratelimit"], _MOST_OF_ASGI_RATELIMIT * plan.slack)
    report.at_most("beside_slowapi", cost["ours"] / cost["slowapi"], _MOST_OF_SLOWAPI * plan.slack)
    report.figures(overhead_us={name: round(value, 2) for name, value in cost.items()}, bare_us=round(us["bare"], 2))
    return report


def _apps() -> dict[str, Any]:
    ours = {"identify": "header:x-api-key", "max_concurrent": 32}
    return {
        "bare": starlette_app(),
        "ours": FairQueueMiddleware(starlette_app(), **ours),
        "ours, trusted keys": FairQueueMiddleware(starlette_app(), trust_keys=True, **ours),
        "ours, one family of headers": FairQueueMiddleware(starlette_app(), headers=["ezthrottle"], **ours),
        "asgi-ratelimit": RateLimitMiddleware(
            starlette_app(),
            authenticate=_authenticate,
            backend=MemoryBackend(),
            config={r"^/x": [Rule(second=UNREACHED, group="default")]},
        ),
        "slowapi": slowapi_app(),
        "slowapi, with headers": slowapi_app(headers=True),
        "bare minimum": _minimum,
        "ours around the minimum": FairQueueMiddleware(_minimum, **ours),
    }


async def _authenticate(scope: Any) -> tuple[str, str]:
    return "acme", "default"


async def _minimum(scope: Any, receive: Any, send: Any) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"ok"})


if __name__ == "__main__":
    run(measure, FULL, QUICK)
