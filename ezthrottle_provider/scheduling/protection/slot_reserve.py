"""Whether there is room for a request although a slot is free. There are three reasons why there may be none.

1. The last slots of a limit are a reserve for other customers (``reserve.py``, ``shared_reserve.py``).
2. Its customer's requests on that route are stalled at a pool inside the app (``app_pool_waits.py``).
3. Its customer's window at the database is full (``database/``).

A *request* is the scheduler's ticket, of which this module knows only the identity.
"""

from __future__ import annotations

from collections.abc import Hashable

from ezthrottle_provider.scheduling.callers import Caller

from .app_pool_waits import AppPoolWaits
from .database.crowding import Crowding
from .holders import Holders, Holding
from .reserve import MIN_PLACES, Reserve
from .shared_reserve import SharedReserve


class Room:
    """The reserve of one pool of slots, the routes that are stalled, and the windows at the database."""

    def __init__(self) -> None:
        self.is_checked = False  # ``admits`` may return False, and starts and ends must be recorded
        self.pool_waits = AppPoolWaits()
        self.database: Crowding | None = None  # set once a request has run a statement

        self.size = 0  # the slots of which a reserve is kept; 0: none is
        self.shared: SharedReserve | None = None  # the reserve of a limit that several processes share
        self._holders = Holders()
        self._reserve = Reserve(self._holders)
        self._holdings: dict[Hashable, Holding] = {}

    def admits(self, now: float, caller: Caller, route: str, *, has_window: bool = True) -> bool:
        """Return whether a request may start. Unless it ``has_window``, the database is no reason against that."""
        if self.database is not None and has_window and not self.database.admits(now, caller, route):
            return False
        if self.pool_waits.is_active and self.pool_waits.is_stalled(caller, route):
            return False
        if self.shared is not None and not self.shared.admits(now, caller, route):
            return False
        return not self.size or self._reserve.admits(now, self._holders.find(now, caller), route, self.size)

    def note_start(self, now: float, request: Hashable, caller: Caller, route: str) -> None:
        """Record that a request holds a slot."""
        if self.pool_waits.is_active:
            self.pool_waits.note_start(caller, route)
        if self.database is not None:
            self.database.note_start(now, request, caller, route)
        if self.shared is not None:
            self.shared.note_start(now, request, caller, route)
        if self.size:
            holding = self._holdings[request] = Holding()
            holding.caller = caller
            holding.route = route
            holding.step = route
            holding.holder = self._holders.find(now, caller)
            self._holders.take(now, holding)
            self._reserve.note_taken(now, holding)

    def note_release(self, now: float, request: Hashable, caller: Caller, route: str, *, has_failed: bool) -> None:
        """Record that a request holds its slot no longer."""
        if self.database is not None:
            self.database.note_end(now, request, has_failed=has_failed)
        if self.shared is not None:
            self.shared.note_release(request)
        if (holding := self._holdings.pop(request, None)) is not None:
            self._holders.give_back(holding)
            self._reserve.note_given_back(holding)
        if self.pool_waits.is_active:
            self.pool_waits.note_release(request, caller, route, has_failed=has_failed)

    def note_end(self, now: float, caller: Caller, route: str, held_s: float, *, requests: int) -> None:
        """Record how long a request took. For its customer's load it stands for so many ``requests``, perhaps 0."""
        if self.shared is not None:
            self.shared.note_end(now, caller, route, held_s, requests=requests)
        if self.size:
            self._holders.measure(now, self._holders.find(now, caller), route, held_s, places=requests)
            self._reserve.note_duration(now, held_s)

    # -- the reserve ---------------------------------------------------------------------------------------------

    def set_reserve(self, size: int, *, is_fixed: bool) -> bool:
        """Keep a reserve of so many slots; 0: none. Under a limit that ``is_fixed``, the first customer gets all.

        Return whether the count begins anew, so that ``note_start`` must be called for the running requests.
        """
        size = size if size >= MIN_PLACES else 0
        is_new = bool(size) != bool(self.size) or is_fixed != self._holders.trusts_first
        if is_new:
            self._holders = Holders(trusts_first=is_fixed)
            self._reserve = Reserve(self._holders)
            self._holdings = {}
        self.size = size
        self._update_checks()
        return is_new

    def set_shared(self, shared: SharedReserve | None) -> None:
        self.shared = shared
        self._update_checks()

    def _update_checks(self) -> None:
        self.is_checked = bool(self.size or self.shared or self.pool_waits.is_active or self.database)

    # -- waits at the app's pools --------------------------------------------------------------------------------

    def note_wait(self, now: float, request: Hashable, caller: Caller, route: str) -> None:
        """Record that a running request begins to wait at a pool of the app."""
        self.pool_waits.begin(now, request, caller, route)
        self._update_checks()

    # -- the database --------------------------------------------------------------------------------------------

    @property
    def is_database_busy(self) -> bool:
        """Whether ticks should come often."""
        database = self.database
        return database is not None and database.is_busy

    def is_left_to_window(self, now: float, caller: Caller, route: str) -> bool:
        """Return whether the rules for hidden bottlenecks are to ignore a request, since its window judges it."""
        return self.database is not None and self.database.governs(now, caller, route)

    def watch_database(self, now: float) -> Crowding:
        """Begin to keep windows. Call ``note_start`` of the result for the running requests."""
        self.database = Crowding(now, self.pool_waits.waited_s)
        self._update_checks()
        return self.database

    def forget_database(self) -> None:
        self.database = None
        self._update_checks()

    def tick(self, now: float, processes: int) -> None:
        """Let time pass. So many ``processes`` have a room like this one."""
        self.pool_waits.tick(now)
        if self.database is not None:
            self.database.processes = processes
            self.database.tick(now)
        if self.shared is not None:
            self.shared.tick(now)
        self._update_checks()
