"""The ledger's file as a ``Book``.

Each write is one statement, so the file's lock is never held while its holder waits for Python's GIL.
"""

import sqlite3
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext
from importlib.resources import files
from itertools import batched, chain, groupby
from pathlib import Path
from typing import Any, Final

from .about import About, Version
from .book import Book, StoredPeriod, Total, Usage
from .errors import StoreError
from .file_connection import connect
from .file_format import ACCOUNT_COLUMNS, has_used_redis, prepare, read_about, tables_of, write_about
from .file_report import FileHistory
from .plans import Plan
from .usage import DECIMALS, REQUESTS, MonthTotal, encode_terms, first_kept_month, month_of, text_of

_ADD_COUNTS: Final = files(__package__).joinpath("sql", "add_counts.sql").read_text("utf-8")
_TIMEOUT_S: Final = 5.0
_MAX_VARIABLES: Final = 999  # of a statement, in any SQLite
_READ_ROWS: Final = 1_000  # at a time, since a long read would keep the log from being emptied

_ADVANCE: Final = """INSERT INTO ezthrottle_about VALUES ('serial', ?1 + 1), ('at', ?2), ('since', ?3), ('place', ?4)
    ON CONFLICT (name) DO UPDATE SET value = CASE name
        WHEN 'serial' THEN max(CAST(value AS INTEGER), ?1) + 1 WHEN 'since' THEN value ELSE excluded.value END"""
# The totals of the file's own usage, by table. Workers of 0.9.0 with Redis have sent those of ``ezthrottle_usage``.
_USAGE: Final = {"ezthrottle_segments": "total(used)", "ezthrottle_usage": "total(requests)"}
_USAGE_WITH_OUTBOX: Final = {
    "ezthrottle_segments": "total(used)",
    "ezthrottle_unsent": "total(requests)",
    "ezthrottle_imported": "total(requests)",
    "ezthrottle_batches": "count(*)",
}
_READ_COUNTS: Final = """SELECT account, label, ends, used FROM ezthrottle_counts
    WHERE (account, label) > (?, ?) AND kind = ? AND ends > ? ORDER BY account, label LIMIT ?"""
_READ_PARTS: Final = "SELECT origin, used FROM ezthrottle_added_counts WHERE account = ? AND label = ? AND ends > ?"
_READ_PLANS: Final = "SELECT account, stated_at, ends, fields FROM ezthrottle_plans WHERE ends > ?"
_READ_ADDED: Final = (
    "SELECT total, requests FROM ezthrottle_added_usage WHERE customer = ? AND month = ? AND origin = ?"
)
_ADD_PERIODS: Final = """INSERT INTO ezthrottle_counts (account, label, used, ends, kind) VALUES {}
    ON CONFLICT (account, label) DO UPDATE SET used = excluded.used, ends = excluded.ends
    WHERE substr(used, 12, 10) <= substr(excluded.used, 1, 10)"""
_ADD_PLANS: Final = """INSERT INTO ezthrottle_plans VALUES {} ON CONFLICT (account) DO UPDATE
    SET stated_at = excluded.stated_at, ends = excluded.ends, fields = excluded.fields
    WHERE excluded.stated_at >= stated_at"""
_ADD_TERMS: Final = """INSERT INTO ezthrottle_terms VALUES {}
    ON CONFLICT (id) DO UPDATE SET used_at = max(used_at, excluded.used_at)"""
_ADD_USAGE: Final = """INSERT INTO ezthrottle_added_usage VALUES {} ON CONFLICT (customer, month, origin) DO UPDATE
    SET total = excluded.total, requests = excluded.requests, segments = excluded.segments
    WHERE excluded.total >= total"""
_ADD_TOTALS: Final = """INSERT INTO ezthrottle_added_totals VALUES {}
    ON CONFLICT (month, customer, tier, origin) DO UPDATE SET requests = max(requests, excluded.requests),
        over_quota = max(over_quota, excluded.over_quota), tokens = max(tokens, excluded.tokens)"""


