"""The rules against overload in random services and traffic: no harm without a flood, and protection with one.

All rows of ``testsupport/judge.py`` run in virtual time, so the results do not depend on the machine. Their seeds were
not used for tuning, except for a few of the ``streams``, ``one-url`` and ``two-flooders`` days, and of
``timed/large``.

On an ordinary ``day``, no request of an ordinary customer may fail, and none may be named as the culprit. Without a
flood no action may stall. With one, 0.2 % may, and single calls should take at most 1.6 times as long. A ``fleet``
passes if its outage is contained, or if its harmless heavy customer keeps its responses.

The random scenarios run without statements (``hidden``) and with them (``timed``). They have capacities of 2 to 64,
requests of 17 ms to 2 s and one to four processes. Both families have the same goals; only ``hidden`` has bounds.

* Normal traffic and a harmless surge pass if at most 1 % more requests are lost than without the middleware, and the
  p95 is at most 1.5 times as long plus 0.1 s.
* A service without a bottleneck passes if no request fails, nobody is named, each customer keeps 0.95 of its responses,
  and at most 1 % of the requests wait for over a second. Its workers start in full traffic.
* A flood passes if, compared with the right fixed limit, small customers lose at most 2 % more requests and take at
  most twice as long, and the throughput is at least 0.8. The control is the same floods without the middleware.
* An overload by equal customers passes with a goodput of at least 0.7.
* Exports and stuck requests pass if, compared with the same service without them, small customers lose at most 2 % more
  requests and take at most twice as long, and at least half of the capacity is used.
* On few places, a flood passes if the small customers' p95 is at most twice that with the right fixed limit.
* If the backend fails at once, small customers may lose 10 % more than with that limit, at a throughput of 0.7.
* A flood of model streams passes if the others' median wait is at most a third of a stream, and at most 2 % are lost.
* Long polls and streams pass like normal traffic, if also at most 1 % of them are rejected.

A regression bound is a share that 200 seeds of its kind have reached, less two standard errors for another number of
seeds. The default of 22 seeds meets or misses a goal partly by chance: its shares can be off by 0.2. With 200 seeds,
the ``hidden`` rows alone take about five hours on two cores.

``verdicts.json`` has the last release's verdict on each seed, and ``--record`` writes it anew. A row also fails if it
has lost more seeds since than it has won, by more than the noise, which is twice the root of their sum. A new rule
must win by more than that. ``--against COMMIT`` judges another commit, and compares with that instead.
With ``--pauses``, the workers stop now and then; the stored verdicts are those without.

    python -m loadtests.bench_auto_limit_simulated [--seeds 200] [--rows day fleet/ample] [--against HEAD~1]
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf, sqrt
from pathlib import Path
from typing import Final, NamedTuple

from loadtests.harness.reports import ANY_NOISE, Report
from loadtests.harness.results import current_commit
from loadtests.harness.runner import run
from loadtests.harness.verdicts import Verdicts, read_verdicts, write_verdicts
from testsupport import days, pauses
from testsupport.judge import DAYS, ROWS, Judgement, judge_row, judge_row_at, lost_and_won
from testsupport.simulation.random_scenarios import FIRST_UNSEEN, judge

__all__ = ["FULL", "QUICK", "Plan", "compare", "measure"]


class Group(NamedTuple):
    """Scenarios that are judged together: the share that should pass, and the share that must with ``_ALL_SEEDS``."""

    label: str
    goal: float
    bound: float


_ALL_SEEDS: Final = 200
_CONTROL_SEEDS: Final = 6
# The goals pull against each other: any tuning that passed more floods also throttled more harmless surges.
_KINDS: Final = {
    "calm": Group("normal traffic", goal=0.98, bound=0.98),
    "surge": Group("harmless surge", goal=0.96, bound=0.95),
    "flood": Group("flood", goal=0.8, bound=0.805),
    "small": Group("flood of few places, drifting or pausing", goal=0.8, bound=0.915),
    "refusals": Group("flood of a backend that fails at once", goal=0.8, bound=0.45),
    "errors": Group("harmless surge beside errors", goal=0.96, bound=0.9),
    "model-flood": Group("flood of model streams", goal=0.8, bound=0.8),
    "model-surge": Group("harmless model streams", goal=0.96, bound=0.9),
    "start": Group("flood at startup", goal=0.55, bound=0.53),
    "crowd": Group("overload by equal customers", goal=0.7, bound=0.7),
    "reload": Group("reload during a flood", goal=0.72, bound=0.72),
    "rolling": Group("rolling deploy during a flood", goal=0.72, bound=0.72),
    "recycled": Group("flood with recycled workers", goal=0.72, bound=0.675),
    "large": Group("large harmless customer", goal=0.99, bound=0.99),
    "ample": Group("no bottleneck", goal=1.0, bound=0.98),
    "ample-limit": Group("no bottleneck, and an ample fixed limit", goal=1.0, bound=0.98),
    "night": Group("flood that began at night", goal=0.75, bound=0.695),
    "ramp": Group("flood that grew slowly", goal=0.75, bound=0.71),
    # These two bounds lie below the shares of 100 seeds by at most two standard errors.
    "exports": Group("exports that fill the service", goal=0.8, bound=0.27),
    "stuck": Group("stuck requests that fill the service", goal=0.8, bound=0.35),
    "pool-exports": Group("exports that fill a counted pool", goal=0.95, bound=0.645),
    "pool-stuck": Group("stuck requests that fill a counted pool", goal=0.95, bound=0.69),
    "polls": Group("long polls beside a slowdown", goal=0.95, bound=0.91),
    "streams": Group("streams beside a slowdown", goal=0.95, bound=0.95),
}
_SLOW_FLOODS: Final = Group("flood, requests over 0.5 s", goal=0.7, bound=0.7)
_FOUR_PROCESSES: Final = Group("flood, four processes", goal=0.7, bound=0.64)
_SMALL_LOSSES: Final = Group("normal traffic, under 5 % lost", goal=0.99, bound=0.99)
_FAMILIES: Final = (*DAYS, "fleet", "hidden", "timed")
_FEW_PLACES: Final = 4
_SLOW_REQUEST_S: Final = 0.5
_HEAVY_LOSS_PERCENT: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many seeds of each kind. The seeds go through the 11 conditions of a service in turn."""

    seeds: int
    rows: tuple[str, ...] = field(default=_FAMILIES, metadata={"choices": [*_FAMILIES, *ROWS], "metavar": "ROW"})
    against: str = field(default="", metadata={"help": "a commit to compare with, with nothing set"})
    record: bool = field(default=False, metadata={"help": "replace all stored verdicts by this run's"})
    pauses: str = field(default="", metadata={"choices": ["", *pauses.KINDS], "help": "let the workers pause"})
    reserve: str = field(default="on", metadata={"choices": ["on", "off"], "help": "the rules for long requests"})


