"""The reserve of a pool's slots: the last ones are kept for other customers than those who hold many.

The limit of one process has a ``Reserve``. A limit that several processes share has a ``SharedReserve``. A request
needs room in both.
"""

from __future__ import annotations

from ezthrottle_provider.scheduling.callers import Caller
from ezthrottle_provider.scheduling.flows import Ticket

from .holders import Holders, Holding
from .reserve import MIN_PLACES, Reserve
from .shared_reserve import SharedReserve


class _Slot(Holding):
    __slots__ = ("request",)

    request: Ticket

    def is_in_statement(self) -> bool:
        return self.request.is_in_statement


class SlotReserve:
    """Counts who holds the slots of one pool, and says who may take another."""

    def __init__(self) -> None:
        self.size = 0  # the slots of which a reserve is kept; 0: none is
        self.shared: SharedReserve | None = None  # the reserve of a limit that several processes share
        self._holders = Holders()
        self._reserve = Reserve(self._holders)
        self._holdings: dict[Ticket, _Slot] = {}

    def resize(self, size: int, *, is_fixed: bool) -> bool:
        """Keep a reserve of this many slots; 0: none. Under a limit that ``is_fixed``, the first customer gets all.

        Return whether the count begins anew, so that ``note_start`` must be called for the running requests.
        """
        size = size if size >= MIN_PLACES else 0
        is_new = bool(size) != bool(self.size) or is_fixed != self._holders.trusts_first
        if is_new:
            self._holders = Holders(trusts_first=is_fixed)
            self._reserve = Reserve(self._holders)
            self._holdings = {}
        self.size = size
        return is_new

    def admits(self, now: float, caller: Caller, route: str) -> bool:
        """Return whether a request may take a slot."""
        if self.shared is not None and not self.shared.admits(now, caller, route):
            return False
        return not self.size or self._reserve.admits(now, self._holders.find(now, caller), route, self.size)

    def note_start(self, now: float, request: Ticket, caller: Caller, route: str) -> None:
        """Record that a request holds a slot."""
        if self.shared is not None:
            self.shared.note_start(now, request, caller, route)
        if self.size:
            holding = self._holdings[request] = _Slot()
            holding.request = request
            holding.caller = caller
            holding.route = route
            holding.step = route
            holding.holder = self._holders.find(now, caller)
            self._holders.take(now, holding)
            self._reserve.note_taken(now, holding)

    def note_release(self, now: float, request: Ticket) -> None:
        """Record that a request holds its slot no longer."""
        if self.shared is not None:
            self.shared.note_release(now, request)
        if (holding := self._holdings.pop(request, None)) is not None:
            self._holders.give_back(holding)
            self._reserve.note_given_back(holding)

    def note_duration(self, now: float, caller: Caller, route: str, held_s: float, *, requests: int) -> None:
        """Record how long a request took. For its customer's load it stands for this many ``requests``, perhaps 0."""
        if self.shared is not None:
            self.shared.note_end(now, caller, route, held_s, requests=requests)
        if self.size:
            self._holders.measure(now, self._holders.find(now, caller), route, held_s, places=requests)
            self._reserve.note_duration(now, held_s)
