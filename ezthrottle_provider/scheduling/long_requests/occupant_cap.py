"""Searches for the most long requests that some occupants can run while other customers' requests stay quick.

1. A request cannot be taken back, so the occupants first *drain* to the cap. If the witnesses recover sooner, the cap
   is what runs then.
2. The cap rises by a step whenever the witnesses are quick, but only rarely to a number that has done harm.
3. It falls while they are slow. It is *futile* if even its floor brings them no relief.
4. It is *disproved* if they are quick beside as many requests as ran when it began.
5. One request may be too many, as where many workers share a small database. A confirmed cap then *pauses* at 0 after
   each request, so that the witnesses are quick for most of the time.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import nlargest
from math import inf
from operator import attrgetter
from typing import Final

from ezthrottle_provider.scheduling.headroom import places_for

from .occupants import Span
from .witnesses import Witnesses

# A queue inside the app takes a while to build up.
_WITNESSES_PER_STEP: Final = 12
_KEPT: Final = 0.7  # of a cap that is too high
# The floor is this part of what was harmless before.
_FLOOR: Final = 1 / 3
# A harmful number is tried again after this time, plus that of a few requests. Each failure doubles it.
_RETRY_S: Final = 30.0
_MAX_RETRY_S: Final = 600.0
_RETRY_REQUESTS: Final = 4.0
_PAUSE_REQUESTS: Final = 2.0  # the length of a pause
# The witnesses may become slow by coincidence after one step, but hardly after so many.
_CONFIRMING_STEPS: Final = 2
# The witnesses' own backlog may keep them slow for this long after a drain.
_RECOVERY_S: Final = 10.0
_BACKLOG_SHRINKS_S: Final = 2.0
_PATIENCE_S: Final = 10.0
_PATIENCE_IF_CONFIRMED_S: Final = 30.0
# No witness ends for this long in an outage. Failovers and pauses of the garbage collector are shorter.
_OUTAGE_S: Final = 5.0
# Requests are relieved if the latest ones take at most this part of what they took before the cap.
_RELIEVED: Final = 0.5
_COMPARED_REQUESTS: Final = 4


def _latest_s(spans: Sequence[Span]) -> float:
    """Return the highest latency among the last requests that have ended, or 0 if none has."""
    latest = nlargest(_COMPARED_REQUESTS, (span for span in spans if not span.is_running), key=attrgetter("ended_at"))
    return max((span.seconds for span in latest), default=0.0)


class OccupantCap:
    """One period of capping. ``is_confirmed`` says that the occupants are known to be the cause."""

    def __init__(
        self, now: float, *, running: int, harmless: int, usual_load: float, is_confirmed: bool, may_pause: bool
    ) -> None:
        self._floor = max(1, int(_FLOOR * harmless))
        # The witnesses need room for their backlog too.
        self.size = self._floor if is_confirmed else max(1, harmless)
        self.is_confirmed = is_confirmed
        self.is_futile = False
        self.is_disproved = False
        self.is_outage = True  # the occupants drain, or the witnesses have not recovered since
        self.first_running = running
        self.used_at = now  # when the occupants last ran as many requests as they may

        self._began_at = now
        self._exceeded_at = now
        self._may_pause = may_pause
        self._request_s = 0.0  # the longest of the occupants' latest requests
        self._usual_load = usual_load
        self._was_quick = False  # since the cap last fell
        self._harmful = running
        self._harmed_at = now
        self._retry_s = _RETRY_S
        self._before_step: int | None = None  # the size before a step that has not been judged yet
        self._failed_steps = 0
        self._judged_from = now  # only witnesses that have begun since then have met this size
        self._is_stalled = True  # no witness has ended since the cap began
        # The least time that the running witnesses have occupied at the floor, and when.
        self._least_backlog = (inf, now)
        # The latencies of the occupants and the witnesses when the occupants first were within the cap.
        self._uncapped_s: tuple[float, float] | None = None

    def update(self, now: float, own: Sequence[Span], witnesses: Witnesses) -> None:
        """``own`` has the occupants' running requests, and those that have ended lately."""
        running = sum(span.is_running for span in own)
        self._request_s = max((span.seconds for span in own), default=self._request_s)
        if running >= self.size:
            self.used_at = now
        if self._is_stalled:
            self._watch_stall(now, own, witnesses)

        if running > self.size:
            self.is_outage = True
            self._exceeded_at = self._judged_from = now
            if witnesses.since(self._harmed_at).are_quick():
                self.size = running
                self.is_disproved = running >= self.first_running and not self.is_confirmed
            return

        if now - self._exceeded_at >= _RECOVERY_S or witnesses.are_quick():
            self.is_outage = False
        self._watch_relief(now, own, witnesses)
        latest = witnesses.since(self._judged_from)
        if latest.are_slow():
            self._lower(now, running, witnesses)
        elif latest.are_quick():
            self._note_quick(now, running, latest)

    def _note_quick(self, now: float, running: int, latest: Witnesses) -> None:
        self._least_backlog = (inf, now)
        self.is_disproved = running >= self.first_running and not self.is_confirmed
        self._was_quick = True
        is_far_below = 2 * self.size < self._harmful
        is_judged = is_far_below or len(latest.spans) >= _WITNESSES_PER_STEP
        if running == self.size and is_judged and (latest.have_room() or not self.is_confirmed):
            self._raise(now)

    def _watch_stall(self, now: float, own: Sequence[Span], witnesses: Witnesses) -> None:
        """The first witness to end has had the first free place. That tells how many there are at most."""
        ended = [span for span in witnesses.spans if not span.is_running and span.ended_at > self._began_at]
        if ended:
            self._is_stalled = False
            first = min(ended, key=attrgetter("ended_at"))
            # Another place may have come free while it worked.
            placed_at = (witnesses.worked_from(first) + first.ended_at) / 2
            beside = [span for span in own if span.began_at < placed_at <= span.ended_at]
            # Later requests may have been in line behind it. But it may also have had its place before most came.
            ahead = sum(span.began_at < first.began_at for span in beside)
            places = 1 + (ahead if 2 * ahead > len(beside) else len(beside))
            self._harmful = max(2, min(self._harmful, places + 1 - places_for(self._usual_load, places)))
        elif now - self._began_at > _OUTAGE_S:
            self.is_confirmed = True

    def _watch_relief(self, now: float, own: Sequence[Span], witnesses: Witnesses) -> None:
        """Even one request that computes delays others, so a cap can help without making them quick.

        The occupants' own requests then get quicker too, unlike long polls beside a slowdown that fades by itself.
        """
        latest_s = (_latest_s(own), _latest_s(witnesses.spans))
        if self._uncapped_s is None:
            self._uncapped_s = latest_s
        elif all(0.0 < after < _RELIEVED * before for after, before in zip(latest_s, self._uncapped_s, strict=True)):
            self._least_backlog = (inf, now)

    def _lower(self, now: float, running: int, witnesses: Witnesses) -> None:
        # Only a long delay is worth a pause.
        is_held_up = witnesses.since(self._judged_from).are_held_up()
        if self._before_step is not None and (self._before_step or is_held_up):
            self._take_step_back(self._before_step)
        elif self.size > self._floor:
            if self._was_quick:
                self._harmful = self.size
            self.size = max(self._floor, int(_KEPT * running))
        else:
            self._check_futility(now, witnesses)
            if not (running and is_held_up and self._may_go_below_floor(now)):
                return
            self.size = int(_KEPT * self.size)

        self._before_step = None
        self._was_quick = False
        self._harmed_at = self._judged_from = now

    def _take_step_back(self, size: int) -> None:
        self._failed_steps += 1
        if self._failed_steps >= _CONFIRMING_STEPS:
            self.is_confirmed = True
        if self.size == self._harmful:
            self._retry_s = min(2.0 * self._retry_s, _MAX_RETRY_S)
        self._harmful = self.size
        self.size = size

    def _may_go_below_floor(self, now: float) -> bool:
        _, shrank_at = self._least_backlog
        is_recovering = not self._was_quick and now - shrank_at <= _BACKLOG_SHRINKS_S
        return self._may_pause and self.is_confirmed and not is_recovering

    def _check_futility(self, now: float, witnesses: Witnesses) -> None:
        """After an outage the witnesses are slow until their own backlog is gone, so see whether that shrinks."""
        ages_s = [span.seconds for span in witnesses.spans if span.is_running]
        least_s, least_at = self._least_backlog
        if sum(ages_s) < _KEPT * least_s:
            self._least_backlog = (sum(ages_s), now)
            return
        patience_s = _PATIENCE_IF_CONFIRMED_S if self.is_confirmed else _PATIENCE_S
        self.is_futile = now - least_at > patience_s + max(ages_s, default=0.0)

    def _raise(self, now: float) -> None:
        self._before_step = None
        pause_s = _PAUSE_REQUESTS * self._request_s
        retry_s = self._retry_s + _RETRY_REQUESTS * self._request_s if self.size else pause_s
        if self.size + 1 >= self._harmful and self.is_confirmed and now - self._harmed_at <= retry_s:
            return
        if self.size >= self._harmful:
            self._harmful = 2 * self.size + 1

        self._before_step = self.size
        step = min(self.size // 4, (self._harmful - self.size) // 3) if self.is_confirmed else self.size // 2
        self.size += max(1, step)
        self._judged_from = now
