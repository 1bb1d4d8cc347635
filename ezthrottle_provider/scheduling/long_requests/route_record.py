"""What is known about the long requests to one route: how they came, how many are harmless, and what they have done."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from heapq import nsmallest
from itertools import pairwise
from math import inf
from operator import attrgetter
from typing import Final

from .harmless_level import HarmlessLevel
from .occupants import Span, as_seen_at
from .reserve import PRESENCE_S
from .usual_traffic import UsualTraffic
from .witnesses import Witnesses

CLEAR_GROWTH: Final = 2.0
"""With this many times its harmless number, a route takes the suspicion off those that have grown less."""

# A request that begins on a route that is usually quick is a surprise, so less growth is suspicious there.
_ORDINARY_GROWTH: Final = 1.1
# A new route may be one of the slower ordinary ones, so its requests may take longer and still be short.
_NEW_ROUTE_FACTOR: Final = 2.0
# A burst has this many requests, and half of them come within this time. Fewer coincide by chance.
_MIN_BURST: Final = 4
_BURST_S: Final = 0.5
# Each customer's own excess still starts slowly on an innocent route. A crowd has none, and would come in at once.
_MAX_INNOCENT_CUSTOMERS: Final = 3
_FIRST_WITNESSES: Final = 8  # after a burst; they tell whether the harm came with it


def _came_at(now: float, long: Iterable[Span]) -> float:
    """Return when long requests first ran side by side, since one at a time makes nobody an occupant."""
    ordered = sorted(long, key=attrgetter("began_at"))
    overlaps = (later.began_at for earlier, later in pairwise(ordered) if later.began_at < earlier.ended_at)
    return next(overlaps, ordered[0].began_at if ordered else now)


class RouteRecord:
    """``own`` has the requests that have aroused the suspicion, and ``others`` those of everybody else."""

    def __init__(
        self, now: float, route: str, own: Sequence[Span], others: Sequence[Span], usual: UsualTraffic
    ) -> None:
        lengths = usual.lengths
        self._usual = usual
        self._is_ordinary = route in lengths
        # This stays as it is, although the usual latency may rise.
        self.short_s = lengths.get(route, _NEW_ROUTE_FACTOR * lengths.default_s)
        self.seen_at = now
        self.harmless = HarmlessLevel()
        self.running = 0
        self._customers = 0  # of the running requests

        self._came_at = _came_at(now, filter(lengths.is_long, own))
        before = Witnesses(self._came_at, list(as_seen_at(self._came_at, others)), usual.latencies)
        # The requests are not to blame for a slowdown that was there before them, for as long as it lasts.
        self.delay_before = before.slowdown()

        self._has_harmed = False  # the witnesses have become slower while more than the harmless number ran
        self._seems_harmless = False  # they have not, and the latest ones are no slower than before
        self._burst_at = -inf
        self._acquitted_until = -inf

    @property
    def does_no_harm(self) -> bool:
        return self._seems_harmless or not self.harmless.is_exceeded_by(self.running)

    @property
    def is_innocent(self) -> bool:
        """Whether the requests to a route without ordinary ones are known not to have caused a slowdown."""
        return 0 < self._customers <= _MAX_INNOCENT_CUSTOMERS and not self._is_ordinary and self.does_no_harm

    def is_suspect(self, now: float, running: int) -> bool:
        if now <= self._acquitted_until:
            return False
        if self._is_ordinary:
            return running > _ORDINARY_GROWTH * self.harmless.running
        return self.harmless.is_exceeded_by(running)

    def end_slowdown(self) -> None:
        self.delay_before = 0.0

    def acquit(self, now: float) -> None:
        self._acquitted_until = now + PRESENCE_S

    def observe(self, now: float, running: Sequence[Span], others: Sequence[Span]) -> None:
        self.running = len(running)
        self._customers = len({span.customer for span in running})
        self.harmless.observe(now, self.running)
        if now - self._burst_at > PRESENCE_S:
            self._watch_burst(sorted(span.began_at for span in running))
        if not self._has_harmed and self.harmless.is_exceeded_by(self.running):
            witnesses = Witnesses(now, others, self._usual.latencies, self.delay_before)
            self._has_harmed = witnesses.are_slow()
            self._seems_harmless = not self._has_harmed and (self.delay_before > 0.0 or witnesses.are_quick())

    def _watch_burst(self, starts: Sequence[float]) -> None:
        harmless = self.harmless.running
        if len(starts) < _MIN_BURST + CLEAR_GROWTH * harmless:
            return
        grew_at = starts[harmless] if harmless else self._came_at
        middle_at = starts[len(starts) // 2]
        if middle_at - grew_at < _BURST_S:
            self._burst_at = middle_at

    def record_harmless(self, now: float, witnesses: Witnesses, *, is_limited: bool) -> None:
        """The witnesses are quick. That shows nothing if the adaptive limit holds back a route that has done harm."""
        if is_limited and self._has_harmed:
            return
        self.harmless.record(now, witnesses)
        if CLEAR_GROWTH * self.harmless.running > self.running:
            self._burst_at = -inf

    def explains_harm(self, now: float, witnesses: Witnesses) -> bool:
        """Return whether the harm is no coincidence: the route is usually quick, or the harm came with a burst."""
        if self._is_ordinary:
            return True
        if now - self._burst_at > PRESENCE_S:
            return False
        first = nsmallest(_FIRST_WITNESSES, witnesses.since(self._burst_at).spans, key=attrgetter("began_at"))
        return not witnesses.among(first).are_quick()