FULL: Final = Plan(seeds=22)
QUICK: Final = Plan(seeds=3)


def measure(plan: Plan) -> Report:
    """Simulate the rows on all cores."""
    logging.disable()  # the rejections in the controls would bury the report
    settings = "nothing set" if plan.reserve == "on" else "reserve = false"
    columns = ("Row", "Judged", "Passed", f"With up to {_FEW_PLACES} places", f"Failed seeds, less {FIRST_UNSEEN:,}")
    report = Report(f"Random services with {settings}", *columns, max_noise=ANY_NOISE)
    seeds = range(FIRST_UNSEEN, FIRST_UNSEEN + plan.seeds)
    rows = [row for row in ROWS if row in plan.rows or row.split("/")[0] in plan.rows]
    found = {}
    for number, row in enumerate(rows, start=1):
        found[row] = judge_row(row, seeds, pauses=plan.pauses, reserve=plan.reserve == "on")
        failures = sum(one.is_right is False for one in found[row])
        print(f"==> [{number}/{len(rows)}] {row}: {failures} of {len(seeds)} seeds fail", flush=True)

    for row, judgements in found.items():
        judged = [one for one in judgements if one.is_right is not None]
        failed = [one.seed for one in judged if not one.is_right]
        few = [one.is_right for one in judged if one.figures.get("places", inf) <= _FEW_PLACES]
        of_few = f"{few.count(True)} of {len(few)}" if few else ""
        report.row(row, len(judged), len(judged) - len(failed), of_few, _list(failed))
        family, kind = row.split("/")
        if family in DAYS:
            _check_days(report, row, judged)
        elif family == "hidden":
            _check_scenarios(report, plan, kind, judged)
        elif family == "timed" and judged:
            name = f"{_KINDS[kind].label}, with statements: share that passes"
            report.goal_at_least(name, 1.0 - len(failed) / len(judged), _KINDS[kind].goal)

    if plan.against:
        compare(report, plan.against, {row: judge_row_at(plan.against, row, seeds, plan.pauses) for row in rows}, found)
    elif plan.reserve == "on":
        compare(report, *read_verdicts(), found)
    if plan.record:
        write_verdicts(current_commit(Path(__file__).parent), found)
    return report


