"""The places of one of the app's pools, for threads and event loops alike.

One lock guards all pools, since a request's count of connections spans them. Under it the state changes; the waiters
are woken afterwards. The garbage collector may return a leaked connection at any moment, on a thread that holds this
lock or the gate's. So a place that comes back never waits for the lock: whoever holds that takes it back afterwards.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from itertools import islice
from math import inf
from typing import Any, Final
from weakref import WeakSet

from ezthrottle_provider.process_hooks import register_at_fork
from ezthrottle_provider.scheduling.fair_turns import ClaimState, FairTurns, PlaceClaim
from ezthrottle_provider.scheduling.holders import Holding

_MAX_ROUTES: Final = 256
_MAX_LISTED_WAITERS: Final = 100

# ``_is_owned`` is private, but has no public equivalent. ``threading.Condition`` relies on it too.
_lock: Any = threading.RLock()
_ending: Final[deque[tuple[CountedPool, PlaceClaim]]] = deque()
_pools: Final[WeakSet[CountedPool]] = WeakSet()


class CountedPool:
    """Hands out places in fair turns. Thread-safe.

    ``has_own_limit``: a library's pool stands behind it, which never gives out more than it has. Code that counts for
    no customer then waits in that pool as it always did, unless customers are waiting here.
    """

    def __init__(self, name: str, size: int, *, has_own_limit: bool = True, are_connections: bool = True) -> None:
        self.name = name
        self.has_own_limit = has_own_limit
        self.turns = FairTurns(size, are_connections=are_connections)
        self.routes: set[str] = set()  # whose requests have asked for a place
        self.clock: Callable[[], float] = time.monotonic
        self.listed_in: object = None  # the ``PoolUsage`` of the provider whose request came last
        self.reported_at = -inf
        self._are_connections = are_connections
        _pools.add(self)

    def ask(self, claim: PlaceClaim, *, joins_line: bool = False) -> None:
        """Grant a claim, or let it wait: then set its ``wake``, and look at its ``state`` again. Always call ``end``.

        With ``joins_line`` it waits here even if it counts for no customer.
        """
        claim.wake = None
        if _lock._is_owned():
            # A finalizer or a signal handler wants a place in the middle of a decision. It is not counted.
            claim.state = ClaimState.ENDED
            return

        granted = None
        with _lock:
            now = self.clock()
            turns = self.turns
            if claim.route not in self.routes and len(self.routes) < _MAX_ROUTES:
                self.routes.add(claim.route)
            if not turns.take_at_once(now, claim):
                granted = self._enqueue_locked(now, claim, joins_line=joins_line)
        if granted or _ending:
            self._settle(granted or [])

    def _enqueue_locked(self, now: float, claim: PlaceClaim, *, joins_line: bool) -> list[PlaceClaim]:
        if self.has_own_limit and not (claim.is_limited or joins_line or self.turns.waiting):
            self.turns.force(now, claim)
            return []
        return self.turns.enqueue(now, claim)

    def end(self, claim: PlaceClaim) -> None:
        """Give a place back, or leave the line. Repeats do nothing. Never blocks."""
        if _lock._is_owned() or not _lock.acquire(blocking=False):
            _ending.append((self, claim))
            self._settle([])
            return

        try:
            granted = self.turns.end(self.clock(), claim)
        finally:
            _lock.release()
        if granted or _ending:
            self._settle(granted)

    def overdraw(self, claim: PlaceClaim) -> None:
        """Grant a claim that waits, even if no place is free."""
        with _lock:
            self.turns.overdraw(self.clock(), claim)
        self._settle([])

    def privilege(self, claim: PlaceClaim) -> None:
        """Let a claim that waits use the reserve."""
        with _lock:
            granted = self.turns.privilege(self.clock(), claim)
        self._settle(granted)

    def lift_limit(self) -> None:
        """Let all waiters go on to the library's pool, which has been closed or has forgotten its connections."""
        self.resize(sys.maxsize)

    def review(self) -> None:
        """Grant the claims that the passing of time allows."""
        self.resize(self.turns.size)

    def resize(self, size: int) -> None:
        self.turns.size = size
        if not _lock._is_owned():
            with _lock:
                granted = self.turns.dispatch(self.clock())
            self._settle(granted)

    def holdings(self) -> tuple[list[Holding], list[tuple[PlaceClaim, int]]]:
        """Return the places in use, and one claim of each holder that waits, with the number of its claims."""
        # The status is written under the gate's lock, so this takes none.
        return list(self.turns.holders.holdings), list(islice(self.turns.waiting_claims(), _MAX_LISTED_WAITERS))

    def forget_parent(self) -> None:
        """In a forked process, the threads and tasks that held the places or waited for them are gone."""
        self.turns.abandon()
        self.turns = FairTurns(self.turns.size, are_connections=self._are_connections)

    def _settle(self, granted: list[PlaceClaim]) -> None:
        """Wake the waiters of granted claims, and end the claims that are due. Follows each release of the lock."""
        pool = self
        while True:
            for claim in granted:
                # A waiter without ``wake`` has not begun to wait, and will look at the state first.
                wake, claim.wake = claim.wake, None
                try:
                    if wake is not None:
                        wake()
                except RuntimeError:
                    # Its event loop is closed.
                    _ending.append((pool, claim))

            if not _ending or _lock._is_owned() or not _lock.acquire(blocking=False):
                return
            try:
                granted = []
                if _ending:
                    pool, claim = _ending.popleft()
                    granted = pool.turns.end(pool.clock(), claim)
            finally:
                _lock.release()


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()
    _ending.clear()
    for pool in _pools:
        pool.forget_parent()


register_at_fork(after_in_child=_after_fork)
