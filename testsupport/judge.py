"""One judge for the rules against overload: ordinary days, random fleets and random scenarios, seed by seed.

A *row* is a family and a kind, such as ``day/script``. The family ``hidden`` has the random scenarios, whose bottleneck
shows no statements, and ``timed`` has the same scenarios before a database. Likewise, ``hidden-day`` has the days
without statements. All of them run in virtual time.

    python -m testsupport.judge ROW[:PAUSES] SEED ...    prints each verdict as a line of JSON
"""

import json
import logging
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import NamedTuple

from testsupport import days, fleets, releases
from testsupport.simulation import random_scenarios

DAYS = ("day", "hidden-day")
ROWS = (
    *(f"{family}/{kind}" for family in DAYS for kind in days.KINDS),
    *(f"fleet/{kind.replace(' ', '-')}" for kind in (*fleets.OUTAGES, *fleets.HARMLESS)),
    *(f"{family}/{kind}" for family in ("hidden", "timed") for kind in random_scenarios.KINDS),
)
# The part of its responses that a heavy customer must keep.
_KEPT = {"ample": 0.9, "slowdown": 0.7}


class Judgement(NamedTuple):
    seed: int
    is_right: bool | None  # None: the scenario fails without its flood too, so it is not judged
    figures: dict


def judge_row(row, seeds, **options) -> list[Judgement]:
    """Judge the code of this checkout, on all cores. ``options`` are the middleware's."""
    # Simulated overloads would fill the screen.
    with ProcessPoolExecutor(initializer=logging.disable) as processes:
        return list(processes.map(partial(judge, row, **options), seeds))


def judge_row_at(commit, row, seeds, pauses="") -> list[Judgement]:
    """Judge the code of another commit. Its verdicts are kept in ``build/``, until ``testsupport/`` changes."""
    command = ["git", "rev-parse", "--short", commit]
    commit = subprocess.run(command, cwd=releases.ROOT, capture_output=True, text=True, check=True).stdout.strip()
    sources = b"".join(path.read_bytes() for path in sorted(releases.ROOT.glob("testsupport/**/*.py")))
    cache = (
        releases.ROOT / "build" / "verdicts" / f"{commit}-{sha256(sources).hexdigest()[:12]}" / f"{row}{pauses}.jsonl"
    )
    cache.parent.mkdir(parents=True, exist_ok=True)

    lines = cache.read_text() if cache.exists() else ""
    if missing := sorted(set(seeds) - set(_parse(lines))):
        lines += releases.run(
            releases.source_of(commit), "-m", "testsupport.judge", f"{row}:{pauses}", *map(str, missing)
        )
        cache.write_text(lines)
    known = _parse(lines)
    return [known[seed] for seed in seeds]


def _parse(lines) -> dict[int, Judgement]:
    found = (Judgement(*json.loads(line)) for line in lines.splitlines())
    return {one.seed: one for one in found}


def lost_and_won(before, after) -> tuple[list[int], list[int]]:
    """Return the seeds that were right only ``before``, and those that are right only ``after``."""
    changes = {old.seed: (old.is_right, new.is_right) for old, new in zip(before, after, strict=True)}
    lost = [seed for seed, change in changes.items() if change == (True, False)]
    won = [seed for seed, change in changes.items() if change == (False, True)]
    return lost, won


def judge(row, seed, *, layout=None, pauses="", **options) -> Judgement:
    family, kind = row.split("/")
    if family in DAYS:
        result = days.judge_day(kind, seed, is_hidden=family == "hidden-day", layout=layout, pauses=pauses, **options)
        return Judgement(seed, not (result.stalled or result.failed or result.is_blamed), result._asdict())
    if family == "fleet":
        return _judge_fleet(kind.replace("-", " "), seed, layout, pauses, options)

    draw, evaluate = random_scenarios.KINDS[kind]
    scenario = replace(draw(seed), has_statements=family == "timed", pauses=pauses)
    if layout is not None:
        scenario = replace(scenario, processes=layout.workers, has_redis=layout.has_redis)
    verdict = evaluate(scenario, random_scenarios.NOTHING_SET | options)
    figures = {"extra_loss": verdict.extra_loss, "work_s": scenario.work_s, "processes": scenario.processes}
    figures["places"] = scenario.service.capacity
    return Judgement(seed, verdict.is_right, figures | {"text": f"{scenario}: {verdict.text}"})


def _judge_fleet(kind, seed, layout, pauses, options) -> Judgement:
    fleet = replace(fleets.random_fleet(kind, seed), pauses=pauses)
    if layout is not None:
        fleet = layout.of(fleet)
    outcome = fleets.run_fleet(fleet, seed, **options)
    if kind in fleets.OUTAGES:
        return Judgement(seed, outcome.is_contained(), {"p95_s": outcome.quiet_p95_s(), "work": outcome.work})

    bare = fleets.run_fleet(fleet, seed, has_middleware=False)
    kept = outcome.served(fleet.length_s) / bare.served(fleet.length_s)
    return Judgement(seed, kept >= _KEPT[kind], {"kept": kept})


if __name__ == "__main__":
    row, _, pauses = sys.argv[1].partition(":")
    for judgement in judge_row(row, map(int, sys.argv[2:]), pauses=pauses):
        print(json.dumps(judgement))
