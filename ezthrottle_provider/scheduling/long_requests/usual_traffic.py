"""What a pool's requests are like while no customer holds the others up. Long and slow are measured against it.

An outage must not become usual, so nothing is learnt from requests that have met a slowdown. Only one that has lasted
for a minute is taken for the way in which the service works now. A worker that starts in an outage cannot know that,
so it learns anew if requests become far quicker in its first minute.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Sequence
from itertools import islice
from math import inf
from statistics import fmean
from typing import Final

from .occupants import LONG_FACTOR, Span
from .reserve import RECENT_S
from .witnesses import UsualLatencies

MIN_LONG_S: Final = 0.25
"""No shorter request makes its sender an occupant."""

_REQUESTS: Final = 192
_LASTING_S: Final = 60.0
_MEASURE_EVERY_S: Final = 2.0
# The quickest requests end first. So learning takes this many requests, and this many of their latencies.
_WARM_UP_REQUESTS: Final = 8
_WARM_UP_LATENCIES: Final = 8.0
# A route is ordinary if it usually takes at most this many times as long as that of the median request.
_ORDINARY_FACTOR: Final = 20.0
# A request may have been a cache hit if it takes at most this part of the time of its route's slow requests.
_HIT_FRACTION: Final = 0.25
_SLOW_QUANTILE: Final = 0.9
# An outage has ended if so many of the latest requests are far quicker than before. Fewer may be cache hits.
_LATEST_REQUESTS: Final = 12
_MIN_QUICKER: Final = 10


def slow_quantile(seconds: Collection[float]) -> float:
    """Return the 90th percentile of some durations, or 0 if there are none."""
    if not seconds:
        return 0.0
    return sorted(seconds)[int(_SLOW_QUANTILE * len(seconds))]


def _count_far_quicker(latest: Iterable[Span], earlier: Iterable[Span]) -> int:
    """Count the requests that would be cache hits even beside the quickest quarter of their route's earlier ones."""
    by_route = defaultdict(list)
    for span in earlier:
        by_route[span.route].append(span.seconds)
    quick_s = {route: sorted(seconds)[len(seconds) // 4] for route, seconds in by_route.items()}
    return sum(span.seconds < _HIT_FRACTION * quick_s.get(span.route, 0.0) for span in latest)


class Lengths(dict[str, float]):
    """The seconds up to which a request to each route is short. The keys are the ordinary routes."""

    def __init__(self, usual: Collection[Span]) -> None:
        by_route = defaultdict(list)
        for span in usual:
            by_route[span.route].append(span.seconds)
        means_s = {route: fmean(seconds) for route, seconds in by_route.items()}
        by_request = sorted(means_s[span.route] for span in usual) or [inf]
        max_ordinary_s = _ORDINARY_FACTOR * by_request[len(by_request) // 2]

        self.mean_s = fmean(seconds for seconds in by_request if seconds <= max_ordinary_s)
        self.default_s = LONG_FACTOR * self.mean_s
        for route, mean_s in means_s.items():
            if mean_s <= max_ordinary_s:
                self[route] = max(self.default_s, LONG_FACTOR * mean_s)

        self.ordinary = [span for span in usual if span.route in self]
        self._hit_s = {route: _HIT_FRACTION * slow_quantile(by_route[route]) for route in self}

    def __missing__(self, route: str) -> float:
        return self.default_s

    def has_needed_place(self, span: Span) -> bool:
        """Cache hits stay quick in any outage, so they show neither that places are free nor whose turn has come."""
        return span.seconds >= self._hit_s.get(span.route, 0.0)

    def is_long(self, span: Span) -> bool:
        """A route that is not ordinary has a lower threshold, so that its requests do not pass for ordinary ones."""
        return span.seconds > MIN_LONG_S and span.seconds > self.get(span.route, self.mean_s)


class UsualTraffic:
    """A sample of the usual requests, and the usual latency of each route."""

    def __init__(self) -> None:
        self.latencies = UsualLatencies()
        self.lengths = Lengths(())
        self.is_known = False  # the warm-up is over
        self._spans: deque[Span] = deque(maxlen=_REQUESTS)
        self._first_at = inf
        self._measure_at = -inf  # when ``lengths`` is next derived from the sample
        self._slow_since = -inf
        self._slow_at = -inf
        self._learns_from = -inf  # requests that began earlier have met a slowdown

    def load(self) -> float:
        """Return the mean number of running requests, as far as the sample shows it."""
        period_s = self._spans[-1].ended_at - self._spans[0].began_at
        return sum(span.seconds for span in self._spans) / max(1.0, period_s)

    def note_slowdown(self, now: float, *, has_suspects: bool) -> None:
        """Record that requests may be delayed now. Beside suspects that never becomes usual."""
        if has_suspects or now - self._slow_at > RECENT_S:
            self._slow_since = now
        if now - self._slow_since < _LASTING_S:
            self._learns_from = now
        self._slow_at = now

    def accept_slowdown(self, now: float) -> None:
        """Take the present slowdown as usual, because nobody's requests have caused it."""
        self._slow_since = now - _LASTING_S
        self._slow_at = now

    def learn(self, now: float, ended: Iterable[Span], running: Iterable[Span] = ()) -> None:
        calm = [span for span in ended if span.began_at > self._learns_from]
        if not calm:
            return

        self._spans.extend(calm)
        if now - self._first_at < _LASTING_S and self._has_outage_ended():
            calm = list(self._spans)[-_LATEST_REQUESTS:]
            self._start_over(calm)

        has_new_route = any(span.route not in self.lengths for span in calm)
        if has_new_route or not self.is_known or now >= self._measure_at:
            self._measure_at = now + _MEASURE_EVERY_S
            self.lengths = Lengths(self._spans)
        for span in filter(self.lengths.has_needed_place, calm):
            self.latencies.learn(span)

        self._first_at = min(self._first_at, calm[0].began_at)
        if not self.is_known:
            self.is_known = self._has_warmed_up(now - self._first_at, running)

    def _has_outage_ended(self) -> bool:
        latest = list(islice(reversed(self._spans), _LATEST_REQUESTS))
        # Usually none of them is even quick enough for a cache hit, and then nothing needs sorting.
        if all(map(self.lengths.has_needed_place, latest)):
            return False
        earlier = islice(self._spans, len(self._spans) - len(latest))
        return _count_far_quicker(latest, earlier) >= _MIN_QUICKER

    def _start_over(self, spans: Sequence[Span]) -> None:
        self._spans = deque(spans, maxlen=_REQUESTS)
        self.lengths = Lengths(spans)
        self.latencies = UsualLatencies()

    def _has_warmed_up(self, age_s: float, running: Iterable[Span]) -> bool:
        if len(self._spans) < _WARM_UP_REQUESTS or age_s < _WARM_UP_LATENCIES * self.lengths.mean_s:
            return False
        # Only a route's cache hits may have ended so far.
        awaits_slow_ones = any(span.route in self.lengths and span.seconds > age_s / 2 for span in running)
        return not awaits_slow_ones or age_s > _LASTING_S
