"""A *jam* is a time in which the requests of many customers stand still.

A request that is quick in a jam has needed no place. So it does not show that those it has passed were long by
themselves, and must not make occupants of them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from math import inf
from typing import Final

from .occupants import Occupant, Span
from .usual_traffic import Lengths

_MIN_CUSTOMERS: Final = 4
# Where latencies vary widely, some requests are always long. In a jam this part of the latest ones is.
_MIN_SHARE: Final = 0.35
_MIN_STOPPED: Final = 12  # requests in a row
_MAX_JAMS: Final = 8


class Jams:
    """The latest jams of a pool."""

    def __init__(self) -> None:
        self._past: deque[tuple[float, float]] = deque(maxlen=_MAX_JAMS)
        self._since = inf

    def update(self, now: float, spans: Sequence[Span], occupants: Collection[Occupant], lengths: Lengths) -> None:
        others = [span for span in spans if span.route in lengths and span.occupant_in(occupants) is None]
        since = _jammed_since(now, others, lengths)
        if since < inf and _stops_all(others, lengths):
            # Nothing gets past, so what was quick before has had a place.
            self._since = inf
        elif since < inf:
            self._since = min(self._since, since)
        elif self._since < inf:
            self._past.append((self._since, now))
            self._since = inf

    def has_passed(self, span: Span) -> bool:
        """Return whether a short request has passed a jam."""
        return span.began_at >= self._since or any(since <= span.began_at < until for since, until in self._past)


def _stops_all(spans: Sequence[Span], lengths: Lengths) -> bool:
    short = [span for span in spans if not span.is_running and not lengths.is_long(span)]
    passed_at = max((span.began_at for span in short), default=-inf)
    return sum(span.began_at > passed_at for span in spans) >= _MIN_STOPPED


def _jammed_since(now: float, spans: Sequence[Span], lengths: Lengths) -> float:
    overdue = [span for span in spans if span.is_running and lengths.is_long(span)]
    first_starts: dict[str, float] = {}
    for span in overdue:
        first_starts[span.customer] = min(span.began_at, first_starts.get(span.customer, inf))
    if len(first_starts) < _MIN_CUSTOMERS:
        return inf

    starts = sorted(first_starts.values())
    old_enough = sum(span.began_at >= starts[0] and now - span.began_at > lengths[span.route] for span in spans)
    return starts[_MIN_CUSTOMERS - 1] if len(overdue) >= _MIN_SHARE * old_enough else inf
