"""Searches for the most requests that some occupants can run while the witnesses are not harmed, as TCP does on loss.

1. A request cannot be taken back, so after harm the occupants *drain* to a lower cap. If the witnesses recover sooner,
   the cap is what runs then.
2. The cap rises by a step whenever the witnesses are well, but only rarely to a number that has done harm.
3. It is *futile* if its floor brings the witnesses no relief, and *disproved* if they recover before anything drains.
4. A slowdown may end by itself during a drain. So the cap is *confirmed* only by a long outage, by a first place that
   came free as the occupants drained, or by harm that has twice returned as the cap rose.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from statistics import median
from typing import Final

from ezthrottle_provider.scheduling.protection.long_requests.spans import Span

from .witnesses import Witnesses

_SLOW: Final = 1.5
_SURE: Final = 2.0  # standard deviations
_LOSS_SURPRISE: Final = 4.0
# A step is judged by so many witnesses, and by more near a harmful number: a queue in the app takes a while to build.
_WITNESSES_PER_STEP: Final = 4
_WITNESSES_PER_LAST_STEP: Final = 12
_CONFIRMING_CUTS: Final = 2
_KEPT: Final = 0.75  # of a cap that is too high
# A harmful number is tried again after this time. Each failure doubles it.
_RETRY_S: Final = 60.0
_MAX_RETRY_S: Final = 600.0
# The witnesses' own backlog must shrink within this time.
_PATIENCE_S: Final = 5.0
_PATIENCE_IF_CONFIRMED_S: Final = 30.0
# No witness is answered for this long in an outage. Failovers and pauses of the garbage collector are shorter.
_OUTAGE_S: Final = 5.0


class OccupantCap:
    """One period of capping. It begins at the ``floor``, after ``harmful`` running requests have done harm."""

    def __init__(self, now: float, running: int, *, floor: int, harmful: int, is_confirmed: bool) -> None:
        self.size = floor
        self.is_confirmed = is_confirmed
        self.is_futile = False
        self.is_disproved = False
        self.is_draining = True
        self.relieved_at = inf  # when the witnesses first recovered
        self.drained_at = now  # when the occupants last ran more requests than they may
        self.used_at = now  # when the occupants last ran as many requests as they may

        self._floor = floor
        self._cuts = 0
        self._awaits_first_place = True
        self._harmful = max(floor + 1, harmful)
        self._running_at_harm = running
        self._harmed_at = now
        self._retry_s = _RETRY_S
        self._judged_from = now  # only witnesses that have begun since then have met this size
        self._least_backlog = (inf, now)  # of the witnesses since the drain, and when

    def update(self, now: float, own: Sequence[Span], witnesses: Witnesses) -> None:
        """``own`` has the occupants' running requests, and those that have ended since the last call."""
        running = sum(span.is_running for span in own)
        if self._awaits_first_place and own:
            self._watch_first_place(own, witnesses)
        if running >= self.size:
            self.used_at = now
        if self.is_draining:
            self._drain(now, running, witnesses)
            return

        latest = witnesses.since(self._judged_from)
        if 2 * running < self.size:
            # The witnesses are not meeting this size.
            self._judged_from = now
        elif _are_harmed(latest):
            self._cut(now, running)
        elif running >= self.size and latest.are_in_time():
            self._raise(now, latest)

    def _watch_first_place(self, own: Sequence[Span], witnesses: Witnesses) -> None:
        """The first blocked witness to be answered has had the first free place. One more request was too many."""
        first = witnesses.since(median(span.began_at for span in own)).first_unblocked()
        if first is None:
            return

        self._awaits_first_place = False
        unfinished = [span for span in own if span.ended_at >= first.began_at + first.headers_s]
        # Those that came after the witness were still waiting behind it, and had no place.
        ahead = sum(span.began_at <= first.began_at for span in unfinished)
        self._harmful = max(self.size + 1, min(self._harmful, ahead + 1))
        self.is_confirmed = self.is_confirmed or len(unfinished) < self._running_at_harm

    def _drain(self, now: float, running: int, witnesses: Witnesses) -> None:
        since_harm = witnesses.since(self._harmed_at)
        latest = witnesses.since(self._judged_from)
        if running > self.size:
            self.drained_at = self._judged_from = now
            self._least_backlog = (inf, now)
            latest = since_harm.latest(_WITNESSES_PER_STEP)

        if latest.answered >= _WITNESSES_PER_STEP and _are_well(latest.latest(_WITNESSES_PER_LAST_STEP)):
            self._end_drain(now, running)
        elif now - self._harmed_at > _OUTAGE_S and since_harm.backlog_s and not since_harm.answered:
            self.is_confirmed = True
        elif running <= self.size and _are_harmed(latest) and not self._is_recovering(now, witnesses, latest):
            self.is_futile = self.size <= self._floor
            self.size = max(self._floor, self.size // 2)
            self._judged_from = now
            self._least_backlog = (inf, now)

    def _end_drain(self, now: float, running: int) -> None:
        self.is_draining = False
        self.is_disproved = running >= self._running_at_harm > self.size and not self.is_confirmed
        if self.relieved_at == inf:
            self.relieved_at = now
            self._awaits_first_place = False
            self.size = max(self.size, min(running, self._harmful - 1))
        self._judged_from = now

    def _is_recovering(self, now: float, witnesses: Witnesses, latest: Witnesses) -> bool:
        """After an outage the witnesses are slow until their own backlog is gone. Errors leave none."""
        if latest.loss().are_errors:
            return False
        least_s, least_at = self._least_backlog
        if witnesses.backlog_s < _KEPT * least_s:
            self._least_backlog = (witnesses.backlog_s, now)
            return True
        is_at_floor = self.size <= self._floor
        return now - least_at < (_PATIENCE_IF_CONFIRMED_S if self.is_confirmed and is_at_floor else _PATIENCE_S)

    def _cut(self, now: float, running: int) -> None:
        if self.size > self._floor:
            self._cuts += 1
        if self._cuts >= _CONFIRMING_CUTS:
            self.is_confirmed = True
        if self.size >= self._harmful:
            self._retry_s = min(2.0 * self._retry_s, _MAX_RETRY_S)
        self._harmful = max(2, min(self.size, running + 1))
        self.size = max(self._floor, int(_KEPT * self._harmful))
        self.is_draining = True
        self._running_at_harm = running
        self._harmed_at = self._judged_from = now
        self._least_backlog = (inf, now)

    def _raise(self, now: float, latest: Witnesses) -> None:
        is_wary = self.is_confirmed or self._cuts > 0
        is_near = is_wary and 2 * self.size >= self._harmful
        if latest.answered < (_WITNESSES_PER_LAST_STEP if is_near else _WITNESSES_PER_STEP):
            return
        if latest.slower(_SLOW) > 0.0:
            return
        if self.size + 1 >= self._harmful and is_wary and now - self._harmed_at <= self._retry_s:
            return

        if self.size >= self._harmful:
            self._harmful = 2 * self.size + 1
        self.size += max(1, min(self.size // 2 if is_wary else self.size, (self._harmful - self.size) // 3))
        self._judged_from = now


def _are_harmed(witnesses: Witnesses) -> bool:
    return witnesses.loss().surprise > _LOSS_SURPRISE or witnesses.slower(_SLOW) > _SURE


def _are_well(witnesses: Witnesses) -> bool:
    return witnesses.are_in_time() and witnesses.slower(_SLOW) < 0.0
