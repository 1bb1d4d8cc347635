"""CPU time of calls that take turns, so that the machine's speed cancels out."""

import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping
from statistics import median
from typing import Final, NamedTuple

from loadtests.harness.cores import cpu_s

ROUNDS: Final = 5


class Row(NamedTuple):
    """Seconds of ours, and of what it is compared with. ``goal`` is the highest ratio that the project aims for."""

    name: str
    ours_s: float
    other_s: float
    other: str
    goal: float = 0.5

    @property
    def ratio(self) -> float:
        return self.ours_s / max(self.other_s, 1e-7)


def in_turns[Name: Hashable](
    functions: Mapping[Name, Callable[[], object]], calls: int, *, also: Iterable[int] = (), pause_s: float = 0.0
) -> dict[Name, float]:
    """Return the median time of a call to each function, in this process and in those of ``also``."""
    for function in functions.values():
        function()

    times = defaultdict(list)
    for _ in range(ROUNDS):
        for name, function in functions.items():
            before = time.process_time() + cpu_s(also)
            for _ in range(calls):
                function()
                if pause_s:
                    time.sleep(pause_s)
            times[name].append((time.process_time() + cpu_s(also) - before) / calls)
    return {name: median(own) for name, own in times.items()}
