"""A *book* is a store as a whole, as ``moves.py`` and the commands need it. Requests only send steps."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple, Protocol

from .about import About, Version
from .plans import Plan
from .usage import MonthTotal, Segment


class StoredPeriod(NamedTuple):
    """What a ``Pin`` has left."""

    account: str
    label: str
    period: str
    ends: float


class Total(NamedTuple):
    """One origin's part of a counter. Without an ``origin``, as for a key, the counter is only raised to it."""

    origin: str
    account: str
    label: str
    kind: Literal["fixed-window", "keyed"]
    ends: float
    used: float


class Usage(NamedTuple):
    """One origin's part of a customer's usage in one month."""

    origin: str
    customer: str
    segments: Sequence[Segment]


class Book(Protocol):
    """A store as a whole: ``FileBook`` or ``RedisBook``. Its methods block, and raise the errors of that store."""

    def about(self) -> About: ...

    def of_namespace(self, namespace: str) -> Book:
        """Return another namespace of the same Redis."""

    def note(self, fields: Iterable[tuple[str, str]]) -> None:
        """Change what ``about`` returns."""

    def advance(self, at_least: int = 0) -> About:
        """Raise the serial. A store that has no id gets one."""

    def version(self) -> Version:
        """This reads all of the store."""

    def counts(self) -> Iterator[Total]:
        """Yield those that have not ended, and those of keys last."""

    def periods(self) -> Iterator[StoredPeriod]: ...

    def plans(self) -> Iterator[tuple[str, Plan]]: ...

    def usage(self) -> Iterator[Usage]: ...

    def month_totals(self) -> Iterator[tuple[str, MonthTotal]]:
        """Yield those of releases up to 0.9.0, each with its origin."""

    def is_empty(self) -> bool:
        """Return whether it has no usage."""

    def adapt(self, source: Book, name: str = "") -> float:
        """Prepare for a file that releases up to 0.9.0 have written to. Return the number of requests that are new."""

    def add_counts(self, totals: Sequence[Total]) -> None: ...

    def add_periods(self, periods: Sequence[StoredPeriod]) -> None:
        """Those that the store has otherwise are left out."""

    def add_plans(self, plans: Mapping[str, Plan]) -> None: ...

    def add_usage(self, usage: Sequence[Usage]) -> float:
        """This and the next return the number of requests that are new."""

    def add_month_totals(self, totals: Sequence[tuple[str, MonthTotal]]) -> float: ...

    def forget_losses(self) -> None:
        """Drop the signs of lost usage that are no ``Gap``."""

    def erase(self) -> None:
        """Delete all counts and all usage."""
