"""Cores that stay awake: what is measured is our work, and not how long a virtual machine's core takes to wake up.

A virtual machine gives back a core that has nothing to do, and gets it again with cold caches. Where calls come one by
one that happens after each of them, and then the same code needs about twice the time: measured with a bare aiohttp,
212 µs of a core for a call instead of 126. A machine of one's own hardly does that.
"""

import os
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

__all__ = ["awake", "cpu_s"]

# Anybody else who wants the core gets it at once. It ends with whoever started it.
_SPIN: Final = """
import os, sys
os.sched_setaffinity(0, {int(sys.argv[1])})
os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
parent = os.getppid()
while os.getppid() == parent:
    for _ in range(1_000_000):
        pass
"""


@contextmanager
def awake() -> Iterator[None]:
    """Keep all cores of this process busy with nothing until the block ends, where the system can do that."""
    with ExitStack() as stack:
        if hasattr(os, "SCHED_IDLE"):
            for core in os.sched_getaffinity(0):
                spinner = subprocess.Popen([sys.executable, "-c", _SPIN, str(core)])
                stack.callback(spinner.wait)
                stack.callback(spinner.kill)
        yield


def cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU time of other processes, with all their threads. ``/proc`` has it only in steps of 10 ms."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)
