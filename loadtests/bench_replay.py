"""How right ``ezthrottle replay`` is in 36 simulated worlds, and what a log of a million lines costs.

Where a log can tell, it must name a number in 90 %; the error of the others' p95 must be at most 10 % in half of these
and 30 % in 95 %; where a log cannot tell, it must say so.

    python -m loadtests.bench_replay [SEED...]
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import random
import subprocess
import sys
import time
from collections.abc import Sequence
from heapq import heapreplace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests.replay.worlds import EPOCH_S, WORLDS, replayed

__all__ = ["main"]

_LINES = 1_000_000
_MOST_S, _MOST_MB = 60.0, 500.0


def main(argv: Sequence[str] | None = None) -> int:
    """The command line; returns 0 when every figure is within its limit."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("seeds", nargs="*", type=int, default=[2])
    logging.disable()
    took_s, megabytes, sentence = _million()
    print(f"{_LINES:,} lines in {took_s:.0f} s and {megabytes:.0f} MB: {sentence}", flush=True)
    answered, unfounded, errors = list[bool](), list[str](), list[float]()
    for seed in parser.parse_args(argv).seeds:
        for name, world in WORLDS.items():
            report, error = replayed(world, seed)
            print(f"{name:44}{report.verdict:14}{'' if error is None else format(error, '.0%')}", flush=True)
            if world.tells:
                answered.append(report.verdict != "cannot tell")
            elif report.verdict != "cannot tell":
                unfounded.append(name)
            errors += [] if error is None else [error]
    named, within = sum(answered) / len(answered), sum(error <= 0.3 for error in errors) / len(errors)
    is_right = named >= 0.9 and median(errors) <= 0.1 and within >= 0.95 and not unfounded
    result = {
        "ok": is_right and took_s <= _MOST_S and megabytes <= _MOST_MB and sentence.startswith("scraper made"),
        "answered": round(named, 3),
        "median_error": round(median(errors), 3),
        "within_30": round(within, 3),
        "worst_error": round(max(errors), 3),
        "unfounded": unfounded,
        "million_s": round(took_s, 1),
        "million_mb": round(megabytes),
    }
    print("RESULT " + json.dumps(result), flush=True)
    return 0 if result["ok"] else 1


def _million() -> tuple[float, float, str]:
    """Replay four hours of 2,000 customers with a flood of five minutes; return seconds, megabytes and the sentence."""
    dice, free_at, at = random.Random(1), [0.0] * 8, 0.0
    with TemporaryDirectory() as folder:
        path = Path(folder, "access.log")
        with path.open("w") as file:
            for number in range(_LINES):
                is_flood = 7_000 <= at < 7_300
                at += dice.expovariate(180.0 if is_flood else 65.0)
                name = "scraper" if is_flood and dice.random() < 115 / 180 else f"shop-{dice.randrange(2_000)}"
                ended = max(at, free_at[0]) + dice.lognormvariate(-3.12, 0.5)
                heapreplace(free_at, ended)
                when = time.strftime("%d/%b/%Y:%H:%M:%S +0000", time.gmtime(EPOCH_S + ended))
                file.write(
                    f'10.0.0.1 - {name} [{when}] "GET /orders/{number}?page=2 HTTP/1.1" 200 512 "-" "httpx/0.28" '
                    f"{ended - at:.3f} {EPOCH_S + ended:.3f}\n"
                )
        began = time.monotonic()
        command = [sys.executable, "-c", "from ezthrottle_provider.cli import main; main()", "replay", str(path)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            said = process.stdout.read()
            usage = os.wait4(process.pid, 0)[2]
    return (
        time.monotonic() - began,
        usage.ru_maxrss / (1e6 if sys.platform == "darwin" else 1e3),
        said.partition("\n")[0],
    )


if __name__ == "__main__":
    sys.exit(main())
