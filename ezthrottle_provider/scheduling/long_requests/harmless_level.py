"""How many long requests or tasks are known to do no harm.

From outside, those that hold a database's connections look like those that only wait. But as many as have run beside
quick ``witnesses`` are *harmless*, and no later slowdown is blamed on them.
"""

from __future__ import annotations

from collections import deque
from math import inf, sqrt
from typing import Final

from .witnesses import Witnesses

_DEVIATIONS: Final = 1.25
_MAX_LEVELS: Final = 64  # ticks for which the running number is remembered
# After this long, a lower number takes the place of the highest.
_HARMLESS_FOR_S: Final = 300.0


class HarmlessLevel:
    """The harmless number of one route's long requests, or of one queue's tasks."""

    def __init__(self) -> None:
        self.running = 0
        self._recorded_at = -inf
        self._levels: deque[tuple[float, int]] = deque(maxlen=_MAX_LEVELS)

    def is_exceeded_by(self, running: int) -> bool:
        """Return whether more run than random arrivals explain."""
        return running > self.running + _DEVIATIONS * sqrt(self.running)

    def observe(self, now: float, running: int) -> None:
        self._levels.append((now, running))

    def record(self, now: float, witnesses: Witnesses) -> None:
        """Record the fewest that have run beside these witnesses, which are quick."""
        since = witnesses.quick_since()
        before = [level for at, level in self._levels if at <= since]
        if not before:
            return

        least = min([before[-1], *(level for at, level in self._levels if at > since)])
        if least >= self.running or now - self._recorded_at > _HARMLESS_FOR_S:
            self.running = least
            self._recorded_at = now
