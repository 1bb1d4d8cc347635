"""Kills and full disks: no accepted job and no result is lost from SQLite.

Four threads submit jobs while an engine makes their calls. The engine is killed at a random moment, and the next one
continues with its file; the last one may finish. Only calls that were in flight at a kill may be repeated.

In a second series the engine's files, or only its journal, cannot grow for a while (``RLIMIT_FSIZE``), with or without
a kill. The control of both series is an engine that acknowledges a job before it commits it.

    python -m loadtests.chaos_jobs [--quick] [--kills 1000] [--disk-faults 200]
"""

import json
import random
import resource
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any, Final

from ezthrottle_provider.errors import StoreError
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.stores.sqlite.store import SQLiteStore
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.outbound.crashes import Calls, crash, stored_numbers
from testsupport.outbound.fake_api import API, api

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_DISK_FAULTS: Final = ("full", "full, then killed", "journal full")
_NUMBERS: Final = 1_000_000  # reserved for the jobs of each engine
_CONTROL_KILLS: Final = 50  # at most
_CONTROL_FAULTS: Final = 5
_DRAIN_S: Final = 600.0
_MAX_RECORDS: Final = 10_000_000
_SUBMITTER: Final = (
    "import json, sys; from loadtests.chaos_jobs import _run_submitter; _run_submitter(*json.loads(sys.argv[1]))"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many engines are killed, and how many meet a full disk."""

    kills: int
    disk_faults: int


FULL = Plan(kills=200, disk_faults=30)
QUICK = Plan(kills=3, disk_faults=5)


def measure(plan: Plan) -> Report:
    """Run both series and their controls."""
    report = Report("Kills and full disks")
    with tempfile.TemporaryDirectory() as folder, api() as destination:
        _kill(Path(folder), destination, plan.kills, report)
        destination.calls.clear()
        found = _fill_disk(Path(folder, "disk.db"), destination, plan.disk_faults)
        control = _fill_disk(Path(folder, "hasty-disk.db"), destination, _CONTROL_FAULTS, hasty=True)
    report.limits("full disk", found, uncalled=0)
    report.at_most("full disk: lost", found["lost"], 0, control=control["lost"])
    return report


def _kill(folder: Path, destination: API, kills: int, report: Report) -> None:
    store = folder / "jobs.db"
    accepted = set[int]()
    calls = Calls()
    for kill in range(kills):
        accepted |= crash(store, destination.url, kill * _NUMBERS, how="patient")
        calls.take(destination, store)
    records = _finish(store)
    calls.take(destination, store)
    control = _lost_by_haste(folder / "hasty.db", destination)
    report.figure("kills: accepted jobs", len(accepted))
    report.figure("kills: repeated calls", calls.again)
    report.at_most("kills: lost jobs", len(accepted - records.keys()), 0, control=control)
    # A job that was not acknowledged may be stored as well, and then has to be done too.
    report.at_most("kills: lost results", sum(record.status != "completed" for record in records.values()), 0)
    report.at_most("kills: calls repeated although their result was stored", calls.needless, 0)


def _finish(store: Path) -> dict[int, Any]:
    """Let an engine finish all jobs; return their records by number."""
    with EZThrottle(store=f"sqlite:///{store}", allow_private=True, rps=100_000) as client:
        client.close(drain=_DRAIN_S)
    with closing(SQLiteStore(store)) as opened:
        return {int(one.job.url.rpartition("/")[2]): one for one in opened.reader.list_records(limit=_MAX_RECORDS)}


def _lost_by_haste(store: Path, destination: API) -> int:
    """Return how many jobs the control loses at the first kill that costs any."""
    for kill in range(_CONTROL_KILLS):
        lost = crash(store, destination.url, kill * _NUMBERS, how="hasty") - stored_numbers(store)
        if lost:
            return len(lost)
    return 0


def _fill_disk(store: Path, destination: API, runs: int, *, hasty: bool = False) -> dict[str, Any]:
    """Fill the disk of this many engines, let one finish, and count what is missing."""
    accepted: set[int] = set()
    refused = 0
    for turn in range(runs):
        lines = _harm(store, destination.url, turn * _NUMBERS, random.choice(_DISK_FAULTS), hasty=hasty)
        accepted |= {int(line) for line in lines if line.isdecimal()}
        refused += lines.count("refused")
    records = _finish(store)
    calls = Counter(int(call.path.rpartition("/")[2]) for call in destination.calls)
    destination.calls.clear()
    return {
        "accepted": len(accepted),
        "rejected": refused,
        "lost": len(accepted - records.keys()) + sum(record.finished_at is None for record in records.values()),
        # A kill between the record of a POST and its call leaves nobody to know whether it was made.
        "uncalled": sum(
            number not in calls and record.outcome is not None and record.outcome.reason != "outcome_unknown"
            for number, record in records.items()
        ),
    }


def _harm(store: Path, url: str, first: int, fault: str, *, hasty: bool) -> list[str]:
    """Run an engine through a fault, and return the lines that it printed."""
    command = [sys.executable, "-c", _SUBMITTER, json.dumps([str(store), url, first, hasty])]
    submitter = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    )
    assert submitter.stdout is not None
    assert submitter.stdin is not None
    output = [submitter.stdout.readline()]  # it works now
    reader = threading.Thread(target=lambda: output.extend(submitter.stdout or ()))
    reader.start()
    time.sleep(random.uniform(0.0, 0.2))
    journal = store.with_name(store.name + "-wal")
    most = journal.stat().st_size if fault == "journal full" else random.randrange(0, 1_000_000)
    before = resource.prlimit(submitter.pid, resource.RLIMIT_FSIZE)
    resource.prlimit(submitter.pid, resource.RLIMIT_FSIZE, (most, before[1]))
    time.sleep(random.uniform(0.1, 0.5))
    if "killed" not in fault:
        resource.prlimit(submitter.pid, resource.RLIMIT_FSIZE, before)
        time.sleep(random.uniform(0.0, 0.2))
    if "killed" in fault or random.random() < 0.5:
        submitter.kill()
    submitter.stdin.close()  # if it was not killed, it shuts down
    submitter.wait()
    reader.join()
    submitter.stdout.close()
    return [line.strip() for line in output if line.endswith("\n")]


def _run_submitter(store: str, url: str, first: int, hasty: bool) -> None:
    """Submit jobs, and print the number of each that was accepted, until the input ends."""
    numbers = count(first)
    speaking = threading.Lock()
    over = threading.Event()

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
    run(measure, FULL, QUICK)
