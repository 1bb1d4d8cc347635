"""Tells whether some requests, the *witnesses*, are slower than is usual for their routes.

A witness counts while it still runs, because in an outage none ends. Latencies are logarithms, so only ratios matter.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from math import exp, inf, log, sqrt
from operator import attrgetter
from typing import Final, NamedTuple

from .occupants import Span

# It takes more delay to set a cap than to keep one.
_HARM: Final = log(1.8)
_SLOW: Final = log(1.5)
_HELD_UP: Final = log(4.5)
# Where requests share a processor, this delay shows that it is fully used.
_BUSY: Final = log(1.25)

_MAX_ROUTES: Final = 1_000
_MIN_SAMPLES: Final = 5
_SPAN: Final = 200  # requests in a route's moving mean
# This is added to each latency, because a busy machine delays any request by as much.
_JITTER_S: Final = 0.01
# Early latencies may agree by chance, so the variance starts high and has a floor.
_PRIOR_VARIANCE: Final = 0.3
_MIN_VARIANCE: Final = 0.08
# No single witness says more than this, since it may be slow for a reason of its own.
_MAX_DEVIATIONS: Final = 4.0
_MIN_WITNESSES: Final = 3
# The latest few witnesses show an outage at once, and more of them show a mild slowdown.
_WINDOWS: Final = (4, 12, 48)
# As each witness says only so much, a large slowdown is measured in several rounds.
_ROUNDS: Final = 3
_MAX_MARGIN: Final = log(2.7)


class _Delay(NamedTuple):
    """The mean logarithm of latency ÷ usual latency, and its standard error."""

    mean: float = 0.0
    error: float = inf
    witnesses: int = 1
    since: float = inf  # when the first of its witnesses began

    @property
    def at_least(self) -> float:
        # A few witnesses may all be cache misses, which a variance does not foresee.
        return self.mean - (2.0 + 4.0 / self.witnesses) * self.error

    @property
    def at_most(self) -> float:
        return self.mean + 1.5 * self.error


@dataclass(slots=True)
class _Usual:
    mean: float
    variance: float = _PRIOR_VARIANCE
    samples: int = 1

    def deviation_of(self, span: Span, offset: float = 0.0) -> float:
        bound = _MAX_DEVIATIONS * sqrt(max(_MIN_VARIANCE, self.variance))
        return max(-bound, min(log(span.seconds + _JITTER_S) - self.mean - offset, bound))


class _Testimony(NamedTuple):
    began_at: float
    route: str
    deviation: float
    variance: float
    is_running: bool


class UsualLatencies:
    """The usual latency of each route. The route that was used longest ago is forgotten first."""

    def __init__(self) -> None:
        self._routes: OrderedDict[str, _Usual] = OrderedDict()

    def learn(self, span: Span) -> None:
        usual = self._routes.get(span.route)
        if usual is None:
            self._routes[span.route] = _Usual(log(span.seconds + _JITTER_S))
            if len(self._routes) > _MAX_ROUTES:
                self._routes.popitem(last=False)
            return

        self._routes.move_to_end(span.route)
        deviation = usual.deviation_of(span)
        usual.samples = min(usual.samples + 1, _SPAN)
        usual.mean += deviation / usual.samples
        usual.variance += (deviation**2 - usual.variance) / (usual.samples + 1)

    def knows(self, route: str) -> bool:
        usual = self._routes.get(route)
        return usual is not None and usual.samples >= _MIN_SAMPLES

    def seconds_of(self, route: str) -> float:
        usual = self._routes.get(route)
        return 0.0 if usual is None else exp(usual.mean)

    def testimony_of(self, now: float, span: Span, offset: float) -> _Testimony | None:
        usual = self._routes.get(span.route)
        if usual is None or usual.samples < _MIN_SAMPLES:
            return None
        # Of younger requests, only the quick ones have ended.
        if now - span.began_at <= 2.0 * exp(usual.mean + offset):
            return None
        variance = max(_MIN_VARIANCE, usual.variance)
        return _Testimony(span.began_at, span.route, usual.deviation_of(span, offset), variance, span.is_running)


class Witnesses:
    """Some requests, and what they show. ``offset`` is a delay that counts as none. If they are few, nothing holds."""

    def __init__(
        self,
        now: float,
        spans: Sequence[Span],
        usual: UsualLatencies,
        offset: float = 0.0,
        *,
        taken_from: Witnesses | None = None,
    ) -> None:
        self.spans = spans
        self._now = now
        self._usual = usual
        self._offset = offset
        self._taken_from = taken_from

    def since(self, moment: float) -> Witnesses:
        later = [span for span in self.spans if span.began_at >= moment]
        return Witnesses(self._now, later, self._usual, self._offset, taken_from=self)

    def among(self, spans: Sequence[Span]) -> Witnesses:
        return Witnesses(self._now, spans, self._usual, self._offset)

    def worked_from(self, span: Span) -> float:
        """Estimate when a witness that has ended got its place."""
        return span.ended_at - self._usual.seconds_of(span.route)

    def are_held_up(self) -> bool:
        return self._beyond(_HELD_UP - _SLOW).are_slow()

    def are_harmed(self) -> bool:
        return self._first_clear(_HARM).at_least > _HARM

    def are_slow(self) -> bool:
        return self._first_clear(_SLOW).at_least > _SLOW

    def are_quick(self) -> bool:
        # The first witnesses after some moment may all be on routes that need no place.
        if self._taken_from is not None and self._taken_from._stalled_routes:
            return False
        return self._first_clear(_SLOW).at_most < _SLOW

    def have_room(self) -> bool:
        """Return whether quick witnesses seem to be not delayed at all."""
        return self._first_clear(_SLOW).mean < _BUSY

    def quick_since(self) -> float:
        """Return when the oldest witness began that is needed to show that every busy route is quick."""
        of_routes = (latest[-1].began_at for latest in _latest_by_route(self._testimonies))
        return min([self._first_clear(_SLOW).since, *of_routes])

    def delay(self) -> float:
        """Return the delay that the latest witnesses have at least."""
        return max(delay.at_least for delay in self._delays[1:])

    def slowdown(self) -> float:
        """Return the delay that the witnesses have at most, if they are slower than usual; else 0."""
        witnesses = self
        for _ in range(_ROUNDS):
            rest = max(delay.at_least for delay in witnesses._delays)
            if rest <= 0.0:
                break
            witnesses = witnesses._beyond(rest)
        if witnesses is self:
            return 0.0
        return witnesses._offset + min(_MAX_MARGIN, 2.0 * witnesses._delays[1].error)

    def _beyond(self, delay: float) -> Witnesses:
        return Witnesses(self._now, self.spans, self._usual, self._offset + delay)

    def _first_clear(self, threshold: float) -> _Delay:
        """The latest witnesses have the last word, since earlier ones may have met another load."""
        return next((one for one in self._delays if one.at_most < threshold or one.at_least > threshold), _Delay())

    @cached_property
    def _testimonies(self) -> list[_Testimony]:
        """The latest come first."""
        latest = sorted(self.spans, key=attrgetter("began_at"), reverse=True)
        found = (self._usual.testimony_of(self._now, span, self._offset) for span in latest)
        return list(islice(filter(None, found), max(_WINDOWS)))

    @cached_property
    def _stalled_routes(self) -> list[list[_Testimony]]:
        """The latest witnesses of each route on which they all still run. Newer ones elsewhere outdate none."""
        return [latest for latest in _latest_by_route(self._testimonies) if all(one.is_running for one in latest)]

    @cached_property
    def _delays(self) -> list[_Delay]:
        return [_worst_delay(self._testimonies[:size], self._stalled_routes) for size in _WINDOWS]


def _latest_by_route(testimonies: Sequence[_Testimony]) -> list[list[_Testimony]]:
    """Return the latest few witnesses of each route that has as many."""
    size = min(_WINDOWS)
    return [route[:size] for route in _by_route(testimonies) if len(route) >= size]


def _worst_delay(testimonies: Sequence[_Testimony], stalled: Sequence[Sequence[_Testimony]]) -> _Delay:
    """Routes that need nothing of what the occupants hold must not hide the delay of those that do."""
    return max(map(_mean_delay, (testimonies, *_by_route(testimonies), *stalled)), key=attrgetter("at_least"))


def _by_route(testimonies: Sequence[_Testimony]) -> list[list[_Testimony]]:
    by_route = defaultdict(list)
    for testimony in testimonies:
        by_route[testimony.route].append(testimony)
    return list(by_route.values())


def _mean_delay(testimonies: Sequence[_Testimony]) -> _Delay:
    if len(testimonies) < _MIN_WITNESSES:
        return _Delay()
    weight = sum(1.0 / one.variance for one in testimonies)
    mean = sum(one.deviation / one.variance for one in testimonies) / weight
    return _Delay(mean, 1.0 / sqrt(weight), len(testimonies), testimonies[-1].began_at)
