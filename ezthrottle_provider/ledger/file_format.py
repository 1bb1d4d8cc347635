"""The ledger's SQLite file: its tables, and the migration from the files of releases up to 0.9.0.

Those have the same table of plans. Their usage stays in ``ezthrottle_usage`` and ``ezthrottle_tokens``. Their counts
are in ``ezthrottle_quotas`` and ``ezthrottle_credits``, and those of keys in a folder beside the file. They have
counted a framework's user under ``id:``, like a customer that the app names, but without a plan.

A row of ``ezthrottle_counts`` of the kind "period" has a ``Pin``'s text in ``used``.

``ezthrottle_about`` has the file's ``id``, and its ``marks``: words that only its copies share with it, even those that
were made before the migration. A file that had no plans then has no marks. It has ``moved`` from the time that a worker
with Redis has imported it until one without Redis opens it.
"""

from __future__ import annotations

import secrets
import sqlite3
import struct
from contextlib import closing, suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

from . import file_limits
from .file_connection import connect

_VERSION: Final = "1"
_TIMEOUT_S: Final = 5.0
_MIGRATED: Final = "migrated-"  # begins the id of such a file
_MAX_MARKS: Final = 32

# A test may hide these two behind temporary tables.
COUNT_TABLES: Final = (
    """TABLE ezthrottle_counts (
        account TEXT NOT NULL, label TEXT NOT NULL, kind TEXT NOT NULL, ends REAL NOT NULL, used NUMERIC NOT NULL,
        previous INTEGER DEFAULT 0, open INTEGER DEFAULT 0, opened_at REAL DEFAULT 0, mean REAL DEFAULT 0,
        alerted NUMERIC DEFAULT 0, PRIMARY KEY (account, label)) WITHOUT ROWID""",
    "TABLE ezthrottle_hits (account TEXT NOT NULL, label TEXT NOT NULL, at REAL NOT NULL)",
)
HITS_INDEX: Final = "CREATE INDEX ezthrottle_hits_in_order ON ezthrottle_hits (account, label, at)"
_USAGE_TABLES: Final = (
    """CREATE TABLE IF NOT EXISTS ezthrottle_segments (
        customer TEXT NOT NULL, since INTEGER NOT NULL, unit TEXT NOT NULL, number INTEGER NOT NULL,
        terms_id TEXT NOT NULL, used NUMERIC NOT NULL, "over" NUMERIC NOT NULL, "before" NUMERIC NOT NULL,
        PRIMARY KEY (customer, since, unit, number)) WITHOUT ROWID""",
    """CREATE TABLE IF NOT EXISTS ezthrottle_terms (
        id TEXT PRIMARY KEY, terms TEXT NOT NULL, used_at INTEGER NOT NULL) WITHOUT ROWID""",
)
_SCHEMA: Final = (
    "CREATE TABLE ezthrottle_about (name TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID",
    """CREATE TABLE IF NOT EXISTS ezthrottle_usage (
        month TEXT NOT NULL, customer TEXT NOT NULL, tier TEXT NOT NULL,
        requests INTEGER NOT NULL, over_quota INTEGER NOT NULL,
        PRIMARY KEY (month, customer, tier)) WITHOUT ROWID""",
    """CREATE TABLE IF NOT EXISTS ezthrottle_plans (
        account TEXT PRIMARY KEY, stated_at REAL NOT NULL, ends REAL NOT NULL, fields TEXT NOT NULL) WITHOUT ROWID""",
    "CREATE INDEX IF NOT EXISTS ezthrottle_plans_by_end ON ezthrottle_plans (ends)",
    *(f"CREATE {table}" for table in COUNT_TABLES),
    HITS_INDEX,
)

# An earlier count has a row for each time that a worker has dated the end of its window anew.
_ADD_EARLIER: Final = """INSERT INTO ezthrottle_counts (account, label, kind, ends, used) {rows}
    ON CONFLICT (account, label) DO UPDATE
    SET used = excluded.used + used * (ends > {now}), ends = CASE WHEN ends > {now} THEN ends ELSE excluded.ends END"""
_EARLIER_TABLES: Final = {
    "ezthrottle_quotas": ("{}period", "+"),
    "ezthrottle_credits": ("substr({0}period, 1, length({0}period) - length(' credit'))", "-"),
}
# The account that gets an earlier count, and when it does.
_EARLIER_OWNERS: Final = {
    "account": ("{}account", "true"),
    "user": (
        "'user:' || substr({}account, 4)",
        "{0}account GLOB 'id:*' AND NOT EXISTS (SELECT 1 FROM ezthrottle_plans WHERE account = {0}account)",
    ),
}
_SQL_NOW: Final = "(julianday('now') - 2440587.5) * 86400"
# A key's counter has no mean, so that column has what was taken last time.
_ADD_EARLIER_KEY: Final = """INSERT INTO ezthrottle_counts (account, label, kind, ends, used, mean)
    VALUES (?1, ?2, 'keyed', ?3, ?4, ?4) ON CONFLICT (account, label) DO UPDATE
    SET used = ?4 + (used - mean) * (ends > ?5), mean = ?4, ends = CASE WHEN ends > ?5 THEN ends ELSE ?3 END
    WHERE mean < ?4 OR ends <= ?5"""
