"""Reads the usage report from the ledger's file, of this release or an earlier one. Safe while workers write to it."""

from __future__ import annotations

import errno
import json
import os
import sqlite3
from pathlib import Path
from typing import Final

from .file_format import open_existing, tables_of
from .steps import Row

_READ_USAGE: Final = """SELECT month, customer, tier, requests, over_quota, {} FROM ezthrottle_usage {}
    WHERE (:month IS NULL OR month = :month) AND requests > 0 ORDER BY month, customer, tier"""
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


def forget_in_file(path: str | Path, account: str) -> int:
    """Delete all rows of an account from the file; return their number. Raises ``sqlite3.Error``."""
    with open_existing(path) as db, db:
        db.execute("PRAGMA secure_delete = ON")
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
