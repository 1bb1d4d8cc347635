"""Samples the requests of all pools, as witnesses of what background tasks do to other customers.

It only reads what the pools record anyway, and a bounded part of that, so it adds nothing to a request.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Final

from ezthrottle_provider.scheduling import Pool
from ezthrottle_provider.scheduling.long_requests.occupants import Span, as_seen_at
from ezthrottle_provider.scheduling.long_requests.reserve import PRESENCE_S
from ezthrottle_provider.scheduling.long_requests.witnesses import UsualLatencies, Witnesses

_MAX_RUNNING: Final = 256  # requests that are inspected per pool
_HISTORY: Final = 256  # ended requests
# A tick takes this many ended requests of a customer to one route, so that a flood cannot crowd the others out.
_NEW_PER_SENDER: Final = 3


class RecentRequests:
    """The requests that run or have lately ended. The ``customer`` of their spans is an account."""

    def __init__(self) -> None:
        self._usual = UsualLatencies()
        self._history: deque[Span] = deque(maxlen=_HISTORY)
        self._new: list[Span] = []
        self._running: list[Span] = []
        self._last_seen: dict[str, object] = {}  # by pool, the newest of its ``just_ended``

    def observe_locked(self, now: float, pools: Collection[Pool], *, with_running: bool) -> None:
        """Take a sample. Call it before ``Occupancy`` empties the pools' records."""
        self._new = [span for pool in pools for span in self._ended_in(pool)]
        self._history.extend(reversed(self._new))
        self._running = [span for pool in pools for span in _running_in(now, pool)] if with_running else []

    def learn(self, *, is_calm: bool) -> None:
        """Learn the usual latencies from the last sample; if tasks may have delayed it, only those of new routes."""
        for span in self._new:
            if is_calm or not self._usual.knows(span.route):
                self._usual.learn(span)

    def latest(self, *, without: Collection[str]) -> list[Span]:
        """Return the last sample, without the requests of some accounts."""
        return [span for span in (*self._running, *self._new) if span.customer not in without]

    def witnesses(self, at: float, *, without: Collection[str]) -> Witnesses:
        """Return what the requests showed at some moment, without those of some accounts."""
        others = (span for span in (*self._running, *self._history) if span.customer not in without)
        present = (span for span in others if span.ended_at > at - PRESENCE_S)
        return Witnesses(at, list(as_seen_at(at, present)), self._usual)

    def _ended_in(self, pool: Pool) -> list[Span]:
        spans = []
        counts: Counter[tuple[str, str]] = Counter()
        for record in reversed(pool.just_ended):
            if record is self._last_seen.get(pool.name):
                break
            caller, route, began_at, ended_at = record
            counts[caller.account, route] += 1
            if counts[caller.account, route] <= _NEW_PER_SENDER:
                spans.append(Span(caller.account, "", route, began_at, max(0.0, ended_at - began_at), is_running=False))

        if pool.just_ended:
            self._last_seen[pool.name] = pool.just_ended[-1]
        return spans


def _running_in(now: float, pool: Pool) -> Iterator[Span]:
    # The fast path changes its requests without the lock, so they are copied in one step.
    for ticket in (*tuple(pool.fast_running)[:_MAX_RUNNING], *islice(pool.running, _MAX_RUNNING)):
        route = ticket.request_class.route
        # Requests that hold others up are no witnesses. Any other long one may wait for what the tasks hold.
        if not pool.is_capped_occupant(ticket):
            seconds = max(0.0, now - ticket.granted_at)
            yield Span(ticket.caller.account, "", route, ticket.granted_at, seconds, is_running=True)
