"""Tells requests that are long by themselves from those that are slow because they are many, or because all are.

Each function takes one sender's recent requests, and the seconds up to which such a request is short. It compares them
with other customers' requests to the ordinary routes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from .occupants import LONG_FACTOR, Span
from .own_time import OwnTimes

# Even where latencies vary widely, few requests have this many times the own time of the others' slowest.
_OUTSTANDING: Final = 3.0
# So many outstanding requests are no chance, and neither are two that are twice as long, or one for all of them.
_MIN_OUTSTANDING: Final = 4
_SLOWEST: Final = 0.9  # a quantile
_MIN_BLOCKED: Final = 4
_MIN_SHORT_REQUESTS: Final = 4


def stand_out(own: Sequence[Span], others: OwnTimes, short_s: float) -> bool:
    """Return whether most of the sender's requests have far more own time than the others' slowest."""
    long = [span for span in own if span.seconds > short_s]
    if not long:
        return False

    since = min(span.began_at for span in long)
    unusual_s = _OUTSTANDING * others.slowest_s(long, since)
    outstanding_s = max(short_s, unusual_s)
    recent = [span for span in own if span.began_at >= since]
    outstanding = [seconds for seconds in map(others.own_s, recent) if seconds > outstanding_s]
    ordinary = sum(not span.is_running and others.own_s(span) <= outstanding_s / 2 for span in recent)

    if len(outstanding) == 1:
        # In a stall every request's own time grows, so the service must have been working beside this one.
        return not ordinary and max(map(others.outlasted_s, long)) > _MIN_OUTSTANDING * outstanding_s
    evidence_s = sum(min(seconds, 2 * outstanding_s) for seconds in outstanding)
    return len(outstanding) >= max(2, ordinary) and evidence_s >= _MIN_OUTSTANDING * unusual_s


def block_others(own: Sequence[Span], others: Sequence[Span], short_s: float, usual_load: float) -> bool:
    """Return whether other requests stand still behind the sender's, for longer than their number explains."""
    running = sorted((span for span in own if span.is_running), key=attrgetter("began_at"))
    if len(running) < 2:
        return False
    # The service can run at least its usual load, so as many short requests would have ended in this time.
    drain_s = len(running) * short_s / LONG_FACTOR / max(1.0, usual_load)
    slowest_s = _slowest_s(others)
    overdue_s = max(short_s + drain_s, 2.0 * slowest_s)
    if running[0].seconds < overdue_s:
        return False

    # Whatever holds up requests that came earlier is not this sender.
    middle = running[(len(running) - 1) // 2]
    if sum(span.is_running and span.began_at < middle.began_at for span in others) > len(running) / LONG_FACTOR:
        return False

    behind = [span for span in others if span.began_at > middle.began_at]
    if behind:
        return _are_blocked(behind, slowest_s)

    # The sender may have all threads, so that no other request has come in. Then its own must stand still.
    has_moved = any(not span.is_running and span.ended_at > middle.began_at + short_s for span in own)
    return len(running) >= _MIN_BLOCKED and middle.seconds >= overdue_s and not has_moved


def _slowest_s(spans: Sequence[Span]) -> float:
    ended_s = sorted(span.seconds for span in spans if not span.is_running)
    return ended_s[int(_SLOWEST * len(ended_s))] if ended_s else 0.0


def _are_blocked(behind: Sequence[Span], slowest_s: float) -> bool:
    """Each route is judged by itself, since some may need nothing of what the sender holds."""
    overdue = Counter(span.route for span in behind if span.is_running and span.seconds > slowest_s)
    ended = Counter(span.route for span in behind if not span.is_running)
    blocked = sum(count for route, count in overdue.items() if count > _OUTSTANDING * ended[route])
    return blocked >= _MIN_BLOCKED


def are_short(own: Sequence[Span], short_s: float) -> bool:
    """Return whether short requests are a good part of an occupant's latest load."""
    ended = sorted((span for span in own if not span.is_running), key=attrgetter("ended_at"))
    if len(ended) < _MIN_SHORT_REQUESTS:
        return False

    since = min([ended[-_MIN_SHORT_REQUESTS].ended_at, *(span.began_at for span in own if span.is_running)])
    latest = [span for span in own if span.ended_at >= since]
    in_short_s = sum(span.seconds for span in latest if span.seconds <= short_s and not span.is_running)
    return LONG_FACTOR * in_short_s > sum(span.seconds for span in latest if span.seconds > short_s)
