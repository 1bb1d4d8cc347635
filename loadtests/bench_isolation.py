"""Isolation: a quiet customer's tail latency beside a noisy neighbour, divided by its latency alone.

``max_concurrent`` is set, and service times are lognormal. The quiet customer sends on a fixed schedule, and its
latency counts from the scheduled start. The neighbour is a flood of 16 connections for each slot, which obeys
``Retry-After``, or 400 slow clients that read or send one byte a second. The trials alternate, and a figure is the
median over the rounds. The control is one FIFO queue for all customers.

For its first half second a flood may take all threads of a WSGI server, because it looks like a page that loads many
things. That period is measured separately: the longest wait of a quiet request in the first second of a new flood.

    python -m loadtests.bench_isolation [--quick] [--cases waitress-flask gevent-flask]
"""

from dataclasses import dataclass, field
from statistics import median
from typing import Final, Literal

from loadtests.harness.deployments import COMMANDS, Deployment
from loadtests.harness.fleets import Fleet
from loadtests.harness.reports import ANY_NOISE, LOW_NOISE, NoiseLimit, Report
from loadtests.harness.runner import pinned, run
from loadtests.harness.servers import Placement, Serve
from loadtests.harness.sources import Flood, Readers, Senders, Steady, work
from loadtests.harness.trials import Trial, percentile, run_trial, settle
from testsupport.load_generator import Generator

__all__ = ["CASES", "FULL", "QUICK", "Plan", "measure"]

Limiter = Literal["fair", "fifo"]

_CONNECTIONS_PER_SLOT: Final = 16
_WARM_UP_S: Final = 1.0
_CONTROL_S: Final = 2.0  # the control misses the limit by far
_SLOW_CLIENTS: Final = 200  # readers, and as many senders
_SLOW_LEAD_S: Final = 5.0  # how long before the quiet customer they start
_ONSET: Final = "flood onset"
_ONSET_SERVICE_S: Final = 0.1
_ONSET_LIMIT_S: Final = 0.75  # the half second, the end of a running request, and the rejection of the flood's backlog


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """A server and its load. ``server`` is a key of ``COMMANDS``, or None for a bare ASGI app on uvicorn."""

    limit: float
    server: str | None = None
    slots: int = 32
    service_s: float = 0.01  # the mean
    quiet_per_s: float = 160.0
    quantile: float = 0.99
    rounds: int = 3
    seconds: float = 6.0  # of a trial
    has_slow_clients: bool = False

    def start(self, limiter: Limiter, placement: Placement) -> Fleet:
        """Start the server with this limiter."""
        if self.server is None:
            return Fleet(Serve(limiter=limiter, slots=self.slots), placement)
        return Fleet(Deployment(server=self.server, limiter=limiter, slots=self.slots), placement)


