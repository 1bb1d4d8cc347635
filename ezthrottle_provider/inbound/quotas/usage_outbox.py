"""The tables of the usage file that say which of its usage Redis may lack. Only an app with Redis creates them.

- ``ezthrottle_unsent`` has the counts that belong to no batch (``sharing/exchange/usage_batches.py``). Triggers add
  every change of the usage to it, so it also gets what older releases write, and processes without Redis.
- ``ezthrottle_batches`` has the batches that Redis has not confirmed. Any process may send them.
- ``ezthrottle_receipts`` names the last confirmed batches, so that a later process notices if Redis has lost them.
- ``ezthrottle_imported`` has the counts that ``ezthrottle usage import`` has taken out of the first table.

A count moves between these tables in one transaction, which the caller begins and commits.
"""

from __future__ import annotations

import json
import sqlite3
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from ezthrottle_provider.sharing.exchange.usage_batches import (
    BATCH_ROWS,
    MAX_UNCONFIRMED,
    Batch,
    BatchId,
    Row,
    new_sender,
    split_rows,
    without_accounts,
)

_COUNTS: Final = "month TEXT, customer TEXT, tier TEXT, requests INTEGER, over_quota INTEGER, tokens INTEGER"
_ADD_UP: Final = """DO UPDATE SET requests = requests + excluded.requests,
    over_quota = over_quota + excluded.over_quota, tokens = tokens + excluded.tokens"""
_ADD_UNSENT: Final = "INSERT INTO ezthrottle_unsent {} ON CONFLICT (month, customer, tier) " + _ADD_UP
_ADD_IMPORTED: Final = "INSERT INTO ezthrottle_imported {} ON CONFLICT (name, month, customer, tier) " + _ADD_UP
_TRIGGERS: Final = (
    ("usage", "INSERT", "new.requests, new.over_quota, 0"),
    ("usage", "UPDATE", "new.requests - old.requests, new.over_quota - old.over_quota, 0"),
    ("tokens", "INSERT", "0, 0, new.tokens"),
    ("tokens", "UPDATE", "0, 0, new.tokens - old.tokens"),
)
_SCHEMA: Final = (
    f"CREATE TABLE ezthrottle_unsent ({_COUNTS}, PRIMARY KEY (month, customer, tier)) WITHOUT ROWID",
    f"CREATE TABLE ezthrottle_imported (name TEXT, {_COUNTS}, PRIMARY KEY (name, month, customer, tier)) WITHOUT ROWID",
    """CREATE TABLE ezthrottle_batches (namespace TEXT, sender TEXT, month TEXT, number INTEGER,
        saved_at REAL, counted_at REAL, counts TEXT, PRIMARY KEY (namespace, sender, month, number))""",
    """CREATE TABLE ezthrottle_receipts (namespace TEXT, sender TEXT, month TEXT, number INTEGER,
        saved_at REAL, PRIMARY KEY (namespace, sender, month))""",
    "INSERT INTO ezthrottle_unsent SELECT *, 0 FROM ezthrottle_usage",
    # Without a WHERE, SQLite takes ON for a part of the SELECT.
    _ADD_UNSENT.format("SELECT month, customer, tier, 0, 0, tokens FROM ezthrottle_tokens WHERE true"),
    *(
        f"CREATE TRIGGER ezthrottle_{table}_{event.lower()} AFTER {event} ON ezthrottle_{table} BEGIN "
        + _ADD_UNSENT.format(f"VALUES (new.month, new.customer, new.tier, {change})")
        + "; END"
        for table, event, change in _TRIGGERS
    ),
)
_READ_BATCHES: Final = """SELECT sender, month, number, counted_at, counts FROM ezthrottle_batches
    WHERE namespace = ? AND saved_at <= ? ORDER BY sender, month, number LIMIT ?"""
_DELETE_BATCHES: Final = """DELETE FROM ezthrottle_batches
    WHERE namespace = ? AND sender = ? AND month = ? AND number <= ?"""
# Redis loses its latest data first, so a few receipts are enough. An old one might outlast its month in Redis.
_DELETE_RECEIPTS: Final = """DELETE FROM ezthrottle_receipts
    WHERE saved_at < ? - 86400 OR rowid NOT IN (SELECT rowid FROM ezthrottle_receipts ORDER BY rowid DESC LIMIT 25)"""
# The file's batches leave room for the process's own.
_MAX_TAKEN: Final = MAX_UNCONFIRMED // 2


class Taken(NamedTuple):
    """What a process has taken from the file."""

    batches: list[Batch]
    receipts: list[BatchId]
    has_more: bool


def has_outbox(db: sqlite3.Connection) -> bool:
    return db.execute("SELECT 1 FROM sqlite_master WHERE name = 'ezthrottle_unsent'").fetchone() is not None


def create_outbox(db: sqlite3.Connection) -> None:
    """Create the tables, unless they exist. All usage that the file has so far is unsent."""
    if not has_outbox(db):
        for statement in _SCHEMA:
            db.execute(statement)