def compare(report: Report, commit: str, before: Verdicts, after: Verdicts) -> None:
    """Check each row on the seeds that both have judged."""
    report.table(f"Since {commit}", "Row", "Seeds of both", "Seeds lost", "Seeds won")
    for row, judgements in after.items():
        if common := min(len(before.get(row, ())), len(judgements)):
            lost, won = lost_and_won(before[row][:common], judgements[:common])
            report.row(row, common, _list(lost), _list(won))
            report.at_most(f"{row}: lost less won", len(lost) - len(won), 2.0 * sqrt(len(lost) + len(won)), goal=0)


def _list(seeds: Sequence[int]) -> str:
    return " ".join(str(seed - FIRST_UNSEEN) for seed in seeds)


def _check_days(report: Report, row: str, judged: Sequence[Judgement]) -> None:
    def total(figure: str) -> float:
        return float(sum(one.figures[figure] for one in judged))

    has_flood = bool(days.KINDS[row.split("/")[1]].floods)
    if has_flood:
        report.figure(f"{row}: the database is at work, %", round(100 * total("work") / len(judged)))
    report.at_most(f"{row}: failed requests", total("failed"), 0)
    report.at_most(f"{row}: days that blame an ordinary customer", total("is_blamed"), 0)
    report.at_most(f"{row}: stalled actions, %", 100 * total("stalled") / total("actions"), 0.2 * has_flood)
    report.goal_at_most(f"{row}: time of calls", total("calls_s") / total("bare_calls_s"), 1.6 if has_flood else 1.1)


def _check_scenarios(report: Report, plan: Plan, kind: str, judged: Sequence[Judgement]) -> None:
    def check(group: Group, passes: Sequence[bool | None], control: float | None = None) -> None:
        if not passes:
            return
        # Only the seeds that this run and the whole sample do not have in common make their shares differ.
        unshared = abs(1.0 - plan.seeds / _ALL_SEEDS)
        standard_error = sqrt(group.bound * (1.0 - group.bound) / len(passes) * unshared)
        bound = group.bound - 2.0 * standard_error
        if bound > 0.0:  # else the sample is too small to show anything
            share = passes.count(True) / len(passes)
            report.at_least(f"{group.label}: share that passes", share, bound, goal=group.goal, control=control)

    control = None
    if kind == "flood":
        controls = [judge(kind, one.seed, None)[1].is_right for one in judged[:_CONTROL_SEEDS]]
        control = controls.count(True) / len(controls)
        check(_SLOW_FLOODS, [one.is_right for one in judged if one.figures["work_s"] > _SLOW_REQUEST_S])
        check(_FOUR_PROCESSES, [one.is_right for one in judged if one.figures["processes"] == 4])
    if kind == "calm":
        check(_SMALL_LOSSES, [one.figures["extra_loss"] <= _HEAVY_LOSS_PERCENT for one in judged])
    check(_KINDS[kind], [one.is_right for one in judged], control)


if __name__ == "__main__":
    run(measure, FULL, QUICK)
