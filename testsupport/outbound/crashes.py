"""Kills running engines, and counts the requests that they have sent and the jobs that they have stored."""

import random
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from urllib.parse import urlsplit

from ezthrottle_provider.outbound.jobs.stores.sqlite.store import SQLiteStore
from testsupport.outbound.fake_api import API

# This is far more jobs than an engine completes before it is killed.
MAX_LISTED = 2_000


class Calls:
    """The requests that an API got from killed engines: how often each was sent, and how many needlessly."""

    def __init__(self) -> None:
        self.made = Counter[str]()
        self.needless = 0  # repeated although the result was stored when the engine was killed
        self._done: set[str] = set()

    @property
    def again(self) -> int:
        """How many requests were repetitions."""
        return self.made.total() - len(self.made)

    def take(self, api: API, store: Path) -> None:
        """Collect the requests of an engine that has exited, and the results that it has stored."""
        calls = api.calls.copy()
        api.calls.clear()
        self.made.update(call.path for call in calls)
        self.needless += sum(call.path in self._done for call in calls)

        opened = SQLiteStore(store)
        self._done.update(
            urlsplit(record.job.url).path for record in opened.reader.list_records("completed", limit=MAX_LISTED)
        )
        opened.close()


def crash(store: Path, url: str, first: int, *, how: str) -> set[int]:
    """Run an engine, kill it at a random moment, and return the numbers of the jobs that it has acknowledged.

    ``how`` is "patient", or "hasty" for a control that acknowledges each job before it is stored.
    """
    command = [
        sys.executable,
        "-m",
        "testsupport.outbound.killed_submitter",
        f"sqlite:///{store}",
        url,
        str(first),
        how,
    ]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None

    # The first line shows that the engine is running.
    lines = [process.stdout.readline()]
    time.sleep(random.uniform(0.0, 0.3))
    process.kill()

    lines += process.stdout.readlines()
    process.stdout.close()
    process.wait()
    return {int(line) for line in lines if line.endswith("\n")}


def stored_numbers(store: Path) -> set[int]:
    """Return the numbers of all jobs that a store has."""
    opened = SQLiteStore(store)
    try:
        return {int(record.job.url.rpartition("/")[2]) for record in opened.reader.list_records(limit=1_000_000)}
    finally:
        opened.close()
