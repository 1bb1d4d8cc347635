"""The request to ``lua/passes.lua``, and its reply. Customers and keys are named by numbers; 0 is none."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from ezthrottle_provider.sharing.connection.errors import BadReplyError
from ezthrottle_provider.sharing.connection.key_names import KeyNames

from .replies import integers

_KEYS: Final = ("rows", "expiry", "held", "sums", "line", "seen")
_TOTALS: Final = 10  # the fields of a reply before its passes


class Application(NamedTuple):
    """The wish of one customer or credential for passes."""

    rival: int
    key: int
    wanted: int
    leave: int  # the free slots that passes after the first must leave
    most: int  # the passes that its rival may have in all processes
    most_by_key: int  # the same, for a key that is due a first pass although its rival holds slots


class LastCaller(NamedTuple):
    """Who has sent the last request to a process."""

    group: int = 0
    caller: int = 0
    key: int = 0
    is_new_group: bool = False  # one has followed another since the last message
    is_new_caller: bool = False


@dataclass(frozen=True, slots=True)
class PassRequest:
    """Who holds the slots of a pool's total in one process, and who waits for a pass."""

    pool: str
    process: str
    sequence: int
    ttl_ms: int
    size: int
    counts: tuple[tuple[str, int], ...]  # the script's header lists the names
    last_caller: LastCaller
    applications: tuple[Application, ...]

    def keys(self, names: KeyNames) -> list[str]:
        """Return the KEYS of ``passes.lua``."""
        return [names.key(f"passes:{self.pool}:{what}") for what in _KEYS]

    def arguments(self, names: KeyNames) -> list[str]:
        """Return the ARGV of ``passes.lua``."""
        counts = " ".join(f"{name}={value}" for name, value in self.counts if value)
        argv = [self.process, str(self.sequence), str(self.ttl_ms), names.key("wake:"), str(self.size), counts]
        for numbers in (self.last_caller, *self.applications):
            argv += (str(int(number)) for number in numbers)
        return argv


@dataclass(frozen=True, slots=True)
class PassReply:
    """The counts of all processes, and the passes that this one has got."""

    wanted: int  # running and waiting requests
    long_passes: int
    load: int  # the mean number of slots in use, in hundredths
    largest: int  # the rival that holds most
    largest_held: int
    largest_load: int
    group_changed_ms: int  # this long ago
    caller_changed_ms: int
    measured_ms: int  # since the first message
    is_in_line: bool
    passes: tuple[int, ...]  # in the order of the applications

    @classmethod
    def parse(cls, reply: object, message: PassRequest) -> PassReply:
        """Parse the script's reply to ``message``. Raises ``BadReplyError``."""
        fields = integers(reply, _TOTALS + len(message.applications))
        passes = tuple(fields[_TOTALS:])
        if any(granted > one.wanted for granted, one in zip(passes, message.applications, strict=True)):
            raise BadReplyError("passes: the reply grants more than was asked for")

        wanted, long_passes, load, largest, held, largest_load, group_ms, caller_ms, measured_ms, in_line, *_ = fields
        return cls(
            wanted=wanted,
            long_passes=long_passes,
            load=load,
            largest=largest,
            largest_held=held,
            largest_load=largest_load,
            group_changed_ms=group_ms,
            caller_changed_ms=caller_ms,
            measured_ms=measured_ms,
            is_in_line=bool(in_line),
            passes=passes,
        )
