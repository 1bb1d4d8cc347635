"""Runs servers, such as the gateway, in processes of their own."""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from testsupport.helpers import unused_port
from testsupport.launcher import Launched

EZTHROTTLE: Final = (sys.executable, "-c", "from ezthrottle_provider.cli import main; main()")


class Listening(NamedTuple):
    """A server in a process of its own."""

    url: str
    process: psutil.Process

    def cpu_s(self) -> float:
        # psutil counts in steps of 10 ms. On Linux, the id of a process's exact CPU clock follows from its PID.
        if sys.platform == "linux":
            return time.clock_gettime(~self.process.pid << 3 | 2)
        return sum(self.process.cpu_times()[:2])

    def megabytes(self) -> float:
        return self.process.memory_info().rss / 1e6


@contextmanager
def listening(folder: Path, port: int, *command: object) -> Iterator[Listening]:
    """Run a server until the block ends."""
    with Launched(command, cwd=folder, log=folder / f"{port}.log") as process:
        process.wait_for_port(port)
        yield Listening(f"http://127.0.0.1:{port}", psutil.Process(process.pid))


def gateway(folder: Path, *arguments: object) -> AbstractContextManager[Listening]:
    port = unused_port()
    return listening(folder, port, *EZTHROTTLE, "gateway", "--port", port, *arguments)


def create_key(folder: Path, name: str) -> str:
    return subprocess.check_output(
        [*EZTHROTTLE, "keys", "create", name], cwd=folder, stderr=subprocess.DEVNULL, text=True
    ).split()[1]
