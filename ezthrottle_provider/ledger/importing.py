"""Adds a file of the ledger to Redis: its usage, its counts in fixed windows, and its plans.

Redis keeps the totals of each file under a *source*, so a second import adds only what is new. The file's id leads to
its source, and so does that of a copy. The hash ``usage:sources`` has that map.

A worker of 0.9.0 with Redis has sent most of its file itself. The file then has an *outbox* for the rest:
``ezthrottle_unsent`` has usage that belongs to no batch, ``ezthrottle_batches`` the batches that Redis has not
confirmed, and ``ezthrottle_imported`` what imports have taken out of the first.

All functions block, and raise ``sqlite3.Error``, ``OSError`` and the errors of ``RedisClient.call``.
"""

from __future__ import annotations

import json
import sqlite3
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from pathlib import Path
from typing import Final, TypeVar

from ezthrottle_provider.sharing.connection.client import RedisClient
from ezthrottle_provider.sharing.connection.key_names import KeyNames
from ezthrottle_provider.sharing.connection.scripts import Script, read_lua

from .file_format import is_migrated, open_existing, prepare, read_about, tables_of
from .file_report import select_rows
from .plans import Plan
from .redis_report import digest_of, forgotten_since, is_kept, month_key, month_start
from .redis_steps import call_step, field_of, save_plans
from .steps import Entry, Mode, Row, Step

_IMPORT: Final = Script("import_usage", read_lua("import_usage", __package__))
_BATCH_SIZE: Final = 250  # Redis needs a few milliseconds for so many
_READ_COUNTS: Final = (
    "SELECT account, label, ends, used FROM ezthrottle_counts WHERE kind = 'fixed-window' AND ends > ?"
)
_READ_BATCHES: Final = """SELECT month, counted_at, sender, number, counts FROM ezthrottle_batches
    WHERE namespace = ? ORDER BY sender, month, number"""
_TAKE_UNSENT: Final = """INSERT INTO ezthrottle_imported SELECT ?, * FROM ezthrottle_unsent WHERE true
    ON CONFLICT (name, month, customer, tier) DO UPDATE SET requests = requests + excluded.requests,
    over_quota = over_quota + excluded.over_quota, tokens = tokens + excluded.tokens"""

T = TypeVar("T")


def import_file(client: RedisClient, names: KeyNames, path: Path, name: str = "") -> int:
    """Return the number of requests that are new. ``name`` is the source if the file is of an earlier release."""
    now = time.time()
    with open_existing(path) as db:
        # This fails for a file of another program, which must stay as it is.
        db.execute("SELECT 1 FROM ezthrottle_usage LIMIT 0")
        prepare(db, path, now)
        file_id = read_about(db, "id")
        source = _source_of(client, names, file_id, name if name and is_migrated(file_id) else file_id)

        has_outbox = has_used_redis(db)
        # What is written after the stamp is left to the next import.
        stamp = _stamp_of(db)
        _import_counts(client, names, db, source, "raise" if has_outbox else "import")
        totals = _take_unsent(db, source) if has_outbox else {source: select_rows(db)}
        left = db.execute(_READ_BATCHES, (names.namespace,)).fetchall() if has_outbox else []

    added = 0
    for imported_as, rows in totals.items():
        for month, of_month in groupby(sorted(rows), key=lambda row: row.month):
            for part in _in_batches(of_month) if is_kept(month, now) else ():
                added += _import_rows(client, names, [month, repr(month_start(month)), "", "0"], part, imported_as)
    for month, counted_at, sender, number, counts in left:
        head = [month, repr(counted_at or month_start(month)), sender, str(number)]
        added += _import_rows(client, names, head, [Row(*row) for row in json.loads(counts)])

    sources = names.key("usage:sources")
    client.run(sources, ("HSET", sources, "stamp:" + file_id, stamp))
    return added


def is_imported(client: RedisClient, names: KeyNames, path: Path) -> bool:
    """Return whether Redis has all usage of a file."""
    with open_existing(path) as db:
        tables = tables_of(db)
        if "ezthrottle_usage" not in tables:
            return True
        if "ezthrottle_about" not in tables:
            return False
        file_id = read_about(db, "id")
        stamp = _stamp_of(db)
    sources = names.key("usage:sources")
    [stored] = client.run(sources, ("HGET", sources, "stamp:" + file_id))
    return bool(stored == stamp.encode())


def import_if_changed(client: RedisClient, names: KeyNames, path: Path) -> None:
    if not is_imported(client, names, path):
        import_file(client, names, path)


def has_used_redis(db: sqlite3.Connection) -> bool:
    return "ezthrottle_unsent" in tables_of(db)


def _stamp_of(db: sqlite3.Connection) -> str:
    """Return a text that changes with the file's usage."""
    return repr(db.execute("SELECT count(*), total(requests) FROM ezthrottle_usage").fetchone())


def _source_of(client: RedisClient, names: KeyNames, file_id: str, if_new: str) -> str:
    key = names.key("usage:sources")
    _, source = client.run(key, ("HSETNX", key, file_id, if_new), ("HGET", key, file_id))
    return str(source.decode())


def _import_counts(client: RedisClient, names: KeyNames, db: sqlite3.Connection, source: str, mode: Mode) -> None:
    now = time.time()
    plans = db.execute(
        "SELECT account, stated_at, ends, fields FROM ezthrottle_plans WHERE ends > ?", (now,)
    ).fetchall()
    for part in _in_batches(plans):
        forgotten = forgotten_since(client, names, [account for account, *_ in part], 0.0)
        if kept := {account: Plan(*plan) for account, *plan in part if account not in forgotten}:
            save_plans(client, names, kept, now)

    for part in _in_batches(db.execute(_READ_COUNTS, (now,)).fetchall()):
        forgotten = forgotten_since(client, names, [account for account, *_ in part], 0.0)
        entries = [
            Entry(account, label, "fixed-window", 0, 0, ends, cost=used)
            for account, label, ends, used in part
            if used and account not in forgotten
        ]
        call_step(client, names, Step(entries, (), mode, source), now)


def _take_unsent(db: sqlite3.Connection, source: str) -> dict[str, list[Row]]:
    """Add the outbox's unsent usage to the totals of a source. Return the totals of all the file's imports."""
    with db:
        db.execute(_TAKE_UNSENT, (source,))
        db.execute("DELETE FROM ezthrottle_unsent")

    totals: dict[str, list[Row]] = {}
    for imported_as, *row in db.execute("SELECT * FROM ezthrottle_imported"):
        totals.setdefault(imported_as, []).append(Row(*row))
    return totals


def _import_rows(client: RedisClient, names: KeyNames, head: list[str], rows: Sequence[Row], *source: str) -> int:
    arguments = list(head)
    for row in rows:
        counts = f"{row.requests} {row.over_quota} {row.tokens}"
        arguments += [field_of(row.customer, row.tier, *source), digest_of(row.customer), counts]
    keys = [month_key(names, head[0]), names.key("usage:months"), names.key("usage:forgotten")]
    [added] = client.call([(_IMPORT, keys, arguments)])
    return int(added)


def _in_batches(items: Iterable[T]) -> Iterator[list[T]]:
    remaining = iter(items)
    while batch := list(islice(remaining, _BATCH_SIZE)):
        yield batch
