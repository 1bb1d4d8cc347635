"""The two caps on the running tasks of a queue: for what they are seen to use, and for places hidden in the app."""

from __future__ import annotations

from collections.abc import Sequence
from heapq import nlargest
from math import inf, log, sqrt
from operator import attrgetter
from statistics import fmean
from typing import Final

from ezthrottle_provider.scheduling.long_requests.harmless_level import HarmlessLevel
from ezthrottle_provider.scheduling.long_requests.occupant_cap import OccupantCap
from ezthrottle_provider.scheduling.long_requests.occupants import Span
from ezthrottle_provider.scheduling.long_requests.reserve import PRESENCE_S, RECENT_S
from ezthrottle_provider.scheduling.long_requests.witnesses import Witnesses

MIN_SUSPECT_TASKS: Final = 2
"""No cap could reduce fewer running tasks."""

# A cap is judged only after it has held for this long, since requests that end earlier began before it.
_SETTLE_S: Final = 0.5
_GROWTH_PER_S: Final = 0.1

_HARMLESS_DELAY: Final = log(1.5)
# Suspects exceed what is harmless by this part of it, and by this many standard deviations of random arrivals.
_SUSPECT_EXCESS: Final = 0.5
_SUSPECT_DEVIATIONS: Final = 2.0
# Witnesses relapse if the latest ones take this many times as long as under a cap that has just been lifted.
_RELAPSE: Final = 3.0
_RELAPSE_WITNESSES: Final = 24
_KEPT_AFTER_RELAPSE_S: Final = 300.0


class MeasuredCap:
    """A cap on tasks that take the threads or the CPU. It shrinks while they do harm, and then grows until unused."""

    def __init__(self) -> None:
        self.size = inf
        self.exceeded_at = -inf  # only requests that have begun since then have met this size
        self._harmed_at = -inf

    def note_running(self, now: float, running: int) -> None:
        if running > self.size:
            self.exceeded_at = now

    def shrink(self, now: float, size: float) -> None:
        self._harmed_at = now
        if now - self.exceeded_at >= _SETTLE_S:
            self.size = max(1.0, size)
            self.exceeded_at = now

    def grow(self, now: float, elapsed_s: float, *, tasks: int, threads: float) -> None:
        """``tasks`` is how many run or wait."""
        if self.size == inf or now - self._harmed_at <= RECENT_S:
            return
        self.size += max(1.0, _GROWTH_PER_S * self.size) * elapsed_s
        if tasks < self.size / 2 or self.size > threads + 1:
            self.size = inf


class HiddenCap:
    """A cap on tasks that may hold a database's connections, by the rule of ``long_requests/hidden_places.py``.

    Tasks are not suspect if their number is harmless, or if the witnesses were already slow when they came.
    """

    def __init__(self, now: float, *, came_in_slowdown: bool) -> None:
        self.search: OccupantCap | None = None
        self.has_helped = False  # the witnesses are better off under the cap
        self.harmless = HarmlessLevel()
        self._capped_at = -inf
        self._futile = (-inf, inf)  # when a cap was last lifted as futile, and the witnesses' latency then
        self._kept_until = -inf
        self._acquitted_until = now + PRESENCE_S if came_in_slowdown else -inf
        # So many ran when the acquittal ended. Tasks that only wait level off, while those that lack places pile up.
        self._acquitted = 0

    @property
    def size(self) -> float:
        return inf if self.search is None else self.search.size

    @property
    def is_proven(self) -> bool:
        return self.search is not None and (self.has_helped or self.search.is_confirmed)

    def suspects(self, now: float, running: int) -> bool:
        level = max(self.harmless.running, self._acquitted)
        margin = max(_SUSPECT_EXCESS * level, _SUSPECT_DEVIATIONS * sqrt(level))
        return running >= max(MIN_SUSPECT_TASKS, level + margin) and now > self._acquitted_until

    def record_harmless(self, now: float, running: int, witnesses: Witnesses) -> None:
        """If the witnesses are quick, record the fewest tasks that have run beside them."""
        self.harmless.observe(now, running)
        if now <= self._acquitted_until:
            self._acquitted = running
        # The latest few witnesses may all be on routes that need nothing of what the tasks hold.
        if not witnesses.are_quick() or witnesses.delay() > _HARMLESS_DELAY:
            return

        self._acquitted_until = -inf
        self._acquitted = 0
        self.harmless.record(now, witnesses)

    def restore_on_relapse(self, now: float, running: int, witnesses: Witnesses) -> None:
        """Each capped queue still runs one task. If these fill the places, only lifting shows what the caps did."""
        lifted_at, capped_s = self._futile
        if now - lifted_at < RECENT_S and _latest_mean_s(witnesses) > _RELAPSE * capped_s:
            self._futile = (-inf, inf)
            self._kept_until = now + _KEPT_AFTER_RELAPSE_S
            self.has_helped = True
            self.begin(now, running)

    def begin(self, now: float, running: int) -> None:
        self.search = OccupantCap(
            now, running=running, harmless=self.harmless.running, usual_load=0.0, is_confirmed=False, may_pause=False
        )
        self._capped_at = now

    def update(self, now: float, own: Sequence[Span], witnesses: Witnesses) -> None:
        """Move the cap, or lift it. ``own`` has the running tasks, and those that have ended lately."""
        search = self.search
        if search is None:
            return

        self.harmless.observe(now, sum(span.is_running for span in own))
        search.update(now, own, witnesses)
        if witnesses.since(self._capped_at).are_quick():
            self.has_helped = True

        is_futile = search.is_futile and now > self._kept_until
        if is_futile:
            self._futile = (now, _latest_mean_s(witnesses))
            self._acquitted_until = now + PRESENCE_S

        is_unused = now - search.used_at > RECENT_S or not witnesses.spans
        if is_unused or is_futile or search.is_disproved:
            self.search = None
            self.has_helped = False


def _latest_mean_s(witnesses: Witnesses) -> float:
    latest = nlargest(_RELAPSE_WITNESSES, witnesses.spans, key=attrgetter("ended_at"))
    return fmean(span.seconds for span in latest) if latest else 0.0