CASES: Final = {
    "uvicorn": Case(limit=1.25),
    "slow clients": Case(limit=1.25, quantile=0.95, rounds=1, has_slow_clients=True),
    **{
        server: Case(
            limit=2.0 if server.startswith(("gthread", "gevent", "waitress")) else 1.5,
            server=server,
            slots=8,
            service_s=0.04,
            quiet_per_s=20.0,
            rounds=1,
        )
        for server in COMMANDS
    },
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which cases to run. ``scale`` multiplies their durations, and ``slack`` the limits of their ratios."""

    cases: tuple[str, ...] = field(metadata={"choices": [*CASES, _ONSET]})
    scale: float = 1.0
    slack: float = 1.0
    max_noise: NoiseLimit = LOW_NOISE


FULL = Plan(cases=("uvicorn", "slow clients", "gthread-flask", "gthread-django", "granian-starlette", _ONSET))
QUICK = Plan(cases=(*CASES, _ONSET), scale=0.15, slack=2.0, max_noise=ANY_NOISE)


def measure(plan: Plan, placement: Placement) -> Report:
    """Run the cases of the plan."""
    columns = ("Case", "Trial", "p50 ms", "p99 ms", "Samples", "Flood served/s", "Flood rejected")
    report = Report("The quiet customer's latency", *columns, max_noise=plan.max_noise)
    for name in plan.cases:
        if name == _ONSET:
            fair_s, fifo_s = (_longest_wait_at_onset(limiter, placement) for limiter in ("fair", "fifo"))
            report.at_most(
                f"{_ONSET} on gunicorn with threads: longest wait, s", fair_s, _ONSET_LIMIT_S, control=fifo_s
            )
        else:
            _measure_case(name, plan, placement, report)
    return report


def _measure_case(name: str, plan: Plan, placement: Placement, report: Report) -> None:
    case = CASES[name]
    seconds = case.seconds * plan.scale
    alone = list[Trial]()
    beside = list[Trial]()
    with case.start("fair", placement) as server:
        for seed in range(case.rounds):
            alone.append(_run(case, server.port, placement, seconds, seed, is_alone=True))
            beside.append(_run(case, server.port, placement, seconds, seed))
    with case.start("fifo", placement) as server:
        control = [_run(case, server.port, placement, min(seconds, _CONTROL_S), 0)]

    def slowdown(trials: list[Trial]) -> float:
        tails_s = ([percentile(trial.latencies, case.quantile) for trial in side] for side in (trials, alone))
        return median(tail_s / alone_s for tail_s, alone_s in zip(*tails_s, strict=False))

    for label, trials in {"alone": alone, "fair queues": beside, "FIFO": control}.items():
        report.row(
            name,
            label,
            median(trial.p50_s for trial in trials) * 1e3,
            median(trial.p99_s for trial in trials) * 1e3,
            sum(len(trial.latencies) for trial in trials),
            round(median(trial.flood_per_s for trial in trials)),
            sum(trial.flood_refused for trial in trials),
        )
    report.disturbed([*alone, *beside])
    limit = case.limit * plan.slack
    report.at_most(f"{name}: p{case.quantile * 100:.0f} ÷ alone", slowdown(beside), limit, control=slowdown(control))
    report.at_most(
        f"{name}: quiet requests rejected or failed", sum(trial.refused + trial.failed for trial in beside), 0
    )


def _run(case: Case, port: int, placement: Placement, seconds: float, seed: int, *, is_alone: bool = False) -> Trial:
    floods = list[Flood]()
    slow_clients = list[Readers]()
    with Generator(port) as generator:
        if not is_alone and case.has_slow_clients:
            slow_clients = [kind(generator, f"free-slow-{seed}", count=_SLOW_CLIENTS) for kind in (Readers, Senders)]
            generator.run(_SLOW_LEAD_S)
        elif not is_alone:
            requests = work("free-flood", seed=seed, mean_s=case.service_s)
            floods = [Flood(generator, requests, connections=_CONNECTIONS_PER_SLOT * case.slots)]
        quiet = Steady(generator, work("free-quiet", seed=seed, mean_s=case.service_s), per_second=case.quiet_per_s)
        trial = run_trial(generator, placement, seconds=seconds, warm_up_s=_WARM_UP_S, quiet=quiet, floods=floods)
        for clients in slow_clients:
            clients.stop()
    settle()
    return trial


def _longest_wait_at_onset(limiter: Limiter, placement: Placement) -> float:
    """Return the longest latency beyond the service time in a flood's first second. A lost request waits forever."""
    case = CASES["gthread-flask"]
    quiet_requests, flood_requests = (
        work(key, seed=0, mean_s=_ONSET_SERVICE_S, sigma=0.0) for key in ("free-quiet", "free-flood")
    )
    with case.start(limiter, placement) as server, Generator(server.port) as generator:
        quiet = Steady(generator, quiet_requests, per_second=case.quiet_per_s)
        generator.run(_WARM_UP_S)
        quiet.begin()
        Flood(generator, flood_requests, connections=_CONNECTIONS_PER_SLOT * case.slots)
        generator.run(1.0)
        quiet.end(timeout_s=3.0)
    return float("inf") if quiet.refused or quiet.failed else max(quiet.latencies) - _ONSET_SERVICE_S


if __name__ == "__main__":
    run(pinned(measure), FULL, QUICK)
