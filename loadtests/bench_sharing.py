"""Sharing through Redis: fair shares hold over all processes, and a request that need not wait does not wait for Redis.

Shares: four processes have 8 slots each, and two equal customers saturate them. One is connected to processes 1 to 3,
the other to 3 and 4. Both must be served equally often, and no request may be rejected or wait longer than
``max_wait``, although process 3 must then serve almost only the second. The control runs without Redis.

Latency: a proxy delays each reply of Redis by 40 ms, and requests of 5 ms arrive 300 times a second. Their p99 is
compared with that of a server without Redis, in alternating trials of which the best count. The control is a limiter
that calls Redis for each request.

    python -m loadtests.bench_sharing [--quick] [--servers gthread-flask]
"""

from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass, field
from statistics import median
from typing import Any, Final

from loadtests.harness.deployments import Deployment
from loadtests.harness.fleets import Fleet
from loadtests.harness.reports import ANY_NOISE, LOW_NOISE, NoiseLimit, Report
from loadtests.harness.runner import pinned, run
from loadtests.harness.servers import Placement, Serve
from loadtests.harness.sources import Steady, Timed, work
from loadtests.harness.stores import sharing, statuses
from loadtests.harness.trials import Trial, best, by_lowest_p99, run_trial
from testsupport.load_generator import Generator
from testsupport.redis_servers import Proxy, RedisServer, redis_server

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_SLOTS: Final = 8
_CONNECTIONS: Final = 2 * _SLOTS  # of a customer to each of its processes, so that its queues are never empty
_PROCESSES: Final = {"free-a": (0, 1, 2), "free-b": (2, 3)}
# The service time, and a factor for max_wait. A request that has waited for half of max_wait is served out of turn, and
# the slower the requests are, the more these few distort the shares.
_SERVERS: Final = {"uvicorn": (0.01, 1.0), "gthread-flask": (0.04, 2.0)}
_SHARE_ERROR: Final = 0.02
_WARM_UP_S: Final = 2.0
_CONTROL_S: Final = 1.0
_REDIS_DELAY_S: Final = 0.04
_ADDED_P99_MS: Final = 1.0
_BEST_OF: Final = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The servers and ``seconds`` for the shares, and the ``rounds`` of ``trial_s`` for the latency."""

    servers: tuple[str, ...] = field(metadata={"choices": list(_SERVERS)})
    seconds: float
    max_wait: float
    rounds: int
    trial_s: float
    slack: float = 1.0  # multiplies the limits
    max_noise: NoiseLimit = LOW_NOISE


FULL = Plan(servers=("uvicorn",), seconds=20.0, max_wait=10.0, rounds=9, trial_s=2.0)
QUICK = Plan(servers=tuple(_SERVERS), seconds=1.5, max_wait=3.0, rounds=3, trial_s=0.5, slack=2.0, max_noise=ANY_NOISE)


def measure(plan: Plan, placement: Placement) -> Report:
    """Measure the shares on each server, and then the latency."""
    report = Report(
        "Requests served a second", "Server", "Trial", "First customer", "Second customer", max_noise=plan.max_noise
    )
    with redis_server(own=True) as redis:
        for server in plan.servers:
            max_wait = plan.max_wait * _SERVERS[server][1]
            served, floods = _saturate(server, {"max_wait": max_wait, **sharing(redis)}, plan.seconds, placement)
            control, _ = _saturate(server, {"max_wait": max_wait}, _CONTROL_S, placement)
            report.row(server, "with Redis", *map(round, served))
            report.row(server, "without Redis", *map(round, control))
            error, control_error = (abs(first / second - 1.0) for first, second in (served, control))
            report.at_most(f"{server}: error of the shares", error, _SHARE_ERROR * plan.slack, control=control_error)
            report.at_most(f"{server}: longest wait, s", max(flood.longest_s for flood in floods), max_wait)
            report.at_most(f"{server}: rejected or failed", sum(one.refused + one.lost_count for one in floods), 0)
        _measure_latency(plan, redis, placement, report)
    return report


def _saturate(
    server: str, options: dict[str, Any], seconds: float, placement: Placement
) -> tuple[list[float], list[Timed]]:
    """Return the requests a second that each customer was served, and the floods."""
    serve: Serve | Deployment = Serve(limiter="fair", slots=_SLOTS, options=options)
    if server != "uvicorn":
        serve = Deployment(server=server, limiter="fair", slots=_SLOTS, threads=4 * _CONNECTIONS, options=options)
    with Fleet(serve, placement, processes=4) as fleet, Generator(fleet.port) as generator:
        floods: list[tuple[str, Timed]] = []
        for key, processes in _PROCESSES.items():
            requests = work(key, seed=0, mean_s=_SERVERS[server][0], sigma=0.0)
            floods += [
                (key, Timed(generator, requests, connections=_CONNECTIONS, port=fleet.ports[n])) for n in processes
            ]
        generator.run(_WARM_UP_S)
        served = Counter[str]()
        for key, flood in floods:
            served[key] -= flood.served
        generator.run(seconds)
        for key, flood in floods:
            served[key] += flood.served
        end = generator.clock()  # the load goes on until all that waits now has a response
        generator.run(2.0 * options["max_wait"], until=lambda: all(flood.oldest() > end for _, flood in floods))
        for _, flood in floods:
            flood.stop()
    return [served[key] / seconds for key in _PROCESSES], [flood for _, flood in floods]


def _measure_latency(plan: Plan, redis: RedisServer, placement: Placement, report: Report) -> None:
    with ExitStack() as stack:
        host, port = stack.enter_context(Proxy(*redis.address, latency_s=_REDIS_DELAY_S)).address
        options = sharing(redis, url=f"redis://{host}:{port}/0")
        serves = {
            "without Redis": Serve(limiter="fair", slots=32),
            "with Redis": Serve(limiter="fair", slots=32, options=options),
            "control": Serve(limiter="redis", slots=32, options=options),
        }
        ports = {name: stack.enter_context(Fleet(serve, placement)).port for name, serve in serves.items()}
        requests = work("free-quiet", seed=0, mean_s=0.005, sigma=0.0)
        trials: dict[str, list[Trial]] = {name: [] for name in serves}
        pair = ["without Redis", "with Redis"]
        for name in ["control", *pair * plan.rounds]:
            with Generator(ports[name]) as generator:
                quiet = Steady(generator, requests, per_second=300.0)
                trials[name].append(run_trial(generator, placement, seconds=plan.trial_s, warm_up_s=0.3, quiet=quiet))
        connected = sum(not status.alone for status in statuses(redis, options["namespace"]))
    fastest = {name: best(side, by_lowest_p99, of=_BEST_OF) for name, side in trials.items()}
    report.table("Latency while Redis is 40 ms away", "Trial", "p50 ms", "p99 ms")
    for name, side in fastest.items():
        report.row(name, median(trial.p50_s for trial in side) * 1e3, median(trial.p99_s for trial in side) * 1e3)
    report.disturbed(trial for name in pair for trial in fastest[name])
    added_ms, control_ms = (
        median(trial.p99_s - base.p99_s for trial, base in zip(fastest[name], fastest["without Redis"], strict=False))
        * 1e3
        for name in ("with Redis", "control")
    )
    report.at_most("slow Redis: added p99, ms", added_ms, _ADDED_P99_MS * plan.slack, control=control_ms)
    report.at_most(
        "slow Redis: rejected or failed", sum(trial.refused + trial.failed for trial in trials["with Redis"]), 0
    )
    report.exactly("slow Redis: processes that still share", connected, 1)


if __name__ == "__main__":
    run(pinned(measure), FULL, QUICK)
