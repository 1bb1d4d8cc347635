"""No accepted job is lost to a disk that is full for a while, to I/O errors or to kills, in any order.

An engine accepts jobs and makes their calls while something happens to it: no file of its may grow any more (which is
how a full disk and a quota look), or its journal may not, or it is killed, or both. Then it goes on, or the next one
does. At the end every job that was acknowledged must have been called and have a result. The control is an engine that
speaks before it commits: it has to lose some.

    python -m loadtests.chaos_store [--runs 200]
"""

from __future__ import annotations

import json
import random
import resource
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any, Final

from ezthrottle_provider.errors import StoreError
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.stores.sqlite.store import SQLiteStore
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.outbound.apis import API, api

__all__ = ["FAULTS", "FULL", "Plan", "measure"]

FAULTS: Final = ("full", "full, then killed", "killed", "journal full")
_NUMBERS: Final = 1_000_000  # of the jobs of each run
_CONTROL_RUNS: Final = 5
_DRAIN_S: Final = 300.0
_MOST_RECORDS: Final = 10_000_000
_VICTIM: Final = "import json, sys; from loadtests.chaos_store import _victim; _victim(*json.loads(sys.argv[1]))"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many engines are harmed."""

    runs: int


FULL = Plan(runs=200)


def measure(plan: Plan) -> Report:
    """Harm engines, and then those of the control."""
    report = Report("A full disk and kills")
    with tempfile.TemporaryDirectory() as folder, api() as destination:
        report.limits("jobs", _losses(Path(folder) / "jobs.db", destination, plan.runs), lost=0, uncalled=0)
        control = _losses(Path(folder) / "hasty.db", destination, _CONTROL_RUNS, hasty=True)
    report.above("control_lost", control["lost"], 0)
    return report


def _losses(store: Path, destination: API, runs: int, *, hasty: bool = False) -> dict[str, Any]:
    """Harm so many engines, let one finish, and count what is missing."""
    accepted: set[int] = set()
    refused = 0
    for turn in range(runs):
        lines = _harm(store, destination.url, turn * _NUMBERS, random.choice(FAULTS), hasty=hasty)
        accepted |= {int(line) for line in lines if line.isdecimal()}
        refused += lines.count("refused")
    with EZThrottle(store=f"sqlite:///{store}", allow_private=True, rps=100_000) as client:
        client.close(drain=_DRAIN_S)
    opened = SQLiteStore(store)
    kept = {
        int(record.job.url.rpartition("/")[2]): record for record in opened.reader.list_records(limit=_MOST_RECORDS)
    }
    opened.close()
    calls = Counter(int(call.path.rpartition("/")[2]) for call in destination.calls)
    destination.calls.clear()
    return {
        "runs": runs,
        "accepted": len(accepted),
        "refused": refused,
        "lost": len(accepted - kept.keys()) + sum(record.finished_at is None for record in kept.values()),
        # A kill between the record of a POST and its call leaves nobody to know whether it was made.
        "uncalled": sum(
            number not in calls and record.outcome is not None and record.outcome.reason != "outcome_unknown"
            for number, record in kept.items()
        ),
    }


def _harm(store: Path, url: str, first: int, fault: str, *, hasty: bool) -> list[str]:
    """Run an engine, do something to it, and return the lines that it said."""
    command = [sys.executable, "-c", _VICTIM, json.dumps([str(store), url, first, hasty])]
    victim = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    )
    assert victim.stdout is not None
    assert victim.stdin is not None
    said = [victim.stdout.readline()]  # it works now
    reader = threading.Thread(target=lambda: said.extend(victim.stdout or ()))
    reader.start()
    time.sleep(random.uniform(0.0, 0.2))
    if "full" in fault:
        journal = store.with_name(store.name + "-wal")
        most = journal.stat().st_size if fault == "journal full" else random.randrange(0, 1_000_000)
        before = resource.prlimit(victim.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(victim.pid, resource.RLIMIT_FSIZE, (most, before[1]))
        time.sleep(random.uniform(0.1, 0.5))
        if "killed" not in fault:
            resource.prlimit(victim.pid, resource.RLIMIT_FSIZE, before)
            time.sleep(random.uniform(0.0, 0.2))
    if "killed" in fault or random.random() < 0.5:
        victim.kill()
    victim.stdin.close()  # else it stops in peace
    victim.wait()
    reader.join()
    victim.stdout.close()
    return [line.strip() for line in said if line.endswith("\n")]


def _victim(store: str, url: str, first: int, hasty: bool) -> None:
    """Submit jobs, and say the number of each that was accepted, until the input ends."""
    numbers, speaking, over = count(first), threading.Lock(), threading.Event()

    def say(text: object) -> None:
        with speaking:
            sys.stdout.write(f"{text}\n")
            sys.stdout.flush()

    client = EZThrottle(store=f"sqlite:///{store}", allow_private=True, rps=100_000)

    def submit() -> None:
        while not over.is_set():
            number = next(numbers)
            if hasty:
                say(number)
            try:
                client.submit_job(url=f"{url}/{number}", method="POST" if number % 2 else "GET", body="x" * 500)
            except StoreError:
                say("refused")
                time.sleep(0.01)
            else:
                if not hasty:
                    say(number)

    threads = [threading.Thread(target=submit, daemon=True) for _ in range(4)]
    for thread in threads:
        thread.start()
    sys.stdin.read()
    over.set()
    for thread in threads:
        thread.join()
    client.close()


if __name__ == "__main__":
    run(measure, FULL)
