"""An app that works without the middleware works with it: seeded random apps, each run both ways in virtual time.

The apps have login queries, second sessions, ``gather``, replicas, semaphores, locks, permanent connections, background
tasks, streams, caches and threads, and 1, 2 or 30 customers that all send the same traffic. They use the real pools of
SQLAlchemy, psycopg_pool and asyncpg, and AnyIO's limiter. A query is a sleep, and a thread is a task. Nothing is set.

An app is *harmed* if a request fails or never ends. An ordinary one is also harmed if its throughput is below 0.95, or
if a response takes longer than twice the slowest did, plus 0.25 s (``testsupport/random_apps/verdicts.py``).

    python -m loadtests.bench_random_apps [--first-seed 10000] [--seeds 500]
"""

import logging
import sys
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Final

from loadtests.harness.reports import ANY_NOISE, SKIPPED, Report
from loadtests.harness.runner import run
from testsupport.postgres import MISSING, find_programs, postgres_server
from testsupport.random_apps.verdicts import Verdict, judge

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_GROUPS: Final = ("ordinary", "filled", "flood", "fails without us")
_MAX_HARMED_PART: Final = 0.02


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    first_seed: int = 10_000
    seeds: int = 500


FULL = Plan()
QUICK = Plan(seeds=30)


def _judge_quietly(url: str, seed: int) -> Verdict:
    logging.disable()
    return judge(seed, url)


def measure(plan: Plan) -> Report:
    """Judge the app of each seed."""
    if find_programs() is None:
        print(MISSING)
        sys.exit(SKIPPED)

    seeds = range(plan.first_seed, plan.first_seed + plan.seeds)
    with postgres_server() as url, ProcessPoolExecutor() as processes:
        verdicts = list(processes.map(partial(_judge_quietly, url), seeds))

    columns = ("Apps", "With failures", "Delayed", "Median throughput", "Lowest")
    report = Report("Random apps with the middleware", "Kind", *columns, max_noise=ANY_NOISE)
    for group in _GROUPS:
        members = [verdict for verdict in verdicts if verdict.group == group]
        throughputs = [verdict.throughput for verdict in members] or [float("nan")]
        failing = sum(bool(verdict.failures) for verdict in members)
        delayed = sum(bool(verdict.delays) for verdict in members)
        report.row(group, len(members), failing, delayed, median(throughputs), min(throughputs))

    harmed = [verdict for verdict in verdicts if verdict.harms]
    report.table("Apps that are harmed", "Seed", "Kind", "Slowest without us, s", "Harm")
    for verdict in harmed:
        report.row(verdict.app.seed, verdict.group, verdict.bare.slowest_s, "; ".join(verdict.harms))

    working = [verdict for verdict in verdicts if verdict.group != "fails without us"]
    report.at_most("apps in which a request never ends", sum(bool(verdict.ours.stuck) for verdict in working), 0)
    report.at_most("apps that are harmed", len(harmed), round(_MAX_HARMED_PART * len(working)), goal=0)
    return report


if __name__ == "__main__":
    run(measure, FULL, QUICK)
