"""What ours costs a request of Flask or Django that nothing delays, beside the limiters that people have there.

Direct WSGI calls, no server: an app with one route, bare, behind ours, behind Flask-Limiter or django-ratelimit, and
behind one INCR, all in one process; first with what each keeps in memory, then with one Redis for all. The legs take
turns, many short ones, and the figure of a leg is the median of what it took longer than the bare app. Ours shows its
headers and has its exchanges in the background, in the same process; its callers are nobody's customers, so it keeps
accounts of their addresses and of their keys. The others do as much: Flask-Limiter with one limit and its headers,
django-ratelimit, which has none, with a limit by address and one by key; beside it what the one by key costs alone.
None is ever reached. The control is the least that one can ask Redis for each request, which must not pass for us.
Nothing is pinned, so Redis has a core of its own where there is one.

    python -m loadtests.bench_framework_cost [--quick] [--rounds 60]
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from statistics import median
from typing import Any, Final

from redis import Redis

from ezthrottle_provider.testing import redis_server
from loadtests.harness.reports import ANYHOW, Report
from loadtests.harness.runner import run
from loadtests.harness.stores import sharing
from loadtests.harness.wsgi_calls import Leg, counting, django_apps, flask_apps, time_wsgi_calls

__all__ = ["FULL", "PEERS", "QUICK", "Plan", "measure"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much to measure; ``slack`` multiplies the limits."""

    slack: float
    rounds: int
    calls: int


FULL = Plan(slack=1.0, rounds=60, calls=200)
QUICK = Plan(slack=2.0, rounds=15, calls=40)


@dataclass(frozen=True, slots=True)
class Peer:
    """A limiter, and the most that ours may cost as a part of what it costs: in memory, and with Redis."""

    apps: Callable[..., AbstractContextManager[dict[str, Leg]]]
    limits: Mapping[str, float]


OPTIONS: Final[Mapping[str, Any]] = {"identify": "header:x-api-key", "max_concurrent": 32}
PEERS: Final[Mapping[str, Peer]] = {
    "Flask-Limiter": Peer(flask_apps, {"memory": 1 / 5, "Redis": 1 / 15}),
    # In memory it is no more than a hash and two look-ups.
    "django-ratelimit": Peer(django_apps, {"memory": 1 / 5, "Redis": 1 / 15}),
}


def measure(plan: Plan) -> Report:
    """Run all legs."""
    report = Report("µs per call (medians over the rounds)", "app", "median", "overhead", "÷ the other's", calm=ANYHOW)
    with redis_server(own=True) as store, Redis.from_url(store.url) as client:
        for name, peer in PEERS.items():
            for where, limit in peer.limits.items():
                shared = where == "Redis"
                options = {**OPTIONS, **(sharing(store) if shared else {})}
                with peer.apps(options, storage=store.url if shared else None) as legs:
                    app, path = legs["bare"]
                    legs["one INCR"] = counting(client, app), path
                    _measure(plan, report, legs, name, where, limit * plan.slack)
    return report


def _measure(plan: Plan, report: Report, legs: Mapping[str, Leg], peer: str, where: str, limit: float) -> None:
    taken = time_wsgi_calls(legs, rounds=plan.rounds, calls=plan.calls, warm_up=2 * plan.calls)
    us = {name: median(rounds) for name, rounds in taken.items()}
    cost = {
        name: median(one - bare for one, bare in zip(rounds, taken["bare"], strict=True))
        for name, rounds in taken.items()
    }
    case = f"{peer}, {where}"
    for name, value in us.items():
        report.row(f"{case}: {name}", value, cost[name], f"{cost[name] / cost[peer]:.4f}" if name != "bare" else "")
    report.at_most(f"ours ÷ {case}", cost["ours"] / cost[peer], limit)
    report.at_least(f"control: one INCR ÷ {case}", cost["one INCR"] / cost[peer], limit)
    report.figure(f"{case}: overhead_us", {name: round(value, 2) for name, value in cost.items()})


if __name__ == "__main__":
    run(measure, FULL, QUICK)