class FileBook:
    """Implements ``Book``. Raises ``sqlite3.Error``. Only reading works on a file that ``prepare`` has not seen."""

    def __init__(self, db: sqlite3.Connection, path: Path) -> None:
        self.db = db
        self.path = path
        self.history = FileHistory(lambda: nullcontext(db))
        self.has_outbox = has_used_redis(db)
        # ``redis_migration.py`` may change these two.
        self.origin = self.about().id
        self.is_sent = False  # workers of 0.9.0 have sent the file's counts and totals to Redis themselves

    def about(self) -> About:
        return self.history.about()

    def of_namespace(self, namespace: str) -> Book:
        raise StoreError("a file has no namespaces")

    def note(self, fields: Iterable[tuple[str, str]]) -> None:
        for name, value in list(fields):
            write_about(self.db, name, value)

    def advance(self, at_least: int = 0) -> About:
        now = time.time()
        if not self.about().serial and not self.is_empty():
            write_about(self.db, "older", "1")
        self.db.execute(_ADVANCE, (at_least, now, self.history.since() or now, str(self.path)))
        return self.about()

    def is_in_use(self) -> bool:
        """Return whether the workers of an app, and not of a test, have counted in the file at this place."""
        return bool(self.origin) and read_about(self.db, "place") == str(self.path)

    # -- reading -------------------------------------------------------------------------------------------------

    def version(self) -> Version:
        about = self.about()
        usage = self._add_up(_USAGE_WITH_OUTBOX if self.has_outbox else _USAGE)
        return Version(about.serial, usage, self._add_up({"ezthrottle_counts": "total(used)"}), about.at)

    def is_empty(self) -> bool:
        tables = tables_of(self.db) & {*_USAGE, "ezthrottle_added_usage", "ezthrottle_added_totals"}
        return not any(self.db.execute(f"SELECT 1 FROM {table} LIMIT 1").fetchall() for table in tables)  # noqa: S608

    def counts(self) -> Iterator[Total]:
        now = time.time()
        own = "" if self.is_sent else self.origin
        for account, label, ends, used in self._counters("fixed-window"):
            parts = dict(self.db.execute(_READ_PARTS, (account, label, now)).fetchall())
            parts[own] = round(used - sum(parts.values()), DECIMALS)
            yield from (Total(one, account, label, "fixed-window", ends, part) for one, part in parts.items() if part)
        for account, label, ends, used in self._counters("keyed"):
            yield Total("", account, label, "keyed", ends, used)

    def periods(self) -> Iterator[StoredPeriod]:
        return (StoredPeriod(account, label, period, ends) for account, label, ends, period in self._counters("period"))

    def plans(self) -> Iterator[tuple[str, Plan]]:
        return ((account, Plan(*plan)) for account, *plan in self.db.execute(_READ_PLANS, (time.time(),)).fetchall())

    def usage(self) -> Iterator[Usage]:
        months = [first_kept_month(time.time()), "9998-12"]
        for customer in sorted(self.history.customers()):
            for origin, segments in self.history.added_segments(customer, months):
                yield Usage(origin, customer, segments)
            own = self.history.own_segments(customer, months)
            for _, of_month in groupby(own, key=lambda segment: month_of(segment.since)):
                yield Usage(self.origin, customer, list(of_month))

    def month_totals(self) -> Iterator[tuple[str, MonthTotal]]:
        yield from self.history.added_totals()
        if not (self.has_outbox or self.is_sent):
            yield from ((self.origin, total) for total in self.history.totals())

    def _counters(self, kind: str) -> Iterator[tuple[str, str, float, Any]]:
        after = ("", "")
        while rows := self.db.execute(_READ_COUNTS, (*after, kind, time.time(), _READ_ROWS)).fetchall():
            yield from rows
            after = rows[-1][:2]

    def _add_up(self, totals: Mapping[str, str]) -> float:
        queries = (f"SELECT {totals[table]} FROM {table}" for table in tables_of(self.db) & totals.keys())  # noqa: S608
        return float(round(sum(self.db.execute(query).fetchone()[0] for query in queries), DECIMALS - 3))

    # -- writing -------------------------------------------------------------------------------------------------

    def adapt(self, source: Book, name: str = "") -> float:
        """Those releases have sent nothing to another file."""
        return 0

    def add_counts(self, totals: Sequence[Total]) -> None:
        self.db.executescript(_ADD_COUNTS)
        now = time.time()
        self._insert("INSERT INTO added_count VALUES {}", [(now, *total) for total in totals])

    def add_periods(self, periods: Sequence[StoredPeriod]) -> None:
        self._insert(_ADD_PERIODS, [(*period, "period") for period in periods])

    def add_plans(self, plans: Mapping[str, Plan]) -> None:
        self._insert(_ADD_PLANS, [(account, *plan) for account, plan in plans.items()])

    def add_usage(self, usage: Sequence[Usage]) -> float:
        added = 0.0
        rows = []
        for origin, customer, segments in usage:
            name = (customer, month_of(segments[0].since), origin)
            total = round(sum(one.used for one in segments), DECIMALS)
            requests = sum(one.used for one in segments if one.unit == REQUESTS and not one.terms.is_refund)
            total_before, requests_before = self.db.execute(_READ_ADDED, name).fetchone() or (total, 0)
            if total >= total_before:
                added += requests - requests_before
                rows.append((*name, total, requests, text_of(segments)))

        terms = {segment.terms for one in usage for segment in one.segments}
        used_at = max(one.segments[-1].since for one in usage)
        self._insert(_ADD_TERMS, [(*encode_terms(one), used_at) for one in terms])
        self._insert(_ADD_USAGE, rows)
        return added

    def add_month_totals(self, totals: Sequence[tuple[str, MonthTotal]]) -> float:
        requests = {"ezthrottle_added_totals": "total(requests)"}
        before = self._add_up(requests)
        self._insert(_ADD_TOTALS, [(origin, *total) for origin, total in totals])
        return self._add_up(requests) - before

    def forget_losses(self) -> None:
        """A file has only gaps."""

    def erase(self) -> None:
        for table in tables_of(self.db) & {*ACCOUNT_COLUMNS, "ezthrottle_batches"}:
            self.db.execute(f"DELETE FROM {table}")  # noqa: S608 - our own names

    def _insert(self, statement: str, rows: Sequence[Sequence[object]]) -> None:
        for part in batched(rows, _MAX_VARIABLES // len(rows[0]), strict=False) if rows else ():
            values = ", ".join([f"({', '.join('?' * len(part[0]))})"] * len(part))
            self.db.execute(statement.format(values), [*chain(*part)])


@contextmanager
def open_book(path: Path, *, writes: bool = False) -> Iterator[FileBook]:
    """With ``writes``, the file of an earlier release is migrated. Raises ``sqlite3.Error`` and ``OSError``."""
    with closing(connect(path, _TIMEOUT_S)) as db:
        # This fails for a file of another program, which must stay as it is.
        db.execute("SELECT 1 FROM ezthrottle_usage LIMIT 0")
        if writes:
            db.defer_syncs()
            prepare(db, path, time.time())
        yield FileBook(db, path)
