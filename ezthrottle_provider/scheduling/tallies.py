"""Counts and times each customer's ended requests, for the monitor. No decision depends on these numbers.

A flow is evicted two seconds after its last request, so it cannot tell the rate of a customer that sends less often.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from math import floor, inf
from operator import sub
from typing import Any, Final, NamedTuple

WINDOW_S: Final = 10
"""Requests are *recent* for this long."""

_MAX_TALLIES: Final = 2_000  # in a pool


class Totals(NamedTuple):
    """Sums over some ended requests."""

    ended: float = 0
    rejected: float = 0  # those that were rejected after they got a slot
    failed: float = 0  # those with a 5xx response
    untimed: float = 0  # those whose time in the app is not known
    latency_s: float = 0.0  # the time of the others in the app
    cost: float = 0.0  # as charged

    def since(self, earlier: tuple[float, ...]) -> Totals:
        return Totals(*map(sub, self, earlier, strict=False))


@dataclass(slots=True, eq=False, repr=False)
class Tally:
    """The ``Totals`` of one customer since ``began_at``. Requests add to the fields directly, which saves a call."""

    began_at: float
    flow: Any = None  # its latest ``Flow``; None if all its requests have queued under an address
    ended: int = 0
    rejected: int = 0
    failed: int = 0
    untimed: int = 0
    latency_s: float = 0.0
    cost: float = 0.0
    until: float = -inf  # the end of the last second that has a mark
    marks: list[tuple[int, tuple[float, ...]]] = field(default_factory=list)  # (second, the totals at its start)

    @property
    def requests(self) -> int:
        """The requests that were served."""
        return max(0, self.ended - self.rejected)

    def totals(self) -> Totals:
        return Totals(self.ended, self.rejected, self.failed, self.untimed, self.latency_s, self.cost)

    def before(self, start: int) -> tuple[float, ...]:
        """Return the totals at the start of a recent second."""
        for second, totals in self.marks:
            if second >= start:
                return totals
        return self.totals()


class Tallies(OrderedDict[str, Tally]):
    """The tallies of a pool by account, with the latest last. Hold the gate's lock."""

    def open(self, now: float, account: str, flow: object) -> Tally:
        """Return a customer's tally. Until its ``until``, requests may add to it without another call."""
        tally = self.get(account)
        if tally is None:
            tally = self[account] = Tally(now)
            if len(self) > _MAX_TALLIES:
                self.popitem(last=False)

        tally.flow = flow or tally.flow
        if now >= tally.until:
            second = floor(now)
            tally.until = second + 1
            totals = (tally.ended, tally.rejected, tally.failed, tally.untimed, tally.latency_s, tally.cost)
            tally.marks.append((second, totals))
            while tally.marks[0][0] < second - WINDOW_S:
                del tally.marks[0]
            self.move_to_end(account)
        return tally
