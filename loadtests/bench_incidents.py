"""One customer's slow requests do not take the service down: six incidents on five servers, with nothing set.

Each service works on 8 requests at once, and an ordinary request takes 50 ms. Quiet customers send 8 a second. The
noisy customer sends 2 a second for 20 s, and then its incident lasts 30 s:

* ``script``: 48 connections, each of which pauses for 0.1 s after a rejection.
* ``fleet``: 400 connections, which pause for 0.5 s.
* ``firehose``: 480 requests a second, three times the capacity, whatever the responses are.
* ``cron``: 500 requests at once, every 10 s.
* ``exports``: 12 connections with requests of 3 s.
* ``stuck``: the usual 2 requests a second, but each takes 8 s, as if its rows were locked.

Flask runs on gunicorn with 8 sync workers, 2 workers of 4 threads, and 32 threads. FastAPI runs on uvicorn with an
``async def`` and a ``def`` handler.

An incident is *contained* if no quiet request is rejected, and after its first 5 s (12 s for ``stuck``) the quiet p95
is at most 250 ms and the service spends 0.7 of its capacity on work. ``cron`` and ``stuck`` need no such work.
``exports`` and ``stuck`` must be contained on every server, and the control has no limiter. The four quick floods have
the same goal, and no bound.

Each also runs behind the framework's usual limiter, slowapi or Flask-Limiter, with its default strategy and counters
in Redis. It allows each customer 120 requests a second. That is three quarters of the capacity: enough for the required
work, with room for the quiet customers. Ours has no Redis. On gunicorn it runs a second time, with
``FairWorker``. That must contain all incidents but one, and reject nothing in ``script``, ``fleet`` and ``cron``.

``script`` also runs on further servers: gevent, waitress, uWSGI, gunicorn behind nginx on a Unix socket, with recycled
workers, with a reload every 10 s, and with a handler that blocks the event loop. There the quiet median must stay
within 250 ms, with no quiet request rejected, at 0.85 of the work that is done without the middleware. nginx and uWSGI
are left out if they are not installed.

Trials run side by side to save time. Only those of ``firehose`` run alone, because each takes a whole core.

    python -m loadtests.bench_incidents [--incidents exports stuck] [--servers sync-workers]
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import product, starmap
from typing import Final

from loadtests.harness.incidents.traffic import INCIDENTS
from loadtests.harness.incidents.trials import LIMITERS, OTHER_SERVERS, SERVERS, Outcome, Setup, run_trial
from loadtests.harness.reports import Report
from loadtests.harness.runner import run

__all__ = ["FULL", "QUICK", "Plan", "measure", "report_of"]

_MAX_LAG_S: Final = 0.05  # a fifth of the latency that is allowed
# Beside this flood, other trials and its own load generator would wait for the CPU.
_HEAVIEST: Final = "firehose"
# A rejection in these would break an ordinary client.
_ONLY_QUEUED: Final = ("script", "fleet", "cron")
_MAX_MEDIAN_MS: Final = 250  # five times an ordinary request
_MIN_RELATIVE_WORK: Final = 0.85
_ALL_SERVERS: Final = (*SERVERS, *OTHER_SERVERS)
_COLUMNS: Final = ("Contained", "Quiet median", "Quiet p95", "Quiet rejected", "Work", "Noisy served", "Noisy 429")


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What to compare, and how many trials run at once. A trial takes about a minute."""

    incidents: tuple[str, ...] = field(default=tuple(INCIDENTS), metadata={"choices": list(INCIDENTS)})
    servers: tuple[str, ...] = field(default=_ALL_SERVERS, metadata={"choices": list(_ALL_SERVERS)})
    rate: str = "120/second"  # for each customer, in the usual limiters
    slow_at_once: int = 10  # slow requests need little CPU
    floods_at_once: int = 3


FULL = Plan()
QUICK = Plan(incidents=("exports", "stuck"))


def measure(plan: Plan) -> Report:
    """Run each incident on each server with each limiter."""
    setups = list(starmap(Setup, product(plan.incidents, plan.servers, LIMITERS)))
    setups = [setup for setup in setups if _is_compared(setup)]
    slow = [setup for setup in setups if INCIDENTS[setup.incident].is_slow]
    heavy = [setup for setup in setups if setup.incident == _HEAVIEST]
    floods = [setup for setup in setups if setup not in slow and setup not in heavy]
    # This order puts different floods side by side.
    floods.sort(key=lambda setup: (setup.server, setup.limiter))

    outcomes = _run_trials(plan, slow, plan.slow_at_once)
    outcomes |= _run_trials(plan, floods, plan.floods_at_once)
    outcomes |= _run_trials(plan, heavy, 1)

    report = report_of({setup: outcomes[setup] for setup in setups})
    report.figure("rate of the usual limiters, for each customer", plan.rate)
    return report