_EARLIER_KEY: Final = struct.Struct("<QQd")  # its name, the units used, and the end in Unix time
_EARLIER_KEYS_IN_BUCKET: Final = 96


def open_existing(path: str | Path, timeout_s: float = _TIMEOUT_S) -> closing[sqlite3.Connection]:
    db = connect(Path(path), timeout_s)
    # ``with db`` is a transaction.
    db.isolation_level = "DEFERRED"
    return closing(db)


def tables_of(db: sqlite3.Connection) -> set[str]:
    return {name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}


def read_about(db: sqlite3.Connection, name: str) -> str:
    row = db.execute("SELECT value FROM ezthrottle_about WHERE name = ?", (name,)).fetchone()
    return "" if row is None else str(row[0])


def has_used_redis(db: sqlite3.Connection) -> bool:
    """Return whether a worker of 0.9.0 with Redis has written to the file."""
    return "ezthrottle_unsent" in tables_of(db)


def is_migrated(file_id: str) -> bool:
    return file_id.startswith(_MIGRATED)


def prepare(db: sqlite3.Connection, path: Path | None, now: float) -> None:
    """Create the tables, or migrate them, unless that is done. Raises ``sqlite3.Error`` and ``OSError``."""
    for statement in (file_limits.TABLE, *_USAGE_TABLES):
        db.execute(statement)
    if "ezthrottle_about" in tables_of(db):
        return

    with db:
        db.execute("BEGIN IMMEDIATE")
        tables = tables_of(db)
        if "ezthrottle_about" in tables:
            return
        for statement in _SCHEMA:
            db.execute(statement)

        file_id = marks = secrets.token_hex(12)
        if "ezthrottle_usage" in tables:
            file_id = _MIGRATED + file_id
            marks = _marks_of_earlier(db)
        about = {"version": _VERSION, "id": file_id, "marks": marks}
        db.executemany("INSERT INTO ezthrottle_about VALUES (?, ?)", about.items())
        for table in tables & _EARLIER_TABLES.keys():
            _take_earlier_counts(db, table, now)
        if path is not None:
            for quota in earlier_keys_of(path).glob("*.*"):
                _take_keys(db, quota, quota.read_bytes(), 0, now)


def _marks_of_earlier(db: sqlite3.Connection) -> str:
    """No two machines have stored a plan in the same microsecond. The oldest plans are the least likely to change."""
    plans = db.execute("SELECT account, ends FROM ezthrottle_plans ORDER BY stated_at, ends LIMIT ?", (_MAX_MARKS,))
    return " ".join(blake2b(ascii(plan).encode(), digest_size=12).hexdigest() for plan in plans)


def _take_earlier_counts(db: sqlite3.Connection, table: str, now: float) -> None:
    """Copy the counts of a table, and whatever the old workers of a rolling deploy still add to it."""
    label, sign = _EARLIER_TABLES[table]
    for owner, (account, condition) in _EARLIER_OWNERS.items():
        rows = f"""SELECT {account.format("old.")}, {label.format("")}, 'fixed-window', max(ends), {sign}sum(used)
            FROM {table} AS old WHERE ends > :now AND {condition.format("old.")} GROUP BY account, period"""  # noqa: S608
        db.execute(_ADD_EARLIER.format(rows=rows, now=":now"), {"now": now})

        for event, change in (("INSERT", "new.used"), ("UPDATE", "new.used - old.used")):
            row = f"SELECT {account.format('new.')}, {label.format('new.')}, 'fixed-window', new.ends, {sign}({change})"
            rows = f"{row} WHERE new.ends > {_SQL_NOW} AND {condition.format('new.')}"
            add = _ADD_EARLIER.format(rows=rows, now=_SQL_NOW)
            db.execute(f"CREATE TRIGGER {table}_{owner}_{event.lower()} AFTER {event} ON {table} BEGIN {add}; END")


def earlier_keys_of(path: Path) -> Path:
    """Return the folder that has a file of buckets for each quota with keys."""
    return Path(f"{path}-keys")


def take_earlier_bucket(db: sqlite3.Connection, folder: Path, bucket: str, now: float) -> None:
    """Add what the old workers of a rolling deploy have counted in a bucket since the migration."""
    _, label, number = bucket.split("/")
    size = _EARLIER_KEYS_IN_BUCKET * _EARLIER_KEY.size
    quota = folder / label.replace(" ", ".")
    with suppress(OSError), quota.open("rb", buffering=0) as file:
        file.seek(int(number) * size)
        _take_keys(db, quota, file.read(size), int(number), now)


def _take_keys(db: sqlite3.Connection, quota: Path, packed: bytes, first_bucket: int, now: float) -> None:
    counters = _EARLIER_KEY.iter_unpack(packed[: len(packed) - len(packed) % _EARLIER_KEY.size])
    for index, (name, used, ends) in enumerate(counters):
        if ends > now and 0 < used < 2**63:
            bucket = f"by-key/{quota.name.replace('.', ' ')}/{first_bucket + index // _EARLIER_KEYS_IN_BUCKET}"
            db.execute(_ADD_EARLIER_KEY, (bucket, f"{name:x}", ends, used, now))
