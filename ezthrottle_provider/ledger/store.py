"""What the ledger needs of a store."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from ezthrottle_provider.loops.steps import Steps, Waitable

from .about import Gap
from .book import Book
from .limits import Claim
from .plans import Plan
from .prepared import PreparedStep
from .steps import LastSeen, Outcome, Step
from .usage import History


class Sent(Protocol):
    """A step on its way."""

    @property
    def is_due(self) -> bool:
        """Whether ``outcome`` need not wait."""

    def outcome(self) -> Steps[Outcome]:
        """Wait for the answer. Raises ``StoreError``."""


class SentShort(Protocol):
    """The short form of a prepared step on its way."""

    @property
    def reply(self) -> Waitable: ...

    def outcome(self) -> Outcome | None:
        """Call it after the wait. None means that it has done nothing, or that there is no answer."""

    def adopt(self, step: Step) -> Sent | None:
        """Let the full step stand for it, unless it is known to have done nothing."""


class Store(Protocol):
    """Thread-safe. Each method may raise ``StoreError``. Requests only send steps, which never waits."""

    name: str  # for the log
    is_remote: bool  # each step costs a round trip
    is_private: bool  # it is in this process's memory, so it needs no thread
    interruptions: int  # how often replies may have been lost without an error
    # This is called before the first step. It also gets the files that were deleted while this process had them open.
    on_connect: Callable[[Book, Sequence[Book]], None] | None

    def connect(self, now: float) -> None:
        """Prepare for ``send``, unless that is done."""

    def send(self, step: Step, now: float, timeout_s: float, last: LastSeen) -> Outcome | Sent:
        """Begin a step. ``last`` has the counts that the process has seen, in case the store has lost them."""

    def send_short(
        self, step: PreparedStep, claim: Claim | None, now: float, timeout_s: float
    ) -> Outcome | SentShort | None:
        """Begin the short form of a step. None means that it has done nothing. Never raises."""

    def save_plans(self, plans: Mapping[str, Plan], now: float) -> None: ...

    def read_plan(self, account: str, now: float) -> Plan | None: ...

    def history(self, further: Iterable[Gap] = ()) -> AbstractContextManager[History]:
        """Read the usage. Requests do not wait for that. ``further`` are the gaps that only the machine knows of."""

    def book(self) -> AbstractContextManager[Book]:
        """Use the store as a whole. Requests do not wait for that."""

    def set_aside(self, step: Step) -> bool:
        """Keep a step for any process of the machine to send later. Return False if that is not possible."""

    def take_set_aside(self) -> Iterator[Step]:
        """Yield such steps, if it is time to look for them. Each is dropped when the next is asked for."""

    def note_caught_up(self) -> None:
        """Record that the store has all steps for which ``set_aside`` has returned False."""

    def maintain(self, now: float) -> bool:
        """Do the housekeeping that is due. Return whether there will be more, even without further steps."""

    def forget(self, matches: Callable[[str], bool]) -> None:
        """Delete what only this process has of the matching accounts."""

    def reset(self) -> None:
        """Start all counts from 0, for tests."""

    def close(self) -> None:
        """Disconnect. ``connect`` may follow."""
