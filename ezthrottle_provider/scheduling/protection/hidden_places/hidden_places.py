"""Judges customers that run far more requests than usual, where the places are hidden in the app.

Such places show only in how other customers' requests fare, the ``witnesses``.

1. A customer that has grown (``usual_levels``) is a *suspect*. The adaptive limit sets no window until an
   ``investigation`` has shown harm.
2. If the suspect is ``cleared``, its new level is usual, and the adaptive limit spares it. If it goes on growing on a
   route that others use, that limit judges it by the baselines, which reach further back than an investigation.
3. A flood of short requests that slows the witnesses down is left to the adaptive limit.
4. That limit cannot measure long requests, streams or errors. If these hold the witnesses up, the suspects get one
   ``occupant_cap``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from math import ceil, inf
from typing import Final, NamedTuple

from ezthrottle_provider.scheduling.protection.adaptive.harm import Harm
from ezthrottle_provider.scheduling.protection.long_requests.spans import PRESENCE_S, RECENT_S, Occupant, Span

from .cleared import Cleared
from .investigation import Investigation
from .occupant_cap import OccupantCap
from .usual_levels import UsualLevels, usual_peak
from .witnesses import Past

_PAST_REQUESTS: Final = 256
_LEARNT_PER_UPDATE: Final = 8
_WARM_UP_S: Final = 3.0
# To save time, the past is summed up only so often, and harm that has been shown is reviewed only so often.
_REVIEW_EVERY_S: Final = 1.0
# An investigation that has led to nothing for this long is closed. Time without witnesses, such as a night, is no test.
_UNDECIDED_S: Final = 60.0
# Culprits run at least this part of what all others ran when the first witness was lost.
_MIN_PART: Final = 0.2
_SLOW: Final = 1.2
# A cap begins at this part of the culprits' usual level.
_FLOOR: Final = 1 / 3


class PoolTick(NamedTuple):
    """The requests of a pool at one moment."""

    now: float
    elapsed_s: float
    running: Sequence[Span]
    ended: Sequence[Span]  # since the last tick
    stride: int  # each of the ``ended`` stands for so many
    is_limited: bool  # the adaptive limit has a window
    is_held: bool  # that window, slow start or a lack of threads may keep a surge from running all that it wants to


class HiddenPlaces:
    """Watches the requests of a pool, and sets ``cap`` for the ``capped`` suspects."""

    def __init__(self) -> None:
        self.investigation: Investigation | None = None
        self.cap: OccupantCap | None = None
        self.are_errors = False  # the cap began because witnesses failed
        self.has_long_requests = False  # the capped requests have proved to be long by themselves

        self._levels = UsualLevels()
        self._usual: deque[Span] = deque(maxlen=_PAST_REQUESTS)
        self._past = Past(())
        self._summed_up_at = -inf
        self._reviewed_at = -inf
        self._cleared = Cleared()
        self._grown_at = -inf  # when the suspects were last seen above their usual level
        self._unwitnessed_at = -inf  # when an investigation last had no witnesses
        self._harmed_routes: set[str] = set()

    @property
    def harm(self) -> Harm:
        case = self.investigation
        if case is None or (case.harm is not Harm.SHOWN and self._cleared.growing):
            return Harm.NO_SUSPECT
        return case.harm

    @property
    def likely_flooders(self) -> frozenset[Occupant]:
        """Those who go on growing or whose harm is confirmed, unless a cap is in charge."""
        if self.cap is not None:
            return frozenset()
        case = self.investigation
        return self._cleared.growing.union(case.suspects if case is not None and case.is_harm_confirmed else ())

    @property
    def capped(self) -> frozenset[Occupant]:
        return frozenset(() if self.cap is None or self.investigation is None else self.investigation.suspects)

    @property
    def is_for_long_requests(self) -> bool:
        """Whether the cap is for long requests, and not for errors."""
        case = self.investigation
        return case is not None and not self.are_errors and bool(case.without_short_requests())

    @property
    def spared(self) -> frozenset[Occupant]:
        """Those whom the adaptive limit is to ignore."""
        return self._cleared.spared.union(self.capped if self.has_long_requests else ())

    def update(self, tick: PoolTick, *, may_cap: bool) -> None:
        now = tick.now
        self._cleared.update(now, tick.running)
        # A request that has failed would otherwise still run, so a flood of a full backend counts in full.
        present = [*tick.running, *(span for span in tick.ended if span.has_failed)]
        is_review = now - self._reviewed_at > _REVIEW_EVERY_S
        if is_review:
            self._reviewed_at = now
        if self._levels.age_s > _WARM_UP_S and len(present) > 1 and (is_review or self.harm is not Harm.SHOWN):
            self._find_suspects(tick, present)

        case = self.investigation
        if case is None:
            self._levels.learn(tick.elapsed_s, present)
            self._usual.extend(tick.ended[:: ceil(len(tick.ended) / _LEARNT_PER_UPDATE) or 1])
        else:
            self._investigate(tick, case, present, is_review=is_review, may_cap=may_cap)

    def _investigate(
        self, tick: PoolTick, case: Investigation, present: Sequence[Span], *, is_review: bool, may_cap: bool
    ) -> None:
        now = tick.now
        case.observe(now, tick.running, tick.ended)
        if _count(present, case.suspects) > usual_peak(self._level_of(case.suspects)):
            self._grown_at = now
        if tick.is_held or self.cap is not None or self._grown_at < now:
            case.note_held(now)
        if tick.is_limited or self.cap is not None:
            case.note_limited()

        # A window has the flood in hand.
        if self.cap is None and tick.is_limited and case.harm is Harm.SHOWN and not is_review:
            return

        case.hear_witnesses(tick.running, stride=tick.stride)
        if self.cap is not None:
            self._update_cap(tick, case, self.cap)
        else:
            self._judge(tick, case, present, may_cap=may_cap)

    def _judge(self, tick: PoolTick, case: Investigation, present: Sequence[Span], *, may_cap: bool) -> None:
        now = tick.now
        if not case.witnesses.since(now - _UNDECIDED_S):
            self._unwitnessed_at = now
        case.judge()
        if not tick.is_held and case.are_bystanders(tick.running):
            self._cleared.add(now, case.suspects, tick.running, shared=())
            self._accept(case, present)
            # The service itself has become slower, so the next suspects are compared with how it is now.
            self._usual = deque(case.ended_witnesses, maxlen=_PAST_REQUESTS)
        elif may_cap and (culprits := self._find_culprits(tick, case)):
            self._begin_cap(now, case, culprits, present)
        else:
            self._close_if_harmless(tick, case, present)

    def _find_suspects(self, tick: PoolTick, present: Sequence[Span]) -> None:
        case = self.investigation
        if case is None:
            if tick.now - self._summed_up_at > _REVIEW_EVERY_S:
                self._summed_up_at = tick.now
                self._past = Past(self._usual)
            grown = self._levels.find_grown(present, self._usual, self._past) if self._past.routes else {}
        else:
            ended = [*self._usual, *case.ended_witnesses][-_PAST_REQUESTS:]
            found = self._levels.find_grown(present, ended, case.past)
            grown = {one: at for one, at in found.items() if one not in case.suspects and self._may_join(case, one, at)}
        if not grown:
            return

        self.investigation = case or Investigation(tick.now, Past(self._usual))
        self.investigation.add(grown, (*tick.running, *tick.ended))
        self._grown_at = tick.now
        self._cleared.stop_sparing(grown)

    def _may_join(self, case: Investigation, occupant: Occupant, grew_at: float) -> bool:
        """Under a cap, a further suspect is capped at once. It must not be a victim whose requests have piled up."""
        if self.cap is None:
            return True
        _, route = occupant
        may_be_victim = route in case.past.ordinary and not self.are_errors and not case.is_before_loss(grew_at)
        return not may_be_victim and any(route == capped for _, capped in case.suspects)

    def _level_of(self, occupants: Collection[Occupant]) -> float:
        return sum(map(self._levels.level_of, occupants))

    def _close_if_harmless(self, tick: PoolTick, case: Investigation, present: Sequence[Span]) -> None:
        now = tick.now
        if self._grown_at < now:
            # A flood that pauses is likely to return.
            memory_s = PRESENCE_S if case.harm is Harm.SHOWN else _REVIEW_EVERY_S
            if now - self._grown_at > memory_s and not tick.is_held:
                self._close(case)
            return

        are_cleared = case.are_cleared(now)
        if are_cleared and not case.is_harm_confirmed:
            # Long polls, on routes of their own, take a long time to reach their level.
            self._cleared.add(now, case.suspects, tick.running, shared=case.past.ordinary)
        if are_cleared or self._has_led_to_nothing(now, case):
            self._accept(case, present)

    def _has_led_to_nothing(self, now: float, case: Investigation) -> bool:
        tested_s = now - max(case.free_since, self._unwitnessed_at)
        return tested_s > _UNDECIDED_S and case.witnesses.since(now - RECENT_S).answered > 0

    def _accept(self, case: Investigation, present: Sequence[Span]) -> None:
        """Take the suspects' present level as usual."""
        self._levels.accept([span for span in present if span.occupant_in(case.suspects)])
        self._close(case)

    def _close(self, case: Investigation) -> None:
        self._usual.extend(case.ended_witnesses)
        self.investigation = None
        self._lift_cap()

    # -- the cap -------------------------------------------------------------------------------------------------

    def _find_culprits(self, tick: PoolTick, case: Investigation) -> list[Occupant]:
        """Return the suspects that do harm which the adaptive limit cannot contain."""
        if self._grown_at < tick.now or not case.are_witnesses_held_up():
            return []

        if case.loss.are_errors:
            suspects = list(case.suspects)
        else:
            suspects = case.without_short_requests() if case.has_long_request() else []
        return [one for one in suspects if case.is_before_loss(case.suspects[one])]

    def _begin_cap(self, now: float, case: Investigation, culprits: list[Occupant], present: Sequence[Span]) -> None:
        are_errors = case.loss.are_errors
        own = _count(present, culprits)
        in_line = [span for span in present if are_errors or span.began_at <= case.loss.seen_at]
        others = sum(span.route in case.past.ordinary and not span.occupant_in(culprits) for span in in_line)
        if own < _MIN_PART * others:
            self._close(case)
            return
        # No cap could reduce a single request.
        if own < 2:
            return

        ahead = _count([span for span in present if span.began_at <= case.loss.since], culprits)
        case.keep_only(culprits)
        # Witnesses on other routes need nothing of what the culprits hold, and would always look well.
        self._harmed_routes = case.witnesses.since(case.began_at).slow_routes(_SLOW) or set(case.past.routes)
        self.are_errors = are_errors
        floor = max(1, round(_FLOOR * self._level_of(culprits)))
        harmful = ahead if 2 * ahead > own and not are_errors else len(case.running)
        # Long requests on a route that is usually quick are no coincidence.
        is_confirmed = not are_errors and all(route in case.past.ordinary for _, route in culprits)
        self.cap = OccupantCap(now, len(case.running), floor=floor, harmful=harmful, is_confirmed=is_confirmed)

    def _update_cap(self, tick: PoolTick, case: Investigation, cap: OccupantCap) -> None:
        now = tick.now
        cap.update(now, [*case.running, *case.just_ended], case.witnesses.on(self._harmed_routes))
        is_unused = now - cap.used_at > RECENT_S or not case.witnesses.since(now - _UNDECIDED_S)
        if cap.is_futile:
            # The harm has another cause. As the suspects return, they are judged against how the witnesses fare now.
            self._close(case)
            self._usual.clear()
            self._usual.extend(span for span in case.ended_witnesses if span.began_at >= cap.drained_at)
        elif cap.is_disproved:
            self._close(case)
        elif is_unused:
            self._lift_cap()
        elif case.without_short_requests():
            self.has_long_requests = self.has_long_requests or case.has_long_request(now - cap.relieved_at)
        elif tick.is_limited and not self.are_errors:
            self._lift_cap()
        else:
            self.has_long_requests = False

    def _lift_cap(self) -> None:
        self.cap = None
        self.has_long_requests = False


def _count(spans: Sequence[Span], occupants: Collection[Occupant]) -> int:
    return sum(span.occupant_in(occupants) is not None for span in spans)
