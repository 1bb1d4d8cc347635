"""The usage that a process sends to Redis for the fleet's report, as *batches*. No I/O; time is an argument.

Rule 1: a count belongs to one batch, and no count is added to a batch later. So anyone may send a batch, any number
of times: Redis applies each sender's batches once, in the order of their numbers (``lua/add_usage.lua``).
Rule 2: a batch is kept until Redis has confirmed it, here and in the usage file (``inbound/quotas/usage_outbox.py``).
Rule 3: the latest confirmed batches stay here, and are sent again if Redis turns out to have lost them. Redis then
marks the month as incomplete all the same, because it may also have lost batches of processes that have ended.
"""

from __future__ import annotations

import os
import secrets
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby, islice
from typing import Final, NamedTuple

BATCH_ROWS: Final = 250  # Redis needs about a millisecond for them
# Beyond this, counts wait where they are added up by customer: in the usage file, or else in its writer's buffer.
MAX_UNCONFIRMED: Final = 400

_MAX_CONFIRMED_ROWS: Final = 20_000  # about 5 MB
_MAX_CONFIRMED: Final = 2_000  # a quarter of an hour of traffic
# These bound one round trip, whose timeout may be 50 ms.
_MESSAGE_ROWS: Final = 1_000
_MESSAGE_CALLS: Final = 25


class Row(NamedTuple):
    """Counts to add. They are negative if requests were taken back."""

    month: str
    customer: str
    tier: str
    requests: int
    over_quota: int
    tokens: int


class BatchId(NamedTuple):
    """A sender numbers its batches of each month from 1."""

    sender: str
    month: str
    number: int


class Batch(NamedTuple):
    id: BatchId
    counted_at: float | None  # Unix time; None for counts that were found in a usage file
    rows: tuple[Row, ...]


class Message(NamedTuple):
    """The calls of one round trip."""

    checks: list[BatchId]  # confirmed batches that Redis should still have
    batches: list[tuple[Batch, bool]]  # each with whether this process lacks the batch before it


def split_rows(rows: Iterable[Row], sender: str, numbers: Counter[str], counted_at: float | None) -> list[Batch]:
    """Return the rows as batches, and advance the months' ``numbers``."""
    batches = []
    for month, of_month in groupby(sorted(rows), key=lambda row: row.month):
        remaining = iter(of_month)
        while part := tuple(islice(remaining, BATCH_ROWS)):
            numbers[month] += 1
            batches.append(Batch(BatchId(sender, month, numbers[month]), counted_at, part))
    return batches


def new_sender() -> str:
    return secrets.token_hex(8)


def without_accounts(batch: Batch, matches: Callable[[str], bool]) -> Batch:
    """Return a batch without the rows of some accounts. An empty one is still sent, or its number would be missed."""
    return batch._replace(rows=tuple(row for row in batch.rows if not matches(row.customer)))


class UsageBatches:
    """The batches of one process, and those that it has taken over from the usage file. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pid = 0
        self._sender = ""
        self._numbers = Counter[str]()
        self._unconfirmed: dict[BatchId, Batch] = {}
        self._confirmed: dict[BatchId, Batch] = {}  # the oldest first
        self._confirmed_rows = 0
        self._checks: set[BatchId] = set()
        self._receipts: dict[tuple[str, str], BatchId] = {}  # by sender and month

    @property
    def backlog(self) -> int:
        """The number of unconfirmed batches."""
        return len(self._unconfirmed)

    @property
    def has_message(self) -> bool:
        return bool(self._unconfirmed or self._checks)

    def add_rows(self, rows: Iterable[Row], now: float) -> None:
        with self._lock:
            # A server may fork without running Python's hooks, and no two processes may have one name.
            if self._pid != os.getpid():
                self._pid = os.getpid()
                self._sender = new_sender()
                self._numbers.clear()
            self._unconfirmed.update((one.id, one) for one in split_rows(rows, self._sender, self._numbers, now))

    def take_over(self, batches: Iterable[Batch], checks: Iterable[BatchId]) -> None:
        with self._lock:
            self._unconfirmed.update((one.id, one) for one in batches)
            self._checks.update(checks)

    def unconfirmed(self) -> list[Batch]:
        with self._lock:
            return list(self._unconfirmed.values())

    def receipts(self) -> list[BatchId]:
        """Return each sender's last confirmed batch, unless it has been dropped since."""
        with self._lock:
            return list(self._receipts.values())

    def drop_receipts(self, receipts: Sequence[BatchId]) -> None:
        with self._lock:
            for one in receipts:
                if self._receipts.get((one.sender, one.month)) == one:
                    del self._receipts[one.sender, one.month]

    def check_again(self) -> None:
        """Ask with the next message whether Redis still has what it has confirmed."""
        with self._lock:
            last = {(one.sender, one.month): one for one in sorted(self._confirmed)}
            self._checks.update(last.values())

    def build_message(self) -> Message:
        with self._lock:
            message = Message(list(islice(self._checks, _MESSAGE_CALLS)), [])
            rows = 0
            # The process's own counts go first, because they may be in no file yet.
            in_order = sorted(self._unconfirmed, key=lambda one: (one.sender != self._sender, one))
            for one in in_order[:_MESSAGE_CALLS]:
                batch = self._unconfirmed[one]
                rows += len(batch.rows)
                if rows > _MESSAGE_ROWS:
                    break
                before = one._replace(number=one.number - 1)
                message.batches.append((batch, before not in self._unconfirmed and before not in self._confirmed))
            return message

    def apply_reply(self, message: Message, numbers: Sequence[int]) -> None:
        """``numbers`` has the sender's last number in Redis, for each check and then for each batch."""
        sent = [*message.checks, *(batch.id for batch, _ in message.batches)]
        with self._lock:
            self._checks.difference_update(message.checks)
            for one, last in zip(sent, numbers, strict=True):
                if last < one.number:
                    self._send_again_locked(one._replace(number=last))
                elif one in self._unconfirmed:
                    self._confirm_locked(self._unconfirmed.pop(one))

    def forget(self, matches: Callable[[str], bool]) -> None:
        with self._lock:
            for batches in (self._unconfirmed, self._confirmed):
                batches.update({one: without_accounts(batch, matches) for one, batch in batches.items()})
            self._confirmed_rows = sum(len(batch.rows) for batch in self._confirmed.values())

    def _confirm_locked(self, batch: Batch) -> None:
        self._receipts[batch.id.sender, batch.id.month] = batch.id

        if batch.id not in self._confirmed:
            self._confirmed[batch.id] = batch
            self._confirmed_rows += len(batch.rows)
        while self._confirmed_rows > _MAX_CONFIRMED_ROWS or len(self._confirmed) > _MAX_CONFIRMED:
            self._pop_confirmed_locked(next(iter(self._confirmed)))

    def _send_again_locked(self, last: BatchId) -> None:
        for one in list(self._confirmed):
            if (one.sender, one.month) == (last.sender, last.month) and one.number > last.number:
                self._unconfirmed[one] = self._pop_confirmed_locked(one)

    def _pop_confirmed_locked(self, one: BatchId) -> Batch:
        batch = self._confirmed.pop(one)
        self._confirmed_rows -= len(batch.rows)
        return batch
