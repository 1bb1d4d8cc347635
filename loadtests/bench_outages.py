"""One customer does not take a real app down: outages on one server and on containers, with nothing set.

Each app is written as its framework's tutorial has it, on a real PostgreSQL. SQLAlchemy has its default pool of 15
connections, Django under ASGI a pool of 15, and Django on gunicorn 9 sync workers. One FastAPI app also limits its
sessions with ``max_concurrency``. A usual query takes 100 ms. Quiet customers send 10 requests a second, and the
noisy customer 4. After 12 s, its outage lasts 20 s:

* ``script``: it pages through everything on 120 connections, with queries of 200 ms.
* ``cron``: it sends 300 such requests at once, twice.
* ``exports``: it keeps 30 exports of 4 s running.
* ``locked``: a migration locks its rows, and it only sends its usual requests.
* ``restart``: the server starts amid the exports, as after a failed health check.

An outage is *contained* if no quiet request fails or takes over a second, the quiet p95 is at most 250 ms, and the
connections spend 0.7 of their time on requests that are answered. ``script`` needs 0.65, and ``cron`` and ``locked``
need no such work. No part of the outage is left out. All but two must be contained, among them every ``exports`` and
``locked``. The control has no limiter.

In a *fleet*, the pools of all workers are far larger than what the database can serve: 3 to 6 cores, which are
imitated by locks, or 12 or 16 connections of PgBouncer. A usual query takes 50 ms, and quiet customers send 20/s.
The script has queries of 250 ms, and there are 40 exports of 3 s. Contained: no quiet request fails or takes over 2 s,
their p95 is within 250 ms or three times that of the calm, and the bottleneck works 0.6 of its time, or beside the
exports 0.4. All but two of these twelve must be contained too.

*Containers* are a fleet of 4 to 12 servers with one worker each, which share only Redis. The kernel divides the
connections among them. All but one of their nine outages must be contained. These trials run one at a time.

Each also runs behind the framework's usual limiter, with its default strategy and counters in Redis. It allows each
customer three quarters of the rate at which the stack can serve the script. Ours has Redis only on containers, and
on gunicorn it has ``FairWorker``. The exports behind PgBouncer run once more with Redis and ``max_concurrent_total``,
as the manual advises, and must then be contained.

    python -m loadtests.bench_outages [--outages exports locked] [--stacks fastapi-def]
"""

import sys
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from itertools import product, starmap
from typing import Final

from loadtests.harness.outages.databases import NO_PGBOUNCER, find_pgbouncer
from loadtests.harness.outages.trials import (
    ALL_STACKS,
    CONTAINERS,
    FLEETS,
    LIMITERS,
    OUTAGES,
    STACKS,
    Outcome,
    Setup,
    run_trial,
)
from loadtests.harness.reports import SKIPPED, Report
from loadtests.harness.runner import run
from testsupport.postgres import MISSING, find_programs

__all__ = ["FULL", "QUICK", "Plan", "measure", "report_of"]

_MAX_LAG_S: Final = 0.05  # a fifth of the latency that is allowed
# The name of a check, its stacks, and how many of their outages may be missed.
_GROUPS: Final = (
    ("outages contained", STACKS, 2),
    ("outages of fleets contained", FLEETS, 2),
    ("outages of containers contained", CONTAINERS, 1),
)
_ALWAYS_CONTAINED: Final = ("exports", "locked")
_COLUMNS: Final = ("Contained", "Quiet p95", "Quiet slowest", "Quiet failed", "Work", "Noisy served", "Noisy 429")


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What to compare, and how many trials run at once. A trial takes about 40 seconds."""

    outages: tuple[str, ...] = field(default=tuple(OUTAGES), metadata={"choices": list(OUTAGES)})
    stacks: tuple[str, ...] = field(default=tuple(ALL_STACKS), metadata={"choices": list(ALL_STACKS)})
    limiters: tuple[str, ...] = field(default=LIMITERS, metadata={"choices": list(LIMITERS)})
    at_once: int = 2


FULL = Plan()
QUICK = Plan(outages=_ALWAYS_CONTAINED, stacks=("fastapi-def",))


def measure(plan: Plan) -> Report:
    """Run each outage on each stack with each limiter."""
    if find_programs() is None:
        print(MISSING)
        sys.exit(SKIPPED)

    setups = [one for one in starmap(Setup, product(plan.outages, plan.stacks, plan.limiters)) if one.applies]
    if find_pgbouncer() is None and any(one.app_stack.scarce == "PgBouncer" for one in setups):
        print(NO_PGBOUNCER)
        sys.exit(SKIPPED)
    # Different outages run side by side, because two of the heaviest kind would need more than two cores.
    in_order = sorted(setups, key=lambda setup: (setup.limiter, setup.stack))
    outcomes = _run_trials([one for one in in_order if one.stack not in CONTAINERS], plan.at_once)
    outcomes |= _run_trials([one for one in in_order if one.stack in CONTAINERS], 1)
    return report_of({setup: outcomes[setup] for setup in setups})


def _run_trials(setups: Sequence[Setup], at_once: int) -> dict[Setup, Outcome]:
    outcomes = {}
    with ProcessPoolExecutor(at_once) as processes:
        for setup, outcome in zip(setups, processes.map(run_trial, setups), strict=True):
            verdict = "contained" if outcome.is_contained else "not contained"
            print(f"{setup.outage}, {setup.stack}, {setup.limiter_name}: {verdict}", flush=True)
            outcomes[setup] = outcome
    return outcomes


def report_of(outcomes: Mapping[Setup, Outcome]) -> Report:
    """List the trials, and check how many of them were contained."""
    report = Report("Outages, times in ms", "Outage", "Stack", "Limiter", *_COLUMNS)
    for setup, outcome in outcomes.items():
        report.row(setup.outage, setup.stack, setup.limiter_name, *_cells(outcome))

    def contained(limiter: str, outage: str = "", *, stacks: Collection[str] = STACKS) -> list[bool]:
        chosen = [setup for setup in outcomes if setup.limiter == limiter and setup.stack in stacks]
        return [outcomes[setup].is_contained for setup in chosen if outage in ("", setup.outage)]

    for name, stacks, max_misses in _GROUPS:
        none, peer, ours = (contained(limiter, stacks=stacks) for limiter in ("none", "peer", "ours"))
        if ours:
            report.at_least(name, sum(ours), max(1, len(ours) - max_misses), goal=len(ours), control=sum(none))
        if peer:
            report.figure(f"{name} by the usual limiter", f"{sum(peer)} of {len(peer)}")
    for outage in _ALWAYS_CONTAINED:
        if trials := contained("ours", outage):
            report.at_least(f"{outage}: stacks", sum(trials), len(trials), control=sum(contained("none", outage)))
    if trials := contained("ours-set", stacks=ALL_STACKS):
        report.at_least("exports behind PgBouncer, with the setting", sum(trials), len(trials))

    lag_s = max(outcome.lag_s for outcome in outcomes.values())
    report.figure("lag of the load generator, highest p95 in ms", round(1000 * lag_s))
    if lag_s > _MAX_LAG_S:
        report.invalid = f"the load generator itself was late (p95 {1000 * lag_s:.0f} ms)"
    return report


def _cells(outcome: Outcome) -> tuple[object, ...]:
    return (
        "yes" if outcome.is_contained else "no",
        round(1000 * outcome.quiet_p95_s),
        round(1000 * outcome.quiet_slowest_s),
        outcome.quiet_failed,
        outcome.work,
        outcome.noisy_served,
        outcome.noisy_rejected,
    )


if __name__ == "__main__":
    run(measure, FULL, QUICK)
