"""A request's *own time*: how long it has occupied a place, without the wait that it has shared with other requests.

Places are mostly handed out in order. So once a later request has ended, an earlier one has had its place, and its time
from then on is its own. Where all requests share a processor instead, own times grow alike, and can still be compared.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import accumulate
from math import inf
from operator import attrgetter
from typing import Final

from .occupants import Span
from .usual_traffic import slow_quantile

# A route with fewer requests is too quiet to compare with.
_MIN_PEERS: Final = 4


class _Peers:
    """The requests that others are compared with."""

    def __init__(self, spans: Iterable[Span]) -> None:
        self._spans = sorted(spans, key=attrgetter("began_at"))
        self._starts = [span.began_at for span in self._spans]
        ends = (inf if span.is_running else span.ended_at for span in reversed(self._spans))
        # For each position, this is the earliest end among the requests from there on.
        self._first_ends = [*reversed(list(accumulate(ends, min))), inf]

    def own_s(self, span: Span) -> float:
        overtaken_at = self._first_ends[bisect_right(self._starts, span.began_at)]
        return max(0.0, span.ended_at - overtaken_at)

    def outlasted_s(self, span: Span) -> float:
        """The first ends only rise, so the last request that has ended before this one is found by bisection."""
        overtakers = bisect_left(self._first_ends, span.ended_at)
        return max(0.0, self._starts[overtakers - 1] - span.began_at) if overtakers else 0.0

    def slowest_s(self, since: float) -> float:
        recent = [span for span in self._spans if span.ended_at >= since]
        ended = [self.own_s(span) for span in recent if not span.is_running]
        # The slowest requests end last, so the running ones count too, unless they may all still be waiting.
        running = [self.own_s(span) for span in recent if span.is_running]
        return slow_quantile([*ended, *filter(None, running)])


class OwnTimes:
    """Measures requests against ``others``: those to the same route if there are some, else those to every route."""

    def __init__(self, others: Sequence[Span]) -> None:
        by_route = defaultdict(list)
        for span in others:
            by_route[span.route].append(span)
        busy = {route: _Peers(spans) for route, spans in by_route.items() if len(spans) >= _MIN_PEERS}
        self._peers = busy or {"": _Peers(others)}

    def own_s(self, span: Span) -> float:
        """Return the least own time that a request has had."""
        return min(peers.own_s(span) for peers in self._peers_of(span.route))

    def outlasted_s(self, span: Span) -> float:
        """Return for how long after a request's start others have still come and gone beside it."""
        return min(peers.outlasted_s(span) for peers in self._peers_of(span.route))

    def slowest_s(self, spans: Iterable[Span], since: float) -> float:
        """Return an own time that few of these requests' peers have exceeded since some moment."""
        routes = {span.route for span in spans}
        return max(peers.slowest_s(since) for route in routes for peers in self._peers_of(route))

    def _peers_of(self, route: str) -> Iterable[_Peers]:
        return (self._peers[route],) if route in self._peers else self._peers.values()
