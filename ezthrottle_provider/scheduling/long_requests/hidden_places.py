"""Caps occupants where the places are hidden in the app: the connections of a database, or the CPU.

Such places show only in the delay of other customers' requests, the ``witnesses``.

1. Many short requests can be as slow as a few long ones. Such a flood is left to the adaptive limit, which in turn
   ignores the occupants whose requests are long by themselves (``long_or_many``).
2. While the witnesses are as quick as before occupants came to a route, the number of their requests is *harmless*
   (``route_record``). The adaptive limit spares such a route too, whether its requests are long or not.
3. If they run more, they are *suspects*. If the witnesses are then harmed, the suspects get one ``occupant_cap``.
4. A service may slow down by itself while a customer opens long polls. So a cap rejects nothing until it is confirmed.
   It is from the start if the harm came with a burst, or if the requests are long on a route that is usually quick.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Final

from .long_or_many import are_short, block_others, stand_out
from .occupant_cap import OccupantCap
from .occupants import Occupant, Span, find_occupants, find_stuck
from .own_time import OwnTimes
from .reserve import PRESENCE_S, RECENT_S
from .route_record import CLEAR_GROWTH, RouteRecord
from .usual_traffic import MIN_LONG_S, Lengths, UsualTraffic
from .witnesses import Witnesses

_MAX_IDLE_OCCUPANTS: Final = 500

_ByOccupant = Mapping[Occupant, Sequence[Span]]


def _stuck_on_their_routes(long: Sequence[Span], history: Sequence[Span], lengths: Lengths) -> set[Occupant]:
    """Victims are overtaken too, but only on routes that need nothing of what the occupants hold."""
    found = set()
    for route in lengths.keys() & {span.route for span in long}:
        own = [span for span in long if span.route == route]
        short = [span for span in history if span.route == route and not lengths.is_long(span)]
        found |= find_stuck(own, short, max(MIN_LONG_S, lengths[route]))
    return found


class HiddenPlaces:
    """Watches the requests of a pool, and sets ``cap`` for the ``capped`` occupants."""

    def __init__(self, usual: UsualTraffic) -> None:
        self.cap: OccupantCap | None = None
        self.capped: frozenset[Occupant] = frozenset()
        self.occupants: frozenset[Occupant] = frozenset()  # also the harmless ones
        self.innocent_routes: frozenset[str] = frozenset()
        self._usual = usual
        self._records: dict[str, RouteRecord] = {}

    def note_calm(self, now: float, new: Sequence[Span], running: Sequence[Span] = ()) -> None:
        """Call this in the place of ``update`` while no request is long."""
        self.innocent_routes = frozenset()
        self._usual.learn(now, new, running)

    def update(
        self, now: float, running: Sequence[Span], history: Sequence[Span], new: Sequence[Span], *, is_limited: bool
    ) -> None:
        """``history`` is a sample of the ended requests, and ``new`` its part since the last call.

        ``is_limited`` says that the adaptive limit holds requests back.
        """
        lengths = self._usual.lengths
        is_calm = not self.occupants and sum(map(lengths.is_long, running)) < 2
        if is_calm or not self._usual.is_known:
            self.note_calm(now, new, running)
            return

        history = list(filter(lengths.has_needed_place, history))
        candidates, bystanders = self._sort_by_occupant(now, running, history, lengths)
        self._update_records(now, candidates, bystanders)
        self.occupants = self._with_long_requests(candidates, bystanders, lengths)
        self.innocent_routes = frozenset(route for route, record in self._records.items() if record.is_innocent)

        is_quick = self._witnesses(now, bystanders).are_quick()
        if is_quick:
            for record in self._records.values():
                record.end_slowdown()

        suspects = self._find_suspects(now, candidates)
        if self.cap is not None or not is_quick:
            self._usual.note_slowdown(now, has_suspects=bool(suspects))
        self._judge(now, suspects, candidates, bystanders, is_limited=is_limited)
        self._usual.learn(now, (span for span in new if span.occupant_in(candidates) is None))

    def _judge(
        self,
        now: float,
        suspects: set[Occupant],
        candidates: _ByOccupant,
        bystanders: Sequence[Span],
        *,
        is_limited: bool,
    ) -> None:
        own = [span for one in suspects for span in candidates[one]]
        owners = {owner for owner, _ in suspects}
        others = [span for span in bystanders if owners.isdisjoint((span.customer, span.group))]
        delay_before = min((self._records[route].delay_before for _, route in suspects), default=0.0)

        if self.cap is not None:
            self._update_cap(now, self.cap, suspects, own, self._witnesses(now, others, delay_before))
        else:
            self._record_harmless(now, self._witnesses(now, bystanders, delay_before), is_limited=is_limited)
            self._cap_if_harmful(now, suspects, own, self._witnesses(now, others, delay_before))

    def _witnesses(self, now: float, spans: Sequence[Span], delay_before: float = 0.0) -> Witnesses:
        return Witnesses(now, spans, self._usual.latencies, delay_before)

    def _sort_by_occupant(
        self, now: float, running: Sequence[Span], history: Sequence[Span], lengths: Lengths
    ) -> tuple[_ByOccupant, list[Span]]:
        """Return the recent requests of each who may be an occupant, and all others."""
        spans = [*running, *(span for span in history if span.ended_at > now - PRESENCE_S)]
        long = [span for span in filter(lengths.is_long, spans) if span.ended_at > now - RECENT_S]
        # Old long polls would hide who has the oldest of the other requests.
        uncapped = {(owner, route) for owner, route in self.occupants - self.capped if route not in lengths}
        long = [span for span in long if span.occupant_in(uncapped) is None]
        long_s = max(MIN_LONG_S, lengths.default_s)
        found = find_occupants(long, history, lengths.ordinary, long_s) | _stuck_on_their_routes(long, history, lengths)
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

    def _update_records(self, now: float, candidates: _ByOccupant, bystanders: Sequence[Span]) -> None:
        self._records = {route: one for route, one in self._records.items() if now - one.seen_at < PRESENCE_S}
        running: dict[str, list[Span]] = defaultdict(list)
        for (_, route), own in candidates.items():
            if route not in self._records:
                self._records[route] = RouteRecord(now, route, own, bystanders, self._usual)
            self._records[route].seen_at = now
            running[route] += [span for span in own if span.is_running]

        for route, record in self._records.items():
            record.observe(now, running[route], bystanders)

    def _with_long_requests(
        self, candidates: _ByOccupant, bystanders: Sequence[Span], lengths: Lengths
    ) -> frozenset[Occupant]:
        """Return those whose requests are long by themselves, and not because they are many (rule 1)."""
        # On the ordinary routes each customer is judged by itself. Any other route is slow whoever uses it.
        together = defaultdict(list)
        for (owner, route), own in candidates.items():
            if not self._have_become_short((owner, route), own):
                together[(owner, "") if route in lengths else ("", route)].append((owner, route))

        occupants = []
        unproven = []
        for members in together.values():
            if any(self._is_proven(one, lengths) for one in members):
                occupants += members
            else:
                unproven.append(members)
        if not unproven:
            return frozenset(occupants)

        others = [span for span in bystanders if span.route in lengths]
        own_times = OwnTimes(others)
        usual_load = self._usual.load()
        for members in unproven:
            own = [span for one in members for span in candidates[one]]
            short_s = max(self._records[route].short_s for _, route in members)
            if stand_out(own, own_times, short_s) or block_others(own, others, short_s, usual_load):
                occupants += members
        return frozenset(occupants)

    def _is_proven(self, occupant: Occupant, lengths: Lengths) -> bool:
        """A customer on an ordinary route must stand out anew before it is capped."""
        _, route = occupant
        may_be_capped = route in lengths and not self._records[route].does_no_harm
        return occupant in (self.capped if may_be_capped else self.occupants)

    def _have_become_short(self, occupant: Occupant, own: Sequence[Span]) -> bool:
        """Harmless requests that are nearly long stay an occupant's, or the adaptive limit would see a slowdown."""
        _, route = occupant
        record = self._records[route]
        is_nearly_long = any(span.is_running and span.seconds > record.short_s / 2 for span in own)
        if is_nearly_long and record.does_no_harm and occupant not in self.capped:
            return False
        return are_short(own, record.short_s)

    def _find_suspects(self, now: float, candidates: _ByOccupant) -> set[Occupant]:
        levels = Counter(span.route for one in self.occupants for span in candidates[one] if span.is_running)
        grown = {route for route, running in levels.items() if self._records[route].is_suspect(now, running)}
        clearly = {route for route in grown if levels[route] > CLEAR_GROWTH * self._records[route].harmless.running}
        routes = (clearly | {route for _, route in self.capped}) or grown
        return {(owner, route) for owner, route in self.occupants if route in routes}

    def _record_harmless(self, now: float, witnesses: Witnesses, *, is_limited: bool) -> None:
        if witnesses.are_quick():
            for record in self._records.values():
                record.record_harmless(now, witnesses, is_limited=is_limited)

    def _cap_if_harmful(self, now: float, suspects: set[Occupant], own: Sequence[Span], witnesses: Witnesses) -> None:
        running = sum(span.is_running for span in own)
        if running < 2 or not witnesses.are_harmed():
            return

        records = [self._records[route] for route in {route for _, route in suspects}]
        self.cap = OccupantCap(
            now,
            running=running,
            harmless=min(running, sum(record.harmless.running for record in records)),
            usual_load=self._usual.load(),
            is_confirmed=any(record.explains_harm(now, witnesses) for record in records),
            may_pause=True,
        )
        self.capped = frozenset(suspects)

    def _update_cap(
        self, now: float, cap: OccupantCap, suspects: set[Occupant], own: Sequence[Span], witnesses: Witnesses
    ) -> None:
        cap.update(now, own, witnesses)
        if cap.is_futile:
            # The slowdown has another cause, and its victims would be the next suspects.
            for record in self._records.values():
                record.acquit(now)
            self._usual.accept_slowdown(now)

        is_unused = now - cap.used_at > PRESENCE_S or not suspects or not witnesses.spans
        # New suspects are a better explanation than those against whom nothing has been confirmed.
        has_new_routes = not {route for _, route in suspects} <= {route for _, route in self.capped}
        if is_unused or (has_new_routes and not cap.is_confirmed) or cap.is_futile or cap.is_disproved:
            self.cap = None
        self.capped = frozenset(() if self.cap is None else suspects)
