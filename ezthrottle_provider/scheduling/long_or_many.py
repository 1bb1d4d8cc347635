"""Tells requests that are long by themselves from those that are slow because they are many, or because all are.

The *successors* of a request are other customers' ordinary requests that began just after it, and so met the same load.
Each function takes one sender's recent requests, and the seconds up to which such a request is short.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from .occupants import LONG_FACTOR, Span

_MIN_SUCCESSORS: Final = 4
_MAX_SUCCESSORS: Final = 10
# Even where latencies vary widely, hardly any request takes this many times as long as the longest of its successors.
_OUTSTANDING: Final = 3.0
_MOST: Final = 0.75
_SLOWEST: Final = 0.9  # a quantile
_MIN_SHORT_REQUESTS: Final = 4


def stand_out(own: Sequence[Span], others: Sequence[Span], short_s: float) -> bool:
    """Return whether most of the sender's time goes into requests that far outlast their successors.

    ``others`` is in the order of their starts.
    """
    outstanding = []
    ordinary_s = 0.0
    since = min((span.began_at for span in own if span.seconds > short_s), default=0.0)
    for span in own:
        first = bisect_left(others, span.began_at, key=attrgetter("began_at"))
        last = bisect_left(others, span.began_at + max(short_s, span.seconds / 2), key=attrgetter("began_at"))
        successors = others[first : min(last, first + _MAX_SUCCESSORS)]
        if span.began_at < since or len(successors) < _MIN_SUCCESSORS:
            continue
        if span.seconds > max(short_s, _OUTSTANDING * _longest_s(successors, span.route)):
            outstanding.append(span.seconds)
        elif not span.is_running:
            ordinary_s += span.seconds
    return len(outstanding) > 1 and sum(outstanding) > ordinary_s


def _longest_s(successors: Sequence[Span], route: str) -> float:
    """The few that still run on the sender's route may be another culprit's, and must not hide this one."""
    rest = [span for span in successors if not span.is_running or span.route != route]
    are_few = len(rest) >= max(_MIN_SUCCESSORS, _MOST * len(successors))
    return max(span.seconds for span in (rest if are_few else successors))


def outlast_all(own: Sequence[Span], others: Sequence[Span], short_s: float) -> bool:
    """Return whether several of the sender's requests are longer than any other: a long wait hides the ratio."""
    longest_s = max((span.seconds for span in others), default=0.0)
    return sum(span.seconds > longest_s + short_s for span in own) > 1


def block_others(own: Sequence[Span], others: Sequence[Span], short_s: float, usual_load: float) -> bool:
    """Return whether nothing has ended behind the sender's requests, for longer than their number explains."""
    running = sorted((span for span in own if span.is_running), key=attrgetter("began_at"))
    if len(running) < 2:
        return False
    # The service can run at least its usual load, so as many short requests would have ended in this time.
    drain_s = len(running) * short_s / LONG_FACTOR / max(1.0, usual_load)
    ended_s = sorted(span.seconds for span in others if not span.is_running) or [0.0]
    slowest_s = ended_s[int(_SLOWEST * len(ended_s))]
    if running[0].seconds < max(short_s + drain_s, 2.0 * slowest_s):
        return False

    # Whatever holds up requests that came earlier is not this sender.
    middle_at = running[(len(running) - 1) // 2].began_at
    if sum(span.is_running and span.began_at < middle_at for span in others) > len(running) / LONG_FACTOR:
        return False

    return _are_blocked([span for span in others if span.began_at > middle_at])


def _are_blocked(behind: Sequence[Span]) -> bool:
    """Each route is judged by itself, since some may need nothing of what the sender holds."""
    waiting = Counter(span.route for span in behind if span.is_running)
    ended = Counter(span.route for span in behind if not span.is_running)
    blocked = sum(count for route, count in waiting.items() if count > _OUTSTANDING * ended[route])
    return blocked >= _MIN_SUCCESSORS


def are_short(own: Sequence[Span], short_s: float) -> bool:
    """Return whether short requests are a good part of an occupant's latest load."""
    ended = sorted((span for span in own if not span.is_running), key=attrgetter("ended_at"))
    if len(ended) < _MIN_SHORT_REQUESTS:
        return False

    since = min([ended[-_MIN_SHORT_REQUESTS].ended_at, *(span.began_at for span in own if span.is_running)])
    latest = [span for span in own if span.ended_at >= since]
    in_short_s = sum(span.seconds for span in latest if span.seconds <= short_s and not span.is_running)
    return LONG_FACTOR * in_short_s > sum(span.seconds for span in latest if span.seconds > short_s)
