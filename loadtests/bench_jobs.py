"""Jobs a second in one worker process on SQLite, beside huey, saq, arq, taskiq and an earlier release.

A job is a GET to a server that costs next to nothing. It is submitted while the worker runs, and is done when its
result is stored. Each queue writes a job to disk before it accepts it: ours and huey to SQLite with ``fsync``, the
others to a Redis with ``appendfsync always``. Each has its best settings: 100 jobs at once, no logs, uvloop and 50
producers (huey has one, because more are slower; ours submits in batches). The control is our engine with one job at a
time.

The trials alternate. A ratio to the peers is that of the medians, and the ratio to the release is the median over pairs
of neighbouring trials. That ratio depends on the machine too much for a bound, so it only has a goal. A job that is
missing in a trial of this version or of a peer fails the run. The first run installs the peers in ``build/``.

    python -m loadtests.bench_jobs [--quick] [--pairs 21]
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

from loadtests.harness.peers.destination import Destination
from loadtests.harness.peers.environment import PEERS, peers_python
from loadtests.harness.peers.trials import Trials, best
from loadtests.harness.reports import ANY_NOISE, Report
from loadtests.harness.runner import run
from testsupport.releases import environment_of, source_of

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_RELEASE: Final = "d84a26c"
# That release did less for each job: it neither searched for a rate nor knew what particular APIs' responses mean.
_GOAL_OF_RELEASE: Final = 0.97
_MANY_USERS: Final = "ours, 64 users"
_CONTROL: Final = "ours, one job at a time"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The ``pairs`` of trials with the release, the ``rounds`` with the peers, and the jobs in a trial."""

    pairs: int
    rounds: int
    jobs: int
    peer_jobs: int
    slack: float = 1.0  # divides the bounds


FULL = Plan(pairs=11, rounds=3, jobs=6_000, peer_jobs=2_000)
QUICK = Plan(pairs=1, rounds=1, jobs=2_000, peer_jobs=300, slack=2.0)


def measure(plan: Plan) -> Report:
    """Run all trials."""
    rates: defaultdict[str, list[float]] = defaultdict(list)
    with Destination() as destination:
        trials = Trials(destination, peers_python())
        versions = [("ours", None), (_RELEASE, environment_of(source_of(_RELEASE)))]
        for number in range(max(plan.pairs, plan.rounds)):
            if number < plan.pairs:
                for name, environment in versions[:: -1 if number % 2 else 1]:  # so that a drift favours no side
                    rates[name].append(trials.ours(plan.jobs, environment=environment))
            if number < plan.rounds:
                rates[_MANY_USERS].append(trials.ours(plan.jobs, users=64))
                rates[_CONTROL].append(trials.ours(plan.peer_jobs // 4, is_serial=True))
                for peer in PEERS:
                    rates[peer].append(trials.peer(peer, plan.peer_jobs))
    report = Report("Jobs a second", "Queue", "Median", "Lowest", "Highest", max_noise=ANY_NOISE)
    for name, found in rates.items():
        report.row(name, *(f"{pick(found):,.0f}" for pick in (_median, min, max)))
    best_peer = best(_median(rates[peer]) for peer in PEERS)
    ours, many_users, control = (_median(rates[name]) / best_peer for name in ("ours", _MANY_USERS, _CONTROL))
    report.at_least("jobs a second ÷ the best peer", ours, 3.0 / plan.slack, goal=4.0, control=control)
    report.at_least("the same with 64 users", many_users, 2.5 / plan.slack)

    of_release = _median([now / then for now, then in zip(rates["ours"], rates[_RELEASE], strict=True)])
    report.goal_at_least(f"jobs a second ÷ {_RELEASE}", of_release, _GOAL_OF_RELEASE)
    return report


def _median(values: Sequence[float]) -> float:
    """Return the median; NaN if a trial has failed."""
    return median(values) if all(map(math.isfinite, values)) else math.nan


if __name__ == "__main__":
    run(measure, FULL, QUICK)
