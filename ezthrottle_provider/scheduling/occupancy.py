"""Keeps long requests from taking all of a pool: samples its requests, applies both rules, and sets its bulkheads.

The rules are ``reserve`` for places that can be counted, and ``hidden_places`` for those inside the app. In an
outage, ``stalled_routes`` also holds the victims. A request that does not wait only leaves a record as it ends. The
rest happens in ticks, on samples of a bounded size.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from itertools import islice
from math import ceil, exp, inf
from statistics import fmean
from typing import Final, NamedTuple

from .callers import Caller
from .flows import Ticket
from .long_requests.bulkheads import Bulkhead
from .long_requests.hidden_places import HiddenPlaces
from .long_requests.occupant_cap import OccupantCap
from .long_requests.occupants import Occupant, Span, account_of_owner, is_among, owners_of
from .long_requests.reserve import PRESENCE_S, RECENT_S, find_reserve, would_block
from .long_requests.stalled_routes import StalledRoutes
from .long_requests.usual_traffic import MIN_LONG_S, UsualTraffic
from .pools import Pool

_MIN_INTERVAL_S: Final = 0.1
_HISTORY: Final = 256  # ended requests
_NEW_PER_UPDATE: Final = 8
_MAX_RUNNING: Final = 250  # of the oldest running requests, and as many of the newest
# Occupants may wait until they have this part of the threads.
_OCCUPANTS_THREADS: Final = 0.5
# After occupants are back within their cap, the others' backlog is still their doing for this long.
_AFTERMATH_S: Final = 10.0


class Occupation(NamedTuple):
    """Who holds others up with long requests, for the log and the dashboard."""

    customer: str  # an account, a shared queue, or all unverified callers
    route: str
    running: int
    longest_s: float
    name: str = ""  # the ``Customer.name``, if it has one


def occupations_of(spans: Sequence[Span], occupants: frozenset[Occupant]) -> list[Occupation]:
    """Describe the occupants that run requests now, those with the most first."""
    counts: Counter[Occupant] = Counter()
    longest_s: dict[Occupant, float] = {}
    for span in spans:
        occupant = span.occupant_in(occupants)
        if occupant is not None:
            counts[occupant] += span.is_running
            longest_s[occupant] = max(span.seconds, longest_s.get(occupant, 0.0))
    return [
        Occupation(account_of_owner(owner), route, count, longest_s[owner, route])
        for (owner, route), count in counts.most_common()
        if count
    ]


class Occupancy:
    """The long requests of one pool. ``current_caller`` returns who a caller on a route is known to be by now."""

    def __init__(self, pool: Pool, now: float, current_caller: Callable[[Caller, str], Caller]) -> None:
        self._current_caller = current_caller
        self._occupations: Sequence[Occupation] = ()
        self._pool = pool
        usual = UsualTraffic()
        self._hidden = HiddenPlaces(usual)
        self._stalled = StalledRoutes(usual)
        self._history: deque[Span] = deque(maxlen=_HISTORY)
        self._updated_at = now
        self._ended = pool.ended
        self._per_s = 0.0
        self._reserved: frozenset[Occupant] = frozenset()
        self._blocked_at = -inf  # when requests were last known to wait long for a thread

    def note_long_wait(self, now: float) -> None:
        """Record that a request has waited long inside the server."""
        self._blocked_at = now

    def occupations(self) -> Sequence[Occupation]:
        """Return who is known to occupy the pool. An idle server with threads has no ticks to end that."""
        return self._occupations if any(one.running for one in self._pool.bulkheads) else ()

    def spans_of_occupants(self, now: float) -> list[Span]:
        """Return the running and the latest requests of those whom a bulkhead caps."""
        spans = [*self._sample_running(now).values(), *self._history]
        return [span for span in spans if any(bulkhead.contains(span) for bulkhead in self._pool.bulkheads)]

    def update(self, now: float, *, threads: float, may_shed: bool) -> None:
        """Set the pool's bulkheads. ``threads`` is how many requests the server can hold, running or waiting."""
        if now - self._updated_at < _MIN_INTERVAL_S:
            return

        pool = self._pool
        new = self._take_ended(now)
        # The fast path changes its requests without the lock, so they are copied in one step.
        oldest = (*tuple(pool.fast_running)[:1], *islice(pool.running, 1))
        has_long = any(now - ticket.granted_at > MIN_LONG_S for ticket in oldest)
        if not (has_long or pool.occupants or pool.bulkheads):
            self._hidden.note_calm(now, new)
            self._spare_routes()
            return

        by_ticket = self._sample_running(now)
        running = list(by_ticket.values())
        self._update_hidden(now, running, new)

        spans = [*running, *self._history]
        hidden = self._hidden_bulkhead(now, spans, threads)
        counted = self._counted_bulkhead(now, spans, threads, may_shed=may_shed)
        stalled = self._stalled_bulkhead(now, spans, threads)
        pool.set_occupants(self._hidden.occupants, tuple(filter(None, (hidden, counted, stalled))), by_ticket)
        self._spare_routes()
        if self._cap_in_outage() or any(one.may_reject and len(one.running) > one.cap for one in pool.bulkheads):
            pool.spare_others(now + _AFTERMATH_S)
        self._occupations = _blame(now, spans, pool.bulkheads)

    def _update_hidden(self, now: float, running: Sequence[Span], new: Sequence[Span]) -> None:
        adaptive = self._pool.adaptive
        had_cap = self._hidden.cap is not None
        self._hidden.update(now, running, self._history, new, is_limited=adaptive is not None and adaptive.is_limited)
        # The adaptive limit may have taken the first long requests for a flood, and would now hold back only victims.
        if adaptive is not None and self._hidden.cap is not None and not had_cap:
            adaptive.remove_window()

    def _spare_routes(self) -> None:
        if self._pool.adaptive is not None:
            self._pool.adaptive.loads.spare(self._hidden.innocent_routes | self._stalled.names)

    def _cap_in_outage(self) -> OccupantCap | None:
        """Return the hidden cap, while its occupants are known to hold the others up."""
        cap = self._hidden.cap
        return cap if cap is not None and cap.is_confirmed and cap.is_outage else None

    def _sample_running(self, now: float) -> dict[Ticket, Span]:
        pool = self._pool
        pool.charge_pending()
        tickets = dict.fromkeys((*islice(pool.running, _MAX_RUNNING), *islice(reversed(pool.running), _MAX_RUNNING)))
        for bulkhead in pool.bulkheads:
            tickets |= bulkhead.running
        return {
            ticket: self._span_of(ticket.caller, ticket.request_class.route, ticket.granted_at, now, is_running=True)
            for ticket in tickets
        }

    def _span_of(self, caller: Caller, route: str, began_at: float, ended_at: float, *, is_running: bool) -> Span:
        # A customer's first requests run under its address, and must not count as somebody else's.
        if caller.is_anonymous or not caller.verified:
            caller = self._current_caller(caller, route)
        customer, group = owners_of(caller)
        return Span(customer, group, route, began_at, max(0.0, ended_at - began_at), is_running)

    def _take_ended(self, now: float) -> list[Span]:
        pool = self._pool
        elapsed_s = now - self._updated_at
        per_s = (pool.ended - self._ended) / elapsed_s
        self._per_s += (per_s - self._per_s) * (1.0 - exp(-elapsed_s / RECENT_S))
        self._updated_at = now
        self._ended = pool.ended

        ended = pool.take_just_ended()
        step = ceil(len(ended) / _NEW_PER_UPDATE) or 1
        # A cap is judged by how many of its requests ran at some moment, so none of these may be missing.
        capped = self._hidden.capped
        new = [
            self._span_of(caller, route, began_at, ended_at, is_running=False)
            for number, (caller, route, began_at, ended_at) in enumerate(ended)
            if not number % step or (capped and is_among(capped, caller, route))
        ]
        self._history.extend(new)
        return new

    def _hidden_bulkhead(self, now: float, spans: Sequence[Span], threads: float) -> Bulkhead | None:
        cap = self._hidden.cap
        if cap is None:
            return None
        return Bulkhead(
            occupants=self._hidden.capped,
            cap=cap.size,
            max_present=_max_present(cap.size, threads),
            may_reject=cap.is_confirmed,
            request_s=_mean_s(now, spans, self._hidden.capped),
        )

    def _stalled_bulkhead(self, now: float, spans: Sequence[Span], threads: float) -> Bulkhead | None:
        cap = self._cap_in_outage()
        # Threads bound what piles up in the app, and the rest waits in the server.
        if cap is None or threads < inf:
            self._stalled.clear()
            return None
        return self._stalled.update(now, spans, self._hidden.occupants, cap)

    def _counted_bulkhead(
        self, now: float, spans: Sequence[Span], threads: float, *, may_shed: bool
    ) -> Bulkhead | None:
        pool = self._pool
        places = pool.limit if pool.lease is None else min(pool.limit, pool.lease.limit)
        # Far below the limit, a bulkhead would only close the fast path.
        if 2 * (pool.in_flight + 1) < places and not self._reserved:
            return None
        reserve = find_reserve(now, spans, self._reserved, places=places, per_s=self._per_s)
        self._reserved = frozenset() if reserve is None else reserve.occupants
        if reserve is None or 2 * len(reserve.long) < reserve.cap:
            return None

        # Without spare threads a request cannot wait, and a rejection needs more reason than a wait does.
        if places >= threads:
            if would_block(reserve.long, places):
                self._blocked_at = now
            if not may_shed or now - max(self._blocked_at, pool.shed_at) > PRESENCE_S:
                return None

        return Bulkhead(
            occupants=reserve.occupants,
            cap=reserve.cap,
            max_present=reserve.cap if places >= threads else _max_present(reserve.cap, threads),
            may_reject=True,
            request_s=reserve.request_s,
        )


def _blame(now: float, spans: Sequence[Span], bulkheads: Sequence[Bulkhead]) -> list[Occupation]:
    """Describe the occupants against whom there is evidence, while they use a good part of their cap."""
    blamed = [one.occupants for one in bulkheads if one.may_reject and 2 * len(one.running) >= one.cap]
    if not blamed:
        return []
    recent = [span for span in spans if span.ended_at > now - RECENT_S]
    return occupations_of(recent, frozenset().union(*blamed))


def _max_present(cap: int, threads: float) -> float:
    return max(cap, _OCCUPANTS_THREADS * threads)


def _mean_s(now: float, spans: Sequence[Span], occupants: frozenset[Occupant]) -> float:
    seconds = [span.seconds for span in spans if span.ended_at > now - RECENT_S and span.occupant_in(occupants)]
    return fmean(seconds) if seconds else 0.0