def _is_compared(setup: Setup) -> bool:
    if setup.server in OTHER_SERVERS:
        return setup.incident == "script" and setup.limiter in ("none", "ours") and setup.is_installed
    return setup.limiter != "worker" or setup.program == "gunicorn"


def report_of(outcomes: Mapping[Setup, Outcome]) -> Report:
    """List the trials, and check how many of them were contained."""
    report = Report("Incidents, times in ms", "Incident", "Server", "Limiter", *_COLUMNS)
    contained: defaultdict[str, defaultdict[str, list[bool]]] = defaultdict(lambda: defaultdict(list))
    for setup, outcome in outcomes.items():
        report.row(setup.incident, setup.server, setup.limiter_name, *_cells(outcome))
        if setup.server in SERVERS:
            group = setup.incident if INCIDENTS[setup.incident].is_slow else f"quick floods on {setup.program}"
            contained[group][setup.limiter].append(outcome.is_contained)
        elif setup.limiter == "ours":
            _check_other_server(report, setup.server, outcome, outcomes[setup._replace(limiter="none")])

    for group, by_limiter in contained.items():
        name = f"{group}: trials contained"
        ours = by_limiter["ours"]
        if group in INCIDENTS:
            report.at_least(name, sum(ours), len(ours), control=sum(by_limiter["none"]))
        else:
            report.goal_at_least(name, sum(ours), len(ours))
        report.figure(f"{name} by the usual limiter", f"{sum(by_limiter['peer'])} of {len(ours)}")

    _check_worker(report, outcomes)

    lag_s = max(outcome.lag_s for outcome in outcomes.values())
    report.figure("lag of the load generator, highest p95 in ms", round(1000 * lag_s))
    if lag_s > _MAX_LAG_S:
        report.invalid = f"the load generator itself was late (p95 {1000 * lag_s:.0f} ms)"
    return report


def _check_other_server(report: Report, server: str, ours: Outcome, bare: Outcome) -> None:
    control_ms = 1000 * bare.quiet_median_s
    report.at_most(f"{server}: quiet median, ms", 1000 * ours.quiet_median_s, _MAX_MEDIAN_MS, control=control_ms)
    report.at_most(f"{server}: quiet requests rejected", ours.quiet_rejected, 0)
    report.at_least(f"{server}: work ÷ without", ours.work / bare.work, _MIN_RELATIVE_WORK)


def _check_worker(report: Report, outcomes: Mapping[Setup, Outcome]) -> None:
    own = {setup: outcome for setup, outcome in outcomes.items() if setup.limiter == "worker"}
    if not own:
        return

    contained = sum(outcome.is_contained for outcome in own.values())
    report.at_least("FairWorker: trials contained", contained, len(own) - 1, goal=len(own))
    rejected = sum(outcome.noisy_rejected for setup, outcome in own.items() if setup.incident in _ONLY_QUEUED)
    report.at_most(f"FairWorker: 429s in {', '.join(_ONLY_QUEUED)}", rejected, 0)


def _run_trials(plan: Plan, setups: Sequence[Setup], at_once: int) -> dict[Setup, Outcome]:
    trial = partial(run_trial, rate=plan.rate)
    outcomes = {}
    with ProcessPoolExecutor(at_once) as processes:
        for setup, outcome in zip(setups, processes.map(trial, setups), strict=True):
            verdict = "contained" if outcome.is_contained else "not contained"
            print(f"{setup.incident}, {setup.server}, {setup.limiter_name}: {verdict}", flush=True)
            outcomes[setup] = outcome
    return outcomes


def _cells(outcome: Outcome) -> tuple[object, ...]:
    return (
        "yes" if outcome.is_contained else "no",
        round(1000 * outcome.quiet_median_s),
        round(1000 * outcome.quiet_p95_s),
        outcome.quiet_rejected,
        outcome.work,
        outcome.noisy_served,
        outcome.noisy_rejected,
    )


if __name__ == "__main__":
    run(measure, FULL, QUICK)
