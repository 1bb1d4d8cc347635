"""What being many gains, and what asking seldom costs: sybils gain nothing, sparse customers hardly wait.

    python -m loadtests.bench_identities [--seeds 1]

On a fake clock, so the figures do not depend on the machine. Gains are slot-seconds in parts of what an honest address
gets, parts are of all slot-seconds while a verified customer waits, the wait is a p99 in mean service times beside a
hundred floods. Holds when every figure is within its limit, no verified request was refused, and every control is
beyond the limit that it belongs to.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ezthrottle_provider.scheduling import Scheduler
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.scheduling.fairness.controls import Ideal, SharedFifo
from tests.scheduling.fairness.identities import (
    BLUR,
    CONTROL_S,
    MOST_GAIN,
    MOST_WAIT,
    SLOTS,
    UNVERIFIED_SHARE,
    crowd,
    crowd_of_a_second,
    gain_of_the_forger,
    gain_of_the_keys,
    p99_wait_of_the_sparse,
    part_of_the_crowd,
)
from tests.scheduling.fairness.workloads import Client

__all__ = ["FULL", "Plan", "measure"]

Run = Callable[[int], float]  # a seed's figure

# What a window shows of a share is blurred by the requests that are in service when it begins and ends.
_MOST_PART = UNVERIFIED_SHARE + BLUR


@dataclass(frozen=True, slots=True)
class Promise:
    """A figure that has a limit, and what must be beyond it."""

    name: str
    text: str
    limit: float
    run: Run
    controls: dict[str, Run]


class Crowds:
    """Runs crowds beside a verified customer, and counts how often that was refused where it must not be."""

    def __init__(self) -> None:
        self.refused = 0

    def part(self, strangers: list[Client], *, seed: int) -> float:
        """Return what the crowd got of all that was used."""
        part, refused = part_of_the_crowd(Scheduler(slots=SLOTS), strangers, seed=seed)
        self.refused += refused
        return part


def promises(crowds: Crowds) -> tuple[Promise, ...]:
    """All of them, each with its controls."""
    return (
        Promise(
            "forged_keys_gain",
            "one address with 1,000 forged keys",
            MOST_GAIN,
            lambda seed: gain_of_the_forger(Scheduler(slots=SLOTS), seed=seed),
            {
                "one FIFO": lambda seed: gain_of_the_forger(SharedFifo(slots=SLOTS), seconds=CONTROL_S, seed=seed),
                "each key a customer": lambda seed: gain_of_the_keys(Scheduler(slots=SLOTS), seed=seed),
            },
        ),
        Promise(
            "fresh_keys_gain",
            "the same, a fresh key for each request",
            MOST_GAIN,
            lambda seed: gain_of_the_forger(Scheduler(slots=SLOTS), fresh=True, seed=seed),
            {
                "one FIFO": lambda seed: gain_of_the_forger(
                    SharedFifo(slots=SLOTS), fresh=True, seconds=CONTROL_S, seed=seed
                )
            },
        ),
        Promise(
            "addresses_part",
            "1,000 addresses together",
            _MOST_PART,
            lambda seed: crowds.part(crowd(), seed=seed),
            {
                "without the group": lambda seed: part_of_the_crowd(
                    Scheduler(slots=SLOTS, unverified_share=1.0), crowd(), seconds=CONTROL_S, seed=seed
                )[0],
                "all of them verified": lambda seed: part_of_the_crowd(
                    Scheduler(slots=SLOTS), crowd(verified=True), seconds=CONTROL_S, seed=seed
                )[0],
            },
        ),
        Promise(
            "fresh_addresses_part",
            "1,000 fresh addresses each second together",
            _MOST_PART,
            lambda seed: crowds.part(crowd_of_a_second(), seed=seed),
            {
                "without the group": lambda seed: part_of_the_crowd(
                    Scheduler(slots=SLOTS, unverified_share=1.0),
                    crowd_of_a_second(seconds=15),
                    seconds=CONTROL_S,
                    seed=seed,
                )[0]
            },
        ),
        Promise(
            "sparse_p99_wait",
            "p99 wait of the sparse beside 100 floods",
            MOST_WAIT,
            lambda seed: p99_wait_of_the_sparse(Scheduler(slots=SLOTS), seed=seed),
            {
                "one FIFO": lambda seed: p99_wait_of_the_sparse(SharedFifo(slots=SLOTS), seed=seed),
                "fair shares without credit": lambda seed: p99_wait_of_the_sparse(
                    Ideal(slots=SLOTS, credit_requests=0.0), seed=seed
                ),
            },
        ),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Of how many seeds the largest figure counts; controls have one."""

    seeds: int


FULL = Plan(seeds=1)


def measure(plan: Plan) -> Report:
    """Run each promise and its controls."""
    report = Report("What sybils gain and what sparse customers wait", "what", "measured", "controls")
    crowds = Crowds()
    for promise in promises(crowds):
        value = max(promise.run(seed) for seed in range(1, plan.seeds + 1))
        controls = {name: control(1) for name, control in promise.controls.items()}
        report.row(promise.text, f"{value:.4f}", ", ".join(f"{name} {one:.4g}" for name, one in controls.items()))
        report.at_most(promise.name, value, promise.limit)
        report.above(f"{promise.name}_least_control", min(controls.values()), promise.limit)
    report.at_most("verified_refused", crowds.refused, 0)
    return report


if __name__ == "__main__":
    run(measure, FULL)
