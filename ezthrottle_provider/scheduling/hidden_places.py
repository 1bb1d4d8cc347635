"""Caps occupants where the places are hidden in the app: the connections of a database, or the CPU.

Such places show only in the delay of other customers' requests, the ``witnesses``.

1. Many short requests can be as slow as a few long ones. Such a flood is left to the adaptive limit, which in turn
   ignores the occupants whose requests are long by themselves.
2. While the witnesses are as quick as before occupants came to a route, the number of their requests is *harmless*.
3. If they run more, they are *suspects*. If the witnesses are then harmed, the suspects get one ``occupant_cap``.
4. A service may slow down by itself while a customer opens long polls. So a cap rejects nothing until it is confirmed.
   It is from the start if the harm came with a burst, or if the requests are long on a route that is usually quick.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from heapq import nsmallest
from itertools import islice, pairwise
from math import inf
from operator import attrgetter
from statistics import fmean
from typing import Final

from .long_or_many import are_short, block_others, outlast_all, stand_out
from .occupant_cap import OccupantCap
from .occupants import LONG_FACTOR, Occupant, Span, find_occupants
from .reserve import PRESENCE_S, RECENT_S
from .witnesses import UsualLatencies, Witnesses

MIN_LONG_S: Final = 0.25
"""No shorter request makes its sender an occupant."""

_WARM_UP_S: Final = 5.0
_USUAL_REQUESTS: Final = 192
_MAX_IDLE_OCCUPANTS: Final = 500
_MAX_LEVELS: Final = 64  # updates for which the occupants' running requests are remembered
# A burst has this many requests, and half of them come within this time. Fewer coincide by chance.
_MIN_BURST: Final = 4
_BURST_S: Final = 0.5
_FIRST_WITNESSES: Final = 8  # after a burst; they tell whether the harm came with it
# A route is ordinary if it usually takes at most this many times as long as that of the median request.
_ORDINARY_FACTOR: Final = 20.0
# Suspects run this many times what is harmless. Those above the second factor take the suspicion off the others.
_SUSPECT_GROWTH: Final = 1.1
_CLEAR_GROWTH: Final = 2.0
_HARMLESS_FOR_S: Final = 300.0

_ByOccupant = Mapping[Occupant, Sequence[Span]]


@dataclass(slots=True)
class _RouteRecord:
    """What is known about the occupants of one route."""

    came_at: float
    seen_at: float
    short_s: float  # as it was then, since the usual latency may rise
    delay_before: float  # of the witnesses
    harmless: int = 0
    harmless_at: float = -inf
    acquitted_until: float = -inf  # after a futile cap


def _came_at(now: float, long: Iterable[Span]) -> float:
    """Return when long requests first ran side by side, since one at a time makes nobody an occupant."""
    ordered = sorted(long, key=attrgetter("began_at"))
    overlaps = (later.began_at for earlier, later in pairwise(ordered) if later.began_at < earlier.ended_at)
    return next(overlaps, ordered[0].began_at if ordered else now)


def _grew_at(starts: Sequence[float], harmless: int, records: Iterable[_RouteRecord]) -> float:
    """Return when the first request beyond the harmless ones began. ``starts`` are those of the running ones."""
    return starts[harmless] if harmless else min(record.came_at for record in records)


class _Lengths(dict[str, float]):
    """The seconds up to which a request to each route is short. The keys are the ordinary routes."""

    def __init__(self, usual: Collection[Span]) -> None:
        by_route = defaultdict(list)
        for span in usual:
            by_route[span.route].append(span.seconds)
        means_s = {route: fmean(seconds) for route, seconds in by_route.items()}
        by_request = sorted(means_s[span.route] for span in usual) or [inf]
        max_ordinary_s = _ORDINARY_FACTOR * by_request[len(by_request) // 2]

        self.default_s = LONG_FACTOR * fmean(seconds for seconds in by_request if seconds <= max_ordinary_s)
        for route, mean_s in means_s.items():
            if mean_s <= max_ordinary_s:
                self[route] = max(self.default_s, LONG_FACTOR * mean_s)

        self.ordinary = [span for span in usual if span.route in self]

    def __missing__(self, route: str) -> float:
        return self.default_s

    def is_long(self, span: Span) -> bool:
        return span.seconds > MIN_LONG_S and span.seconds > self[span.route]


class HiddenPlaces:
    """Watches the requests of a pool, and sets ``cap`` for the ``capped`` occupants."""

    def __init__(self) -> None:
        self.cap: OccupantCap | None = None
        self.capped: frozenset[Occupant] = frozenset()
        self.occupants: frozenset[Occupant] = frozenset()  # also the harmless ones
        self._latencies = UsualLatencies()
        self._usual: deque[Span] = deque(maxlen=_USUAL_REQUESTS)
        self._records: dict[str, _RouteRecord] = {}
        self._levels: deque[tuple[float, Counter[str]]] = deque(maxlen=_MAX_LEVELS)
        self._learning_since = inf
        self._suspected_at = -inf
        self._delay_before = 0.0  # of the witnesses, before the suspects came

    def learn(self, ended: Iterable[Span]) -> None:
        """Learn from requests that no occupant can have delayed."""
        for span in ended:
            self._latencies.learn(span)
            self._usual.append(span)
            self._learning_since = min(self._learning_since, span.ended_at)

    def update(
        self, now: float, running: Sequence[Span], history: Sequence[Span], new: Sequence[Span], *, is_surge: bool
    ) -> None:
        """``history`` is a sample of the ended requests, and ``new`` its part since the last call.

        ``is_surge`` says that the adaptive limit has found many requests to be the cause of a slowdown.
        """
        lengths = _Lengths(self._usual)
        is_calm = not self.occupants and sum(map(lengths.is_long, running)) < 2
        # The quickest requests end first, so at first every other looks long.
        if is_calm or now < self._learning_since + _WARM_UP_S:
            self._levels.clear()
            self.learn(new)
            return

        by_occupant, bystanders = self._sort_by_occupant(now, running, history, lengths)
        self._update_records(now, by_occupant, bystanders, lengths)
        self.occupants = self._with_long_requests(by_occupant, bystanders, lengths, is_surge=is_surge)
        levels = Counter(span.route for one in self.occupants for span in by_occupant[one] if span.is_running)
        suspects = self._find_suspects(now, levels)
        own = [span for one in suspects for span in by_occupant[one]]
        owners = {owner for owner, _ in suspects}
        others = [span for span in bystanders if owners.isdisjoint((span.customer, span.group))]
        self._set_delay_before(now, suspects, others)

        if self.cap is not None:
            self._update_cap(now, self.cap, suspects, own, others)
            return

        self._levels.append((now, levels))
        self._record_harmless(now, self._witnesses(now, bystanders))
        self._cap_if_harmful(now, suspects, own, self._witnesses(now, others), lengths)
        if self._may_learn(now, by_occupant, suspects, lengths):
            self.learn(span for span in new if span.occupant_in(by_occupant) is None)

    def _may_learn(self, now: float, by_occupant: _ByOccupant, suspects: set[Occupant], lengths: _Lengths) -> bool:
        """The delay beside those who are not known to be harmless must not become usual."""
        harmless = self.occupants - suspects
        doubtful = [span for one in by_occupant.keys() - harmless for span in by_occupant[one]]
        if sum(span.is_running and lengths.is_long(span) for span in doubtful) > 1:
            self._suspected_at = now
        return now - self._suspected_at > RECENT_S or len(self._usual) < _USUAL_REQUESTS / 4

    def _witnesses(self, now: float, spans: Sequence[Span]) -> Witnesses:
        return Witnesses(now, spans, self._latencies, self._delay_before)

    def _sort_by_occupant(
        self, now: float, running: Sequence[Span], history: Sequence[Span], lengths: _Lengths
    ) -> tuple[_ByOccupant, list[Span]]:
        """Return the recent requests of each occupant, and all others."""
        spans = [*running, *(span for span in history if span.ended_at > now - PRESENCE_S)]
        long = [span for span in filter(lengths.is_long, spans) if span.ended_at > now - RECENT_S]
        # Old long polls would hide who has the oldest of the other requests.
        uncapped = {(owner, route) for owner, route in self.occupants - self.capped if route not in lengths}
        long = [span for span in long if span.occupant_in(uncapped) is None]
        found = find_occupants(long, history, lengths.ordinary, max(MIN_LONG_S, lengths.default_s))
        occupants = found | self.occupants

        # A capped occupant may have only waiting requests.
        by_occupant: dict[Occupant, list[Span]] = {one: [] for one in islice(self.capped, _MAX_IDLE_OCCUPANTS)}
        bystanders = []
        for span in spans:
            occupant = span.occupant_in(occupants)
            if occupant is None:
                bystanders.append(span)
            else:
                by_occupant.setdefault(occupant, []).append(span)
        return by_occupant, bystanders

    def _update_records(
        self, now: float, by_occupant: _ByOccupant, bystanders: Sequence[Span], lengths: _Lengths
    ) -> None:
        self._records = {route: one for route, one in self._records.items() if now - one.seen_at < PRESENCE_S}
        for (_, route), own in by_occupant.items():
            if route not in self._records:
                came_at = _came_at(now, filter(lengths.is_long, own))
                # A new route may be one of the slower ordinary ones.
                short_s = lengths.get(route, 2.0 * lengths.default_s)
                before = Witnesses(now, [span for span in bystanders if span.ended_at <= came_at], self._latencies)
                self._records[route] = _RouteRecord(came_at, now, short_s, max(0.0, before.delay()))
            self._records[route].seen_at = now

    def _with_long_requests(
        self, by_occupant: _ByOccupant, bystanders: Sequence[Span], lengths: _Lengths, *, is_surge: bool
    ) -> frozenset[Occupant]:
        """Return the occupants whose requests are long by themselves, and not because they are many (rule 1)."""
        # On the ordinary routes each customer is judged by itself. Any other route is slow whoever uses it.
        together = defaultdict(list)
        for owner, route in by_occupant:
            together[(owner, "") if route in lengths else ("", route)].append((owner, route))

        successors = sorted((span for span in bystanders if span.route in lengths), key=attrgetter("began_at"))
        occupants = []
        for (owner, _), members in together.items():
            members = [one for one in members if not are_short(by_occupant[one], self._short_s(one))]
            own = [span for one in members for span in by_occupant[one]]
            short_s = max(map(self._short_s, members), default=inf)
            known = self.capped if owner else self.occupants
            if not known.isdisjoint(members) or self._are_long(own, successors, short_s, is_surge=is_surge):
                occupants += members
        return frozenset(occupants)

    def _short_s(self, occupant: Occupant) -> float:
        _, route = occupant
        return self._records[route].short_s

    def _are_long(self, own: Sequence[Span], others: Sequence[Span], short_s: float, *, is_surge: bool) -> bool:
        if stand_out(own, others, short_s):
            return True
        if is_surge and self.cap is None:
            return False
        return outlast_all(own, others, short_s) or block_others(own, others, short_s, self._usual_load())

    def _find_suspects(self, now: float, levels: Counter[str]) -> set[Occupant]:
        routes = self._grown_routes(now, levels, _CLEAR_GROWTH) | {route for _, route in self.capped}
        routes = routes or self._grown_routes(now, levels, _SUSPECT_GROWTH)
        return {(owner, route) for owner, route in self.occupants if route in routes}

    def _grown_routes(self, now: float, levels: Counter[str], factor: float) -> set[str]:
        records = self._records.items()
        return {route for route, one in records if levels[route] > factor * one.harmless and now > one.acquitted_until}

    def _set_delay_before(self, now: float, suspects: Collection[Occupant], others: Sequence[Span]) -> None:
        """Suspects are not to blame for a slowdown that was there before them, for as long as it lasts."""
        was_slow = any(record.delay_before for record in self._records.values())
        if was_slow and Witnesses(now, others, self._latencies).are_quick():
            for record in self._records.values():
                record.delay_before = 0.0
        self._delay_before = min((self._records[route].delay_before for _, route in suspects), default=0.0)

    def _record_harmless(self, now: float, witnesses: Witnesses) -> None:
        """If the witnesses are quick, record the fewest requests that occupants have run beside them."""
        first_at, _ = self._levels[0]
        if not witnesses.are_quick() or witnesses.quick_since() < first_at:
            return

        since = witnesses.quick_since()
        _, least = self._levels[-1]
        for at, levels in reversed(self._levels):
            least = least & levels
            if at <= since:
                break
        for route, running in least.items():
            record = self._records[route]
            if running >= record.harmless or now - record.harmless_at > _HARMLESS_FOR_S:
                record.harmless = running
                record.harmless_at = now

    def _cap_if_harmful(
        self, now: float, suspects: set[Occupant], own: Sequence[Span], witnesses: Witnesses, lengths: _Lengths
    ) -> None:
        starts = sorted(span.began_at for span in own if span.is_running)
        if len(starts) < 2 or not witnesses.are_harmed():
            return
        routes = {route for _, route in suspects}
        records = [self._records[route] for route in routes]
        harmless = sum(record.harmless for record in records)
        middle = starts[len(starts) // 2]
        is_many = len(starts) >= _MIN_BURST + _CLEAR_GROWTH * harmless
        is_burst = is_many and middle - _grew_at(starts, harmless, records) < _BURST_S
        first = nsmallest(_FIRST_WITNESSES, witnesses.since(middle).spans, key=attrgetter("began_at"))
        came_with_harm = is_burst and not self._witnesses(now, first).are_quick()
        self.cap = OccupantCap(
            now,
            running=len(starts),
            harmless=min(harmless, len(starts)),
            usual_load=self._usual_load(),
            is_confirmed=came_with_harm or not routes.isdisjoint(lengths),
        )
        self.capped = frozenset(suspects)
        self._levels.clear()

    def _usual_load(self) -> float:
        period_s = self._usual[-1].ended_at - self._usual[0].began_at
        return sum(span.seconds for span in self._usual) / max(1.0, period_s)

    def _update_cap(
        self, now: float, cap: OccupantCap, suspects: set[Occupant], own: Sequence[Span], others: Sequence[Span]
    ) -> None:
        cap.update(now, own, self._witnesses(now, others))
        if cap.is_futile:
            # The slowdown has another cause, and its victims would be the next suspects.
            for record in self._records.values():
                record.acquitted_until = now + PRESENCE_S

        is_unused = now - cap.used_at > PRESENCE_S or not suspects or not others
        # New suspects are a better explanation than those against whom nothing has been confirmed.
        has_new_routes = not {route for _, route in suspects} <= {route for _, route in self.capped}
        if is_unused or (has_new_routes and not cap.is_confirmed) or cap.is_futile or cap.is_disproved:
            self.cap = None
        self.capped = frozenset(() if self.cap is None else suspects)
