"""The accounts and their plans, in SQLite. Run this file once to create them in the current folder."""

import sqlite3
from contextlib import closing
from hashlib import sha256
from typing import Final

from ezthrottle_provider import Customer

_FILE: Final = "accounts.db"
_SCHEMA: Final = """
    CREATE TABLE plans (plan TEXT PRIMARY KEY, monthly INTEGER);
    CREATE TABLE accounts (id INTEGER PRIMARY KEY, name TEXT, plan TEXT, billing_day INTEGER, timezone TEXT, key TEXT);
    INSERT INTO plans VALUES ('starter', 10), ('expired trial', 0);
"""
_FIND: Final = "SELECT id, name, monthly, billing_day, timezone FROM accounts JOIN plans USING (plan) WHERE key = ?"


def customer_of(key: str) -> Customer | None:
    """Return the customer with an API key, or None."""
    with closing(sqlite3.connect(_FILE)) as db:
        row = db.execute(_FIND, [_hashed(key)]).fetchone()
    if row is None:
        return None
    id_, name, monthly, billing_day, timezone = row
    return Customer(id_, name=name, quota=f"{monthly}/month", billing_day=billing_day, timezone=timezone)


def _hashed(key: str) -> str:
    return sha256(key.encode()).hexdigest()


def _create() -> None:
    accounts = [
        (1, "Ada", "starter", 15, "Asia/Tokyo", _hashed("demo-key-of-ada")),
        (2, "Bob", "expired trial", 1, "UTC", _hashed("demo-key-of-bob")),
    ]
    with closing(sqlite3.connect(_FILE)) as db, db:
        db.executescript(_SCHEMA)
        db.executemany("INSERT INTO accounts VALUES (?, ?, ?, ?, ?, ?)", accounts)


if __name__ == "__main__":
    _create()
