"""What the middleware costs a request that nothing delays, beside two popular limiters that have no queue.

Direct ASGI calls, no server: a Starlette app with one route, bare and behind each limiter, in one process. The trials
are short and take turns; a ratio is the median over the rounds, of what each limiter adds to the bare app. Ours has
nothing set, so it sends its default headers; in a second trial the handler also calls ``set_customer``. asgi-ratelimit
has its memory backend and sends no headers; slowapi is its ASGI middleware without headers, which is its cheapest.

These ratios differ by a fifth from one machine to another. So version 0.3.0 is measured too, in alternate runs, and the
bound is its median and 15 % for the spread between runs.

    python -m loadtests.bench_middleware_cost [--quick] [--rounds 60]
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median
from typing import Any

from ezthrottle_provider import ASGIFairQueue
from loadtests.harness.calls import asgi_ratelimit_app, naming_app, slowapi_app, starlette_app, time_calls
from loadtests.harness.other_versions import call_with_packages
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.releases import source_of

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_GOALS = {
    "nothing set": {"asgi-ratelimit": 0.8, "slowapi": 0.12},
    "set_customer": {"asgi-ratelimit": 0.9, "slowapi": 0.12},
}
_RELEASE = "bd17b68"  # version 0.3.0
_SPREAD = 1.15

_Run = dict[str, list[float]]  # for each app, the µs that it added in each round


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much to measure, in five rounds or more; ``slack`` multiplies the bounds."""

    calls: int
    rounds: int = 60
    runs: int = 3
    slack: float = 1.0


FULL = Plan(calls=500)
QUICK = Plan(calls=100, runs=1, slack=2.0)


def measure(plan: Plan) -> Report:
    """Run all trials."""
    ours = []
    released = []
    for _ in range(plan.runs):
        ours.append(_added_us(plan))
        released.append(call_with_packages(source_of(_RELEASE), _added_us, plan))

    report = Report("µs added to a call", "app", "now", "beside version 0.3.0")
    for name in ours[0]:
        report.row(name, _median_us(ours, name), _median_us(released, name))
    for name, goals in _GOALS.items():
        for peer, goal in goals.items():
            bound = round(_ratio(released, name, peer) * _SPREAD * plan.slack, 2)
            report.at_most(f"{name}: added time ÷ that of {peer}", _ratio(ours, name, peer), bound, goal=goal)
    return report


def _added_us(plan: Plan) -> _Run:
    taken = time_calls(_apps(), rounds=plan.rounds, calls=plan.calls, warm_up=plan.calls)
    bare_us = taken.pop("bare")
    return {name: [own - bare for own, bare in zip(us, bare_us, strict=True)] for name, us in taken.items()}


def _median_us(runs: list[_Run], name: str) -> float:
    return median(us for one in runs for us in one[name])


def _ratio(runs: list[_Run], name: str, peer: str) -> float:
    return median(ours / theirs for one in runs for ours, theirs in zip(one[name], one[peer], strict=True))


def _apps() -> dict[str, Any]:
    return {
        "bare": starlette_app(),
        "nothing set": ASGIFairQueue(starlette_app()),
        "set_customer": ASGIFairQueue(naming_app()),
        "a fixed limit": ASGIFairQueue(starlette_app(), max_concurrent=32),
        "asgi-ratelimit": asgi_ratelimit_app(),
        "slowapi": slowapi_app(),
        "slowapi, with headers": slowapi_app(headers=True),
    }


if __name__ == "__main__":
    run(measure, FULL, QUICK)
