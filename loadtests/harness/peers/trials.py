"""Trials of a comparison of job queues: each with processes and a store of its own, and a rate or no number."""

import math
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from testsupport.redis_servers import OwnServer, find_server

from .destination import Destination

__all__ = ["Trials", "best"]

_ROOT: Final = Path(__file__).resolve().parents[3]
_WITHIN_S: Final = 120.0
# Rewriting the file would disturb the peers, and is not what is measured.
_DURABLE: Final = (("appendonly", "yes"), ("appendfsync", "always"), ("auto-aof-rewrite-percentage", "0"))


class Trials:
    """Runs one trial at a time. One that fails, or in which a single job is missing, is no number (NaN)."""

    def __init__(self, destination: Destination, python: Path) -> None:
        self._destination = destination
        self._python = python

    def ours(
        self, jobs: int, *, users: int = 1, is_serial: bool = False, environment: Mapping[str, str] | None = None
    ) -> float:
        """Return our jobs a second. ``environment`` can make the process import an earlier release."""
        with tempfile.TemporaryDirectory() as folder:
            command = [sys.executable, "-P", str(Path(__file__).with_name("our_jobs.py")), self._destination.url]
            command += [f"{folder}/jobs.db", str(jobs), str(users), "serial" if is_serial else "parallel"]
            return self._rate("ours", command, jobs, environment)

    def peer(self, name: str, jobs: int) -> float:
        """Return a peer's jobs a second."""
        with ExitStack() as stack:
            if name == "huey":
                store = stack.enter_context(tempfile.TemporaryDirectory()) + "/jobs.db"
                producers = 1
            else:
                store = stack.enter_context(OwnServer(find_server(), options=_DURABLE)).url
                producers = 50
            command = [str(self._python), "-m", "loadtests.harness.peers.timing", name, self._destination.url, store]
            worker = subprocess.Popen(command, cwd=_ROOT)
            stack.callback(worker.wait)
            stack.callback(worker.kill)
            return self._rate(name, [*command, str(jobs), str(producers)], jobs)

    def _rate(
        self, name: str, command: Sequence[str], jobs: int, environment: Mapping[str, str] | None = None
    ) -> float:
        calls = self._destination.calls
        try:
            rate = float(subprocess.check_output(command, cwd=_ROOT, env=environment, timeout=_WITHIN_S))
        except subprocess.SubprocessError as error:
            print(f"{name} failed: {error}", flush=True)
            return math.nan
        if self._destination.calls - calls < jobs:
            print(f"{name} failed: it made too few calls", flush=True)
            return math.nan
        return rate


def best(rates: Iterable[float]) -> float:
    """Return the best rate; no number when one is missing, as that could have been the best."""
    found = list(rates)
    return max(found) if all(map(math.isfinite, found)) else math.nan
