"""What a store says about itself: which it is, what it has of other stores, and what it is known to lack.

A store has an ``id``, and a ``serial`` that rises as workers use it. So a store that was deleted or emptied has another
id than the machine remembers (``memory.py``), and one that was set back to an older copy has a lower serial.

Both stores keep this as texts by name, which are a stored format::

    id, serial
    since, at         -> when it began to record, and when the serial last rose
    older             -> set if it had usage before it had a serial
    backup            -> when it was written as a backup, until a worker uses it
    has <id>          -> a ``Version``: how much of that store has been added to this one
    has <id>@<place>  -> the same, of a copy of this store as it was when the two parted
    gap <name>        -> a ``Gap``
    accepted <name>   -> the serial up to which an operator has accepted that gap
    foreign <id>      -> set if an operator has taken that store for another app's
"""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from .usage import month_of

FOREIGN: Final = "foreign "  # before the id of a store that an operator has taken for another app's
FOREVER: Final = 2**53  # a serial that no store reaches
_LAST_TIME: Final = 4e9


class Version(Struct, frozen=True, array_like=True):
    """The state of a store, without what it has of others. Workers of 0.10.0 change only the totals."""

    serial: int = 0
    usage: float = 0  # a total that grows with the usage
    counts: float = 0  # one that changes with the counts
    at: float = 0

    def as_field(self, name: str) -> tuple[str, str]:
        return "has " + name, msgspec.json.encode(self).decode()


class Gap(Struct, frozen=True):
    """Usage that a store lacks. The gap closes when the store has the one called ``name`` up to ``serial``."""

    name: str
    serial: int
    reason: str
    since: float  # the usage is from between these two times
    until: float = _LAST_TIME
    is_doubt: bool = False  # that store may be another app's, and then stays so

    def is_in(self, months: Sequence[str]) -> bool:
        """Return whether one of these consecutive months may lack usage, or without them any."""
        return not months or (month_of(self.since) <= months[-1] and months[0] <= month_of(self.until))

    def covering(self, earlier: Gap) -> Gap:
        return replace(self, since=min(self.since, earlier.since))

    def acceptance(self) -> tuple[str, str]:
        """That of a doubt ends the question, but does not keep a store away that turns out to be the app's."""
        if self.is_doubt:
            return FOREIGN + self.name, "1"
        return "accepted " + self.name, str(self.serial)

    def as_field(self) -> tuple[str, str]:
        return "gap " + self.name, msgspec.json.encode(self).decode()


class About:
    """``id`` is empty for a store that no worker has used."""

    def __init__(self, fields: Mapping[str, str]) -> None:
        self.id = fields.get("id", "")
        self.serial = int(fields.get("serial", 0))
        self.since = float(fields.get("since", 0))
        self.at = float(fields.get("at", self.since))
        self.is_older = "older" in fields
        self.backup_at = float(fields.get("backup", 0))
        self.versions = _decoded(fields, "has ", Version)
        self.gaps = _decoded(fields, "gap ", Gap)
        self.accepted = _decoded(fields, "accepted ", int)
        self.foreign = set(_decoded(fields, FOREIGN, int))

    def has(self, name: str, serial: int) -> bool:
        """Return whether this store has another one up to a serial, or an operator has accepted that it lacks it."""
        version = self.versions.get(name)
        is_added = name == self.id or (version is not None and version.serial >= serial)
        return is_added or self.has_accepted(name, serial)

    def has_accepted(self, name: str, serial: int) -> bool:
        return self.accepted.get(name, -1) >= serial

    def open_gaps(self, further: Iterable[Gap] = ()) -> list[Gap]:
        asked = [gap for gap in (*self.gaps.values(), *further) if not (gap.is_doubt and gap.name in self.foreign)]
        gaps = sorted(asked, key=attrgetter("serial"))
        latest: dict[tuple[str, bool], Gap] = {}
        for gap in (one for one in gaps if not self.has(one.name, one.serial)):
            key = (gap.name, gap.is_doubt)
            latest[key] = gap.covering(latest.get(key, gap))
        return list(latest.values())

    def news_from(self, other: About, version: Version) -> Iterator[tuple[str, str]]:
        """Yield the fields that change when another store, which had this ``version``, has been added to this one."""
        for name, theirs in (other.versions | {other.id: version}).items():
            ours = self.versions.get(name, Version())
            # Its own totals may have fallen, as when a customer is forgotten.
            is_newer = theirs.serial >= ours.serial if name == other.id else theirs.usage >= ours.usage
            if name != self.id and "@" not in name and is_newer:
                yield theirs.as_field(name)
        for name, gap in other.gaps.items():
            if name != self.id and (name not in self.gaps or gap.serial > self.gaps[name].serial):
                yield gap.as_field()
        for name, serial in other.accepted.items():
            if not self.has_accepted(name, serial):
                yield "accepted " + name, str(serial)
        for name in other.foreign - self.foreign:
            yield FOREIGN + name, "1"
        if other.since and not 0 < self.since <= other.since:
            yield "since", repr(other.since)


def time_text(moment: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(moment))


def _decoded[T](fields: Mapping[str, str], prefix: str, kind: type[T]) -> dict[str, T]:
    found = {name.removeprefix(prefix): text for name, text in fields.items() if name.startswith(prefix)}
    return {name: msgspec.json.decode(text, type=kind) for name, text in found.items()}
