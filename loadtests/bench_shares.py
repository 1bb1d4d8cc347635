"""Weighted shares: two customers that both saturate the API get its time by their weights, and the headers say so.

Weights of 4:1 must give slot-seconds of 4:1, and equal weights with service times of 1:5 equal slot-seconds. The
handler measures them, not the scheduler. The control is one FIFO queue for both customers.

The rate in ``X-EZTHROTTLE-RPS``, averaged over any one second, must be close to the rate that the customer gets. Its
control is the rate that the other customer is told. Each figure is the median over the rounds.

    python -m loadtests.bench_shares [--quick]
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from statistics import fmean, median
from typing import Final, NamedTuple

from loadtests.harness.fleets import Fleet
from loadtests.harness.reports import ANY_NOISE, Report
from loadtests.harness.runner import pinned, run
from loadtests.harness.servers import Placement, Serve
from loadtests.harness.sources import Shown, work
from loadtests.harness.trials import run_trial, settle
from testsupport.load_generator import Generator

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_SLOTS: Final = 8
_CONNECTIONS: Final = 64  # of each customer: ten times the largest share
_WARM_UP_S: Final = 5.0  # until the mean cost of the customer with few requests has settled
_CONTROL_S: Final = 1.0
_HEADER_ERROR: Final = 0.1


class Pair(NamedTuple):
    """Two customers' mean service times by key, the expected ratio of their slot-seconds, and its allowed error."""

    service_s: dict[str, float]
    expected: float
    limit: float


_PAIRS: Final = {
    "weights 4:1": Pair({"pro-a": 0.01, "free-b": 0.01}, expected=4.0, limit=0.02),
    "service times 1:5": Pair({"free-short": 0.01, "free-long": 0.05}, expected=1.0, limit=0.03),
}


class Outcome(NamedTuple):
    """The ratio of slot-seconds in a trial, and the largest errors of the headers."""

    ratio: float
    header_error: float
    swapped_header_error: float
    lost_connections: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How long to measure. ``slack`` multiplies the limits."""

    rounds: int
    seconds: int
    slack: float = 1.0


FULL = Plan(rounds=3, seconds=6)
QUICK = Plan(rounds=1, seconds=2, slack=2.0)


def measure(plan: Plan, placement: Placement) -> Report:
    """Run each pair behind fair queues and behind a FIFO queue."""
    report = Report("Ratio of the slot-seconds", "Customers", "Expected", "Fair queues", "FIFO", max_noise=ANY_NOISE)
    fair, fifo = (Serve(limiter=limiter, slots=_SLOTS) for limiter in ("fair", "fifo"))
    with Fleet(fair, placement) as ours, Fleet(fifo, placement) as theirs:
        for name, pair in _PAIRS.items():
            trials = [_run(pair, ours.port, placement, plan.seconds, seed) for seed in range(plan.rounds)]
            control = _run(pair, theirs.port, placement, _CONTROL_S, 0)
            report.row(name, pair.expected, f"{median(trial.ratio for trial in trials):.3f}", control.ratio)
            report.at_most(
                f"{name}: error of the shares",
                median(abs(trial.ratio / pair.expected - 1.0) for trial in trials),
                pair.limit * plan.slack,
                control=abs(control.ratio / pair.expected - 1.0),
            )
            report.at_most(
                f"{name}: error of the announced rate",
                median(trial.header_error for trial in trials),
                _HEADER_ERROR * plan.slack,
                control=median(trial.swapped_header_error for trial in trials),
            )
            report.at_most(f"{name}: lost connections", sum(trial.lost_connections for trial in trials), 0)
    return report


def _run(pair: Pair, port: int, placement: Placement, seconds: float, seed: int) -> Outcome:
    with Generator(port) as generator:
        floods = [
            Shown(generator, work(key, seed=seed, mean_s=service_s), connections=_CONNECTIONS)
            for key, service_s in pair.service_s.items()
        ]
        trial = run_trial(generator, placement, seconds=seconds, warm_up_s=_WARM_UP_S, floods=floods)
    settle()
    first_s, second_s = (trial.slot_s[key] for key in pair.service_s)
    own, swapped = (
        max(_header_error(announced.shown, got.served / seconds) for announced, got in zip(order, floods, strict=True))
        for order in (floods, floods[::-1])
    )
    return Outcome(first_s / second_s, own, swapped, trial.failed)


def _header_error(shown: Sequence[tuple[float, float]], served_per_s: float) -> float:
    """Return the largest relative difference between the mean announced rate of a second and the served rate."""
    start = shown[0][0]
    last_second = round(shown[-1][0] - shown[0][0]) - 1
    seconds = groupby(shown, key=lambda sample: min(int(sample[0] - start), last_second))
    return max(abs(fmean(rps for _, rps in samples) / served_per_s - 1.0) for _, samples in seconds)


if __name__ == "__main__":
    run(pinned(measure), FULL, QUICK)
