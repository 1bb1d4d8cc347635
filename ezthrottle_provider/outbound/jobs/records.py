"""What a store returns about jobs: accepted, where one stands, how it ended."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import msgspec

from .job import Job

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.jobs.work import PendingJob

__all__ = [
    "Accepted",
    "Delivery",
    "EndedJob",
    "Ending",
    "JobLink",
    "Record",
    "RetryLater",
    "Status",
    "Usage",
]

Status = Literal["queued", "in_flight", "completed", "failed"]
Delivery = Literal["none", "pending", "delivered_without_quorum", "delivered"]


class JobLink(enum.IntEnum):
    """Why a job was made for another one. Those from ``LIMITS`` on end with it, those from ``FALLBACK`` on stand in."""

    DELIVERS = 0  # its result to a webhook
    VOTES = 1  # the same, and it counts for the quorum
    FOLLOWS = 2  # from its success, or from its failure
    SPREADS = 3  # the same call in another region, which goes on by itself
    LIMITS = 4  # the time that it has
    FALLBACK = 5
    RACES = 6  # the same call in another region, until one of them has succeeded


class Accepted(NamedTuple):
    """A job that is durable. ``duplicate``: it was accepted before, under the same idempotency key."""

    id: str
    duplicate: bool


class Usage(NamedTuple):
    """What a user called at a destination in a month (UTC): jobs that ended, their calls, and how many jobs failed."""

    month: str
    user: str
    destination: str
    jobs: int
    calls: int
    failed: int


class Ending(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a job ended: with an answer, or without one (``status`` 0). ``reason`` is empty for success."""

    status: int = 0
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes = b""
    reason: str = ""

    @property
    def ok(self) -> bool:
        """Whether the call was made and its answer is no error."""
        return not self.reason and 0 < self.status < 400

    def __repr__(self) -> str:  # an answer may hold what is nobody's business
        return f"Ending(status={self.status}, reason={self.reason!r})"


class EndedJob(NamedTuple):
    """How a job ended, after so many tries; ``note``: which way the last one went, and why, where there are several.

    ``hold_ms``: so long its webhooks wait.
    """

    work: PendingJob
    ending: Ending
    tries: int
    note: str = ""
    hold_ms: int = 0


class RetryLater(NamedTuple):
    """What a job waits for after so many tries: ``due`` in ms since the epoch; ``status`` is what the last one met."""

    due: int
    tries: int
    mark: int
    status: int = 0
    note: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """Where a job stands. Times in milliseconds since the epoch; ``next_at``: not before it, 0 for at once.

    ``taken`` webhooks have its result, ``votes`` of them with a vote. It ``waits_for`` the job of its order key whose
    turn it is; lists leave that out.
    """

    id: str
    status: Status
    job: Job
    created_at: int
    tries: int
    next_at: int = 0
    ended_at: int | None = None
    ending: Ending | None = None
    taken: int = 0
    votes: int = 0
    waits_for: str = ""

    @property
    def delivery(self) -> Delivery:
        """Whether the webhooks have its result: so many with a vote as its quorum asks for."""
        if not self.job.webhooks:
            return "none"
        if self.votes >= self.job.webhook_quorum and self.taken:
            return "delivered"
        return "delivered_without_quorum" if self.taken else "pending"

    def __getstate__(self) -> Any:
        raise TypeError("a job record cannot be pickled: it may hold secrets")
