"""Reads the usage report from the ledger's file, of this release or an earlier one. Safe while workers write to it."""

from __future__ import annotations

import errno
import json
import os
import sqlite3
from contextlib import suppress
from pathlib import Path
from typing import Final

from ezthrottle_provider.internal.private_files import try_lock

from .file_format import open_existing, tables_of
from .steps import Row

_READ_USAGE: Final = """SELECT month, customer, tier, requests, over_quota, {} FROM ezthrottle_usage {}
    WHERE (:month IS NULL OR month = :month) AND requests > 0 ORDER BY month, customer, tier"""
_READ_WINDOWS: Final = """SELECT label, ends FROM ezthrottle_counts
    WHERE account = ? AND kind = 'fixed-window' AND ends > ?"""
# The last four are those of earlier releases.
_ACCOUNT_COLUMNS: Final = {
    "ezthrottle_usage": "customer",
    "ezthrottle_tokens": "customer",
    "ezthrottle_counts": "account",
    "ezthrottle_hits": "account",
    "ezthrottle_plans": "account",
    "ezthrottle_quotas": "account",
    "ezthrottle_credits": "account",
    "ezthrottle_unsent": "customer",
    "ezthrottle_imported": "customer",
}


def read_file(path: str | os.PathLike[str], month: str | None = None) -> list[Row]:
    """Return the usage of all months or one, sorted by month, customer and tier.

    Raises ``OSError`` if the file is missing, and ``sqlite3.Error`` if it is unreadable or not a usage file.
    """
    if not Path(path).exists():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
    with open_existing(Path(path)) as db:
        return select_rows(db, month)


def select_rows(db: sqlite3.Connection, month: str | None = None) -> list[Row]:
    has_tokens = "ezthrottle_tokens" in tables_of(db)
    parts = ("ifnull(tokens, 0)", "NATURAL LEFT JOIN ezthrottle_tokens") if has_tokens else ("0", "")
    return [Row(*row) for row in db.execute(_READ_USAGE.format(*parts), {"month": month})]


def read_windows(path: Path, account: str, now: float) -> dict[str, float]:
    """Return the end of each running fixed window of an account, by its label. Raises ``sqlite3.Error``."""
    with open_existing(path) as db:
        return dict(db.execute(_READ_WINDOWS, (account, now)).fetchall())


def forget_in_file(path: str | Path, account: str) -> int:
    """Delete all rows of an account from the file; return their number. Raises ``sqlite3.Error``."""
    with open_existing(path) as db:
        with db:
            removed = _delete_rows(db, account)
        # Earlier releases have left copies of replaced rows in the file's free space.
        if removed and "ezthrottle_quotas" in tables_of(db):
            db.execute("VACUUM")
        _empty_log(db, path)
    return removed


def _delete_rows(db: sqlite3.Connection, account: str) -> int:
    tables = tables_of(db)
    removed = 0
    for table, column in _ACCOUNT_COLUMNS.items():
        if table in tables:
            removed += db.execute(f"DELETE FROM {table} WHERE {column} = ?", (account,)).rowcount  # noqa: S608

    if "ezthrottle_batches" in tables:
        for rowid, counts in db.execute("SELECT rowid, counts FROM ezthrottle_batches").fetchall():
            rows = [row for row in json.loads(counts) if Row(*row).customer != account]
            db.execute("UPDATE ezthrottle_batches SET counts = ? WHERE rowid = ?", (json.dumps(rows), rowid))
    return removed


def _empty_log(db: sqlite3.Connection, path: str | Path) -> None:
    """While workers run, the log and the file keep the deleted bytes. ``file_upkeep.py`` has the rule for this."""
    with suppress(OSError, sqlite3.Error), Path(f"{os.path.realpath(path)}-wal").open("rb") as log:
        if try_lock(log.fileno()):
            # Requests wait while the checkpoint does.
            db.executescript("PRAGMA busy_timeout = 100; REPLACE INTO ezthrottle_about VALUES ('written', random())")
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
