"""A *prepared step* is one that many requests take alike: each adds 1 to the same counters and the same row of usage.

Once it has been applied in full, its counters, its period and its segment exist. From then on a store has a *short
form* for it (``lua/short_step.lua``, ``sql/short_step.sql``), which only adds. That decides nothing: if a count is near
an event, or anything else has changed, it does nothing, and the step is sent in full.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from .limits import Claim
from .steps import Count, Entry, Pin, Step
from .usage import Row

NO_EVENT: Final = 10**14  # Lua prints numbers up to this exactly


class Events(NamedTuple):
    """The counts of one counter at which more is due than an addition."""

    onwards: int = NO_EVENT  # from this count on
    at: tuple[int, ...] = ()

    @property
    def text(self) -> str:
        """``at``, as both stores search it."""
        return "".join(f" {count} " for count in self.at)


class PreparedStep:
    """It has ``events`` for each entry. It is valid within its calendar periods, its row's day, and a month of UTC."""

    __slots__ = ("counts", "entries", "events", "pins", "row", "statement")

    def __init__(self, entries: Sequence[Entry], events: Sequence[Events], row: Row, pins: Sequence[Pin]) -> None:
        self.entries = entries
        self.events = events
        self.row = row
        self.pins = pins
        self.counts: Sequence[Count] = ()  # as it has last left them; empty while the short form would do nothing
        self.statement: Any = None  # the short form, as its store sends it

    def in_full(self, now: float, claim: Claim | None) -> Step:
        entries = [entry.at(now) for entry in self.entries]
        return Step(entries, (replace(self.row, at=int(now)),), claim=claim, pins=self.pins)

    def note_counts(self, counts: Sequence[Count]) -> None:
        """Record what the full step has left; nothing if it was not applied."""
        is_plain = all(
            entry.kind == "fixed-window" and count.used + 1 < events.onwards and not count.open and not count.used % 1
            for entry, events, count in zip(self.entries, self.events, counts, strict=False)
        )
        self.counts = counts if is_plain else ()
