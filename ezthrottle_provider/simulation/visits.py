"""What became of each request, and what that means for a customer."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import ceil, inf
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, MutableMapping

    from ezthrottle_provider.inbound.admission import Admission

    from .process import Process
    from .traffic import SentRequest

__all__ = ["End", "Summary", "Visit"]


class End(enum.Enum):
    """How a request ended."""

    OPEN = "it had not ended when the simulation did"
    SERVED = "answered while its client was there"
    REFUSED = "refused by the queue"
    LEFT = "its client left before the app began"
    LATE = "answered after its client had left"


class Visit:
    """One request from its arrival to its end; times are in seconds since the beginning.

    ``began_s`` is when the app began with it, ``reason`` the limit that refused it.
    """

    __slots__ = ("admission", "again", "began_s", "end", "ended_s", "number", "process", "reason", "request")

    def __init__(
        self, number: int, request: SentRequest, process: Process, again: Callable[[Visit], None] | None
    ) -> None:
        self.number = number
        self.request = request
        self.process = process
        self.again = again  # called at its end, where its client sends the next one
        self.admission: Admission | None = None
        self.began_s: float | None = None
        self.ended_s: float | None = None
        self.end = End.OPEN
        self.reason = ""

    async def receive(self) -> MutableMapping[str, Any]:
        """Stand for the function that a server passes to an app; nobody calls it."""
        raise NotImplementedError

    def is_closing(self) -> bool:
        """Tell whether the client has left."""
        return self.process.loop.now >= self.request.at_s + self.request.patience_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """Some requests. ``refused`` counts them by the limit that refused them.

    The times are those within which a half, 95 % and 99 % of all were answered: infinity if fewer were.
    """

    asked: int
    served: int
    refused: Mapping[str, int]
    left: int
    late: int
    median_s: float
    p95_s: float
    p99_s: float

    @classmethod
    def of(cls, visits: Sequence[Visit]) -> Summary:
        """Sum up some requests, perhaps of several simulations."""
        ends = Counter(visit.end for visit in visits)
        times_s = sorted(
            visit.ended_s - visit.request.at_s
            for visit in visits
            if visit.end is End.SERVED and visit.ended_s is not None
        )

        def within(part: float) -> float:
            place = ceil(part * len(visits)) - 1
            return times_s[place] if 0 <= place < len(times_s) else inf

        return cls(
            asked=len(visits),
            served=len(times_s),
            refused=Counter(visit.reason for visit in visits if visit.end is End.REFUSED),
            left=ends[End.LEFT],
            late=ends[End.LATE],
            median_s=within(0.5),
            p95_s=within(0.95),
            p99_s=within(0.99),
        )
