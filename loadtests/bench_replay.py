"""How right ``ezthrottle replay`` is in 36 simulated scenarios, and what a log of a million lines costs.

Where a log can tell, it must name a number in 90 %; the error of the others' p95 must be at most 10 % in half of these
and 30 % in 95 %; where a log cannot tell, it must say so.

    python -m loadtests.bench_replay [--seeds SEED...]
"""

import logging
import os
import random
import subprocess
import sys
import time
from dataclasses import dataclass
from heapq import heapreplace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.replay.scenarios import EPOCH_S, SCENARIOS, replayed

__all__ = ["FULL", "Plan", "measure"]

_MAX_MB = 500.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The seeds of the scenarios, and the lines of the long log."""

    seeds: tuple[int, ...]
    lines: int


FULL = Plan(seeds=(2,), lines=1_000_000)


def measure(plan: Plan) -> Report:
    """Replay the long log, and then each scenario with each seed."""
    report = Report("Replays of simulated scenarios", "scenario", "verdict", "error")
    logging.disable()
    cpu_s, megabytes, sentence = _million(plan.lines)
    answered = list[bool]()
    unfounded = list[str]()
    errors = list[float]()
    for seed in plan.seeds:
        for name, scenario in SCENARIOS.items():
            replay, error = replayed(scenario, seed)
            report.row(name, replay.verdict, "" if error is None else f"{error:.0%}")
            if scenario.is_predictable:
                answered.append(replay.verdict != "cannot tell")
            elif replay.verdict != "cannot tell":
                unfounded.append(name)
            errors += [] if error is None else [error]
    report.at_least("answered", sum(answered) / len(answered), 0.9)
    report.at_most("median_error", median(errors), 0.1)
    report.at_least("within_30", sum(error <= 0.3 for error in errors) / len(errors), 0.95)
    report.at_most("unfounded verdicts", len(unfounded), 0)
    report.at_most("long log: MB", megabytes, _MAX_MB)
    report.figure("long log: CPU seconds", round(cpu_s))
    report.exactly("names the scraper", sentence.startswith("scraper made"), True)
    report.figures(worst_error=round(max(errors), 3), unfounded=unfounded, sentence=sentence)
    return report


def _million(lines: int) -> tuple[float, float, str]:
    """Replay four hours of 2,000 customers with a flood of five minutes.

    Return the CPU seconds, the megabytes and the verdict.
    """
    rng = random.Random(1)
    free_at = [0.0] * 8
    at = 0.0
    with TemporaryDirectory() as folder:
        path = Path(folder, "access.log")
        with path.open("w") as file:
            for number in range(lines):
                is_flood = 7_000 <= at < 7_300
                at += rng.expovariate(180.0 if is_flood else 65.0)
                name = "scraper" if is_flood and rng.random() < 115 / 180 else f"customer-{rng.randrange(2_000)}"
                ended = max(at, free_at[0]) + rng.lognormvariate(-3.12, 0.5)
                heapreplace(free_at, ended)
                when = time.strftime("%d/%b/%Y:%H:%M:%S +0000", time.gmtime(EPOCH_S + ended))
                file.write(
                    f'10.0.0.1 - {name} [{when}] "GET /orders/{number}?page=2 HTTP/1.1" 200 512 "-" "httpx/0.28" '
                    f"{ended - at:.3f} {EPOCH_S + ended:.3f}\n"
                )
        command = [sys.executable, "-c", "from ezthrottle_provider.cli import main; main()", "replay", str(path)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            output = process.stdout.read()
            _, _, usage = os.wait4(process.pid, 0)
    megabytes = usage.ru_maxrss / (1e6 if sys.platform == "darwin" else 1e3)
    return usage.ru_utime + usage.ru_stime, megabytes, output.partition("\n")[0]


if __name__ == "__main__":
    run(measure, FULL)
