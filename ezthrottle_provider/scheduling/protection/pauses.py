"""Time in which the process has not run is no evidence: it ends no look, ages no burst, and makes nobody slow."""

from collections import deque
from itertools import takewhile
from math import inf
from typing import Final

# At a container's CPU limit, these are the pauses of the last six seconds.
_MAX_PAUSES: Final = 64


class Pauses:
    """The latest pauses of one process."""

    def __init__(self) -> None:
        self.ended_at = -inf  # the latest
        self._spans: deque[tuple[float, float]] = deque(maxlen=_MAX_PAUSES)  # the newest first

    def add(self, began_at: float, ended_at: float) -> None:
        self._spans.appendleft((began_at, ended_at))
        self.ended_at = ended_at

    def run_s(self, since: float, until: float) -> float:
        """Return for how long the process has run between two times."""
        if since >= self.ended_at:
            return until - since
        later = takewhile(lambda span: span[1] > since, self._spans)
        return until - since - sum(max(0.0, min(end, until) - max(begin, since)) for begin, end in later)

    def latency_s(self, began_at: float, measured_s: float, usual_s: float) -> float:
        """Return a latency without what pauses explain. It stays at least usual, as a database works on in a pause."""
        if began_at >= self.ended_at or measured_s <= usual_s or measured_s == inf:
            return measured_s
        return max(usual_s, self.run_s(began_at, began_at + measured_s))
