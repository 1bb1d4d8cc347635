"""Throughput: of fair queues under a flood, and of one FastAPI worker with a quota.

First, the requests that fair queues complete are divided by those of an ``asyncio.Semaphore``. There are 8 slots, and
a request takes 10 ms on average, so the slots are the bottleneck. The trials are short and alternate. Of each third of
the rounds the best trials are compared, because other programs disturb some trials and not all; the figure is the
median of the three ratios. A slot is also held while the queue passes it on and adds its headers, 0.1 to 0.3 ms. The
control is a semaphore with 7 slots.

Then one worker with Redis is compared with slowapi. Its handler is an ``async def`` that only names its customer.
``wrk`` sends on 32 connections, for 300 customers. A proxy puts Redis 1 ms away, as a managed one is. In a flood, one
customer's quota is used up, and the comparison is with the app without a limiter. A figure is the median of five
trials, which alternate. The server, Redis, the proxy and ``wrk`` share the machine's cores.

    python -m loadtests.bench_throughput [--quick]
"""

import shutil
import sys
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Final, NamedTuple

from loadtests.harness.fleets import Fleet
from loadtests.harness.limiters.cost import Client
from loadtests.harness.limiters.rates import Rate, measure_rate
from loadtests.harness.limiters.setups import FRAMEWORKS, Setup, serving
from loadtests.harness.reports import ANY_NOISE, LOW_NOISE, SKIPPED, NoiseLimit, Report
from loadtests.harness.runner import pinned, run
from loadtests.harness.servers import Placement, Serve
from loadtests.harness.sources import Flood, work
from loadtests.harness.trials import Trial, best, per_s, run_trial, settle
from testsupport.load_generator import Generator

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_CONNECTIONS: Final = 128
_SERVERS: Final = {
    "fair queues": Serve(limiter="fair", slots=8),
    "semaphore": Serve(limiter="fifo", slots=8),
    "control": Serve(limiter="fifo", slots=7),
}


class _Setting(NamedTuple):
    name: str
    goals: tuple[float, float]  # with a quota, and with a whole plan
    latency_s: float = 0.0
    is_flood: bool = False


_SETTINGS: Final = (
    _Setting("Redis on loopback", (1.2, 0.9)),
    _Setting("Redis 1 ms away", (5.0, 4.0), latency_s=0.001),
    _Setting("a flood of rejections", (1.0, 1.0), is_flood=True),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The number of rounds, of how many in a row the best trials are compared, and the lowest ratio."""

    rounds: int
    best_of: int
    bound: float
    worker_trials: int = 5
    max_noise: NoiseLimit = LOW_NOISE


FULL = Plan(rounds=18, best_of=6, bound=0.95)
QUICK = Plan(rounds=4, best_of=4, bound=0.92, worker_trials=1, max_noise=ANY_NOISE)


def measure(plan: Plan) -> Report:
    """Make both comparisons."""
    if shutil.which("wrk") is None:
        print("skipped: wrk is not installed")
        sys.exit(SKIPPED)
    report = pinned(_compare_with_semaphore)(plan)
    report.table("One FastAPI worker", "Setting", "Other", "Its requests/s", "With a quota", "With a whole plan")
    for setting in _SETTINGS:
        _compare_worker(report, setting, plan.worker_trials)
    return report


def _compare_worker(report: Report, setting: _Setting, trials: int) -> None:
    fastapi = FRAMEWORKS[0]
    other = Setup(fastapi, "none") if setting.is_flood else Setup(fastapi, "peer", "Redis")
    setups = (other, Setup(fastapi, "ours", "Redis"), Setup(fastapi, "plan", "Redis"))
    quota = "10/hour" if setting.is_flood else "1000000/hour"
    send = partial(measure_rate, customers=1 if setting.is_flood else 300)

    rates: dict[Setup, list[Rate]] = {setup: [] for setup in setups}
    with ExitStack() as stack:
        serve = partial(serving, quota=quota, redis_latency_s=setting.latency_s)
        servers = {setup: stack.enter_context(serve(setup)) for setup in setups}
        for server in servers.values():
            with closing(Client(server)) as client:
                client.get("first")
            send(server, seconds=2)
        for _ in range(trials):
            for setup, server in servers.items():
                rates[setup].append(send(server, seconds=4))

    theirs, *ours = (median(rate.per_s for rate in rates[setup]) for setup in setups)
    report.row(setting.name, str(other), round(theirs), *map(round, ours))
    for setup, per_second, goal in zip(setups[1:], ours, setting.goals, strict=True):
        name = f"{setting.name}: {setup} ÷ {other}"
        report.goal_at_least(name, per_second / theirs, goal)
        wrong = max(abs(rate.rejected_part - setting.is_flood) for rate in rates[setup])
        report.at_most(f"{name}, part of the responses with the wrong status", wrong, 0.001)


def _compare_with_semaphore(plan: Plan, placement: Placement) -> Report:
    report = Report("The best trials", "Limiter", "Requests/s", "Server CPU, cores", max_noise=plan.max_noise)
    requests = work("free-flood", seed=0)  # the same in all trials, so that any two can be compared
    trials: dict[str, list[Trial]] = {name: [] for name in _SERVERS}
    with ExitStack() as stack:
        ports = {name: stack.enter_context(Fleet(serve, placement)).port for name, serve in _SERVERS.items()}
        for number in range(plan.rounds):
            for name in trials if number % 2 else reversed(trials):  # so that a drift favours no side
                with Generator(ports[name]) as generator:
                    floods = [Flood(generator, requests, connections=_CONNECTIONS)]
                    trials[name].append(run_trial(generator, placement, seconds=0.5, warm_up_s=0.2, floods=floods))
                settle()
    fastest = {name: best(side, per_s, of=plan.best_of) for name, side in trials.items()}
    for name, side in fastest.items():
        report.row(name, round(median(map(per_s, side))), median(trial.server_cpu for trial in side))
        report.disturbed(side)

    def ratio(name: str) -> float:
        return median(
            per_s(trial) / per_s(base) for trial, base in zip(fastest[name], fastest["semaphore"], strict=True)
        )

    report.at_least("throughput ÷ semaphore", ratio("fair queues"), plan.bound, goal=0.98, control=ratio("control"))
    report.at_most("lost connections", sum(trial.failed for trial in trials["fair queues"]), 0)
    return report


if __name__ == "__main__":
    run(measure, FULL, QUICK)