def mark_batched(db: sqlite3.Connection, rows: Iterable[Row]) -> None:
    """Take back what the triggers have added for usage that belongs to batches already."""
    negated = ((row.month, row.customer, row.tier, -row.requests, -row.over_quota, -row.tokens) for row in rows)
    db.executemany(_ADD_UNSENT.format("VALUES (?, ?, ?, ?, ?, ?)"), negated)
    db.execute("DELETE FROM ezthrottle_unsent WHERE requests = 0 AND over_quota = 0 AND tokens = 0")


def exchange(
    db: sqlite3.Connection,
    namespace: str,
    *,
    held: Sequence[Batch],
    confirmed: Sequence[BatchId],
    saved_by: float,
    now: float,
) -> Taken:
    """Save the batches that a process has ``held``, and delete the ``confirmed`` ones. Return more for it to send.

    These are the batches that others have saved by ``saved_by``, and new ones of the unsent counts.
    """
    for one in confirmed:
        db.execute(_DELETE_BATCHES, (namespace, *one))
        db.execute("REPLACE INTO ezthrottle_receipts VALUES (?, ?, ?, ?, ?)", (namespace, *one, now))
        db.execute(_DELETE_RECEIPTS, (now,))

    room = max(0, _MAX_TAKEN - len(held))
    held_ids = {batch.id for batch in held}
    saved = read_batches(db, namespace, saved_by, _MAX_TAKEN) if room else []
    of_others = [batch for batch in saved if batch.id not in held_ids][:room]
    new = split_rows(_take_unsent(db, (room - len(of_others)) * BATCH_ROWS), new_sender(), Counter(), None)

    _save_batches(db, namespace, [*held, *new], now)
    has_more = len(saved) == _MAX_TAKEN or has_unsent(db, None)
    return Taken([*of_others, *new], read_receipts(db, namespace), has_more)


def read_receipts(db: sqlite3.Connection, namespace: str) -> list[BatchId]:
    rows = db.execute("SELECT sender, month, number FROM ezthrottle_receipts WHERE namespace = ?", (namespace,))
    return [BatchId(*row) for row in rows]


def read_batches(db: sqlite3.Connection, namespace: str, saved_by: float, limit: int = -1) -> list[Batch]:
    return [_batch_of(*row) for row in db.execute(_READ_BATCHES, (namespace, saved_by, limit))]


def has_unsent(db: sqlite3.Connection, month: str | None) -> bool:
    """Return whether the file has usage that belongs to no batch, of any month or of this one."""
    table = "ezthrottle_unsent" if has_outbox(db) else "ezthrottle_usage"
    query = f"SELECT 1 FROM {table} WHERE :month IS NULL OR month = :month"  # noqa: S608 - our own names
    return db.execute(query, {"month": month}).fetchone() is not None


def take_for_import(db: sqlite3.Connection, name: str) -> dict[str, list[Row]]:
    """Add the unsent counts to the totals of an import. Return the totals of all the file's imports, by name."""
    db.execute(_ADD_IMPORTED.format("SELECT ?, * FROM ezthrottle_unsent WHERE true"), (name,))
    db.execute("DELETE FROM ezthrottle_unsent")

    totals: dict[str, list[Row]] = {}
    for imported_as, *row in db.execute("SELECT * FROM ezthrottle_imported"):
        totals.setdefault(imported_as, []).append(Row(*row))
    return totals


def forget_account(db: sqlite3.Connection, account: str) -> None:
    db.execute("DELETE FROM ezthrottle_unsent WHERE customer = ?", (account,))
    db.execute("DELETE FROM ezthrottle_imported WHERE customer = ?", (account,))

    query = "SELECT rowid, sender, month, number, counted_at, counts FROM ezthrottle_batches"
    for rowid, *row in db.execute(query).fetchall():
        rows = without_accounts(_batch_of(*row), lambda customer: customer == account).rows
        db.execute("UPDATE ezthrottle_batches SET counts = ? WHERE rowid = ?", (json.dumps(rows), rowid))


def _take_unsent(db: sqlite3.Connection, max_rows: int) -> list[Row]:
    rows = [Row(*row) for row in db.execute("SELECT * FROM ezthrottle_unsent LIMIT ?", (max_rows,))]
    db.executemany("DELETE FROM ezthrottle_unsent WHERE (month, customer, tier) = (?, ?, ?)", (row[:3] for row in rows))
    return rows


def _save_batches(db: sqlite3.Connection, namespace: str, batches: Iterable[Batch], now: float) -> None:
    saved = set(db.execute("SELECT sender, month, number FROM ezthrottle_batches WHERE namespace = ?", (namespace,)))
    new = ((namespace, *one.id, now, one.counted_at, json.dumps(one.rows)) for one in batches if one.id not in saved)
    db.executemany("INSERT INTO ezthrottle_batches VALUES (?, ?, ?, ?, ?, ?, ?)", new)


def _batch_of(sender: str, month: str, number: int, counted_at: float | None, counts: str) -> Batch:
    return Batch(BatchId(sender, month, number), counted_at, tuple(Row(*row) for row in json.loads(counts)))
