"""Whether there is room for a request although a slot is free. There are two reasons why there may be none.

1. The last slots of a limit are a reserve for other customers (``headroom.py``).
2. The request's customer waits at a pool inside the app. A further request would only wait there too, where it may
   hold a thread, and where neither ``max_wait`` nor a disconnect ends its wait. So it is *paced*: it stays in its
   queue. Once no request of the customer waits at the pool, two more may start for each that gets its place or ends,
   as in TCP's slow start. Routes that are known to need no such pool are not paced.

A *request* is the scheduler's ticket, of which this module knows only the identity.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from .callers import NO_KEY, Caller
from .headroom import MIN_PLACES, Headroom
from .holders import Holders, Holding

_STARTS_PER_PASS: Final = 2.0
# For this long after its last wait, the pool still counts as a customer's bottleneck.
_BOTTLENECK_S: Final = 2.0
# Clients can invent paths. Further routes count as unknown.
_MAX_ROUTES: Final = 2_000


@dataclass(slots=True, eq=False, repr=False)
class _Pacing:
    """The requests of one customer, or of one credential, that wait at the app's pools."""

    since: float  # from then on its starts have been limited
    waited_at: float
    waiters: Counter[Hashable] = field(default_factory=Counter)
    routes: set[str] = field(default_factory=set)  # those that use the pools
    starts: float = 0.0  # how many requests may start; infinite once that was more than were wanted
    starts_per_tick: float = 1.0


def _name_of(caller: Caller) -> str:
    return caller.key if caller.is_unnamed and caller.key != NO_KEY else caller.account


class Room:
    """The reserve of one pool of slots, and the customers that it paces."""

    def __init__(self) -> None:
        self.is_checked = False  # ``admits`` may return False, and starts and ends must be recorded
        self.pacings: dict[str, _Pacing] = {}
        self.finished_routes: set[str] = set()  # a request to each has run to its end
        self._waiting_requests: dict[Hashable, _Pacing] = {}

        self.size = 0  # the slots of which a reserve is kept; 0: none is
        self._holders = Holders()
        self._headroom = Headroom(self._holders, lends=True)
        self._holdings: dict[Hashable, Holding] = {}

    def admits(self, now: float, caller: Caller, route: str) -> bool:
        """Return whether a request may start."""
        if self.pacings and self.is_paced(caller, route):
            return False
        return not self.size or self._headroom.admits(now, self._holders.find(now, caller), route, self.size)

    def note_start(self, now: float, request: Hashable, caller: Caller, route: str) -> None:
        """Record that a request holds a slot."""
        for pacing in self._pacings_of(caller, route) if self.pacings else ():
            pacing.starts -= 1.0
        if self.size:
            holding = self._holdings[request] = Holding()
            holding.caller = caller
            holding.route = route
            holding.holder = self._holders.find(now, caller)
            self._holders.take(now, holding)
            self._headroom.note_taken(now, holding)

    def note_release(self, request: Hashable, caller: Caller, route: str) -> None:
        """Record that a request holds its slot no longer."""
        if (holding := self._holdings.pop(request, None)) is not None:
            self._holders.give_back(holding)
            self._headroom.note_given_back(holding)
        if (pacing := self._waiting_requests.pop(request, None)) is not None:
            del pacing.waiters[request]
        if self.pacings:
            self.note_pass(caller, route)

    def note_end(self, now: float, caller: Caller, route: str, held_s: float, *, requests: int) -> None:
        """Record how long a request took. For its customer's load it stands for so many ``requests``, perhaps 0."""
        if self.size:
            self._holders.measure(now, self._holders.find(now, caller), route, held_s, places=requests)
            self._headroom.note_duration(now, held_s)

    def note_route(self, route: str) -> None:
        """Record a route that is not among the ``finished_routes``."""
        if len(self.finished_routes) < _MAX_ROUTES:
            self.finished_routes.add(route)

    # -- the reserve ---------------------------------------------------------------------------------------------

    def set_reserve(self, size: int, *, is_fixed: bool) -> bool:
        """Keep a reserve of so many slots; 0: none. Under a limit that ``is_fixed``, the first customer gets all.

        Return whether the count begins anew, so that ``note_start`` must be called for the running requests.
        """
        size = size if size >= MIN_PLACES else 0
        is_new = bool(size) != bool(self.size) or is_fixed != self._holders.trusts_first
        if is_new:
            self._holders = Holders(trusts_first=is_fixed)
            self._headroom = Headroom(self._holders, lends=True)
            self._holdings = {}
        self.size = size
        self._update_checks()
        return is_new

    # -- waits at the app's pools --------------------------------------------------------------------------------

    def is_paced(self, caller: Caller, route: str) -> bool:
        """Return whether a request must stay in its queue, because of its customer's waits at a pool."""
        return any(pacing.waiters or pacing.starts < 1.0 for pacing in self._pacings_of(caller, route))

    def is_bound_by_pool(self, caller: Caller, route: str) -> bool:
        """Return whether a pool that takes turns is the bottleneck of such requests."""
        return bool(self.pacings and self._pacings_of(caller, route))

    def paced_s(self, now: float) -> float:
        """Return for how long the oldest pacing has limited its customer; 0 if none does."""
        return max((now - pacing.since for pacing in self.pacings.values() if pacing.starts < inf), default=0.0)

    def note_wait(self, now: float, request: Hashable, caller: Caller, routes: Collection[str]) -> None:
        """Record that a running request begins to wait at a pool, which ``routes`` use."""
        pacing = self._waiting_requests.get(request) or self.pacings.setdefault(_name_of(caller), _Pacing(now, now))
        if pacing.starts == inf:
            pacing.since = now
        pacing.waiters[request] += 1
        pacing.waited_at = now
        pacing.starts = 0.0
        pacing.starts_per_tick = 1.0
        pacing.routes.update(routes)
        self._waiting_requests[request] = pacing
        self._update_checks()

    def note_wait_over(self, request: Hashable) -> None:
        """Undo ``note_wait``. Call ``note_pass`` next."""
        pacing = self._waiting_requests.get(request)
        if pacing is None:
            return
        pacing.waiters[request] -= 1
        if not pacing.waiters[request]:
            del pacing.waiters[request]
            del self._waiting_requests[request]

    def note_pass(self, caller: Caller, route: str) -> None:
        """Record that a request has got its place at a pool, or needs none any more."""
        for pacing in self._pacings_of(caller, route):
            if not pacing.waiters:
                pacing.starts += _STARTS_PER_PASS

    def tick(self, now: float) -> None:
        """Let more requests start whose customers have no waits: those that did may be slow to reach the pool."""
        for name, pacing in tuple(self.pacings.items()):
            if pacing.waiters:
                pacing.waited_at = now
            elif now - pacing.waited_at > _BOTTLENECK_S:
                del self.pacings[name]
            elif pacing.starts < 1.0:
                pacing.starts_per_tick *= 2.0
                pacing.starts = pacing.starts_per_tick
            elif pacing.waited_at < now - _BOTTLENECK_S / 4:
                pacing.starts = inf
        self._update_checks()

    def _pacings_of(self, caller: Caller, route: str) -> list[_Pacing]:
        """A customer's requests that wait at a pool may have come before it was named, so its key counts too."""
        found = (self.pacings.get(_name_of(caller)), None if caller.is_unnamed else self.pacings.get(caller.key))
        is_unknown = route not in self.finished_routes
        return [pacing for pacing in found if pacing is not None and (is_unknown or route in pacing.routes)]

    def _update_checks(self) -> None:
        self.is_checked = bool(self.size or self.pacings)
