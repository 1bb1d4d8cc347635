"""Throughput: the requests that fair queues complete under a flood, divided by those of an ``asyncio.Semaphore``.

There are 8 slots, and a request takes 10 ms on average, so the slots are the bottleneck. The trials are short and
alternate. Of each third of the rounds the best trials are compared, because other programs disturb some trials and not
all; the figure is the median of the three ratios. A slot is also held while the queue passes it on and adds its
headers, 0.1 to 0.3 ms. The control is a semaphore with 7 slots.

    python -m loadtests.bench_throughput [--quick]
"""

from contextlib import ExitStack
from dataclasses import dataclass
from statistics import median
from typing import Final

from loadtests.harness.fleets import Fleet
from loadtests.harness.reports import ANY_NOISE, LOW_NOISE, NoiseLimit, Report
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


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The number of rounds, of how many in a row the best trials are compared, and the lowest ratio."""

    rounds: int
    best_of: int
    bound: float
    max_noise: NoiseLimit = LOW_NOISE


FULL = Plan(rounds=18, best_of=6, bound=0.95)
QUICK = Plan(rounds=4, best_of=4, bound=0.92, max_noise=ANY_NOISE)


def measure(plan: Plan, placement: Placement) -> Report:
    """Flood the servers in turn."""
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
    run(pinned(measure), FULL, QUICK)
