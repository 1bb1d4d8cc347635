"""The files of earlier releases open whole. ``tests/released`` has the same with the workers of those releases."""

import gzip
import json
import time
from contextlib import closing
from pathlib import Path

import pytest

from ezthrottle_provider.ledger.file_report import forget_in_file
from ezthrottle_provider.ledger.file_store import FileStore
from ezthrottle_provider.ledger.ledger import Ledger
from ezthrottle_provider.ledger.steps import Entry, Step
from testsupport.inbound.usage_rows import Row, ledger_row, read_file
from testsupport.releases import BEFORE_LEDGER

from .reporting import FOLDERS, RELEASED, execute, unpack

ADD_AS_OLD_WORKER = """INSERT INTO {} VALUES (?, 'id:new', ?, ?)
    ON CONFLICT (ends, account, period) DO UPDATE SET used = used + excluded.used"""


def read_count(ledger: Ledger, account: str, label: str) -> float:
    entry = Entry(account, label, "fixed-window", 0, 0, ledger.clock() + 1)
    return ledger.apply_now(Step([entry], (), "add")).counts[0].used


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return unpack(RELEASED / BEFORE_LEDGER / "sqlite", tmp_path / "usage.db")


@pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: f"{folder.parent.name}/{folder.name}")
def test_a_recorded_file_keeps_its_counts_its_plans_and_its_usage(folder: Path, tmp_path: Path) -> None:
    path = unpack(folder, tmp_path / "usage.db")
    recorded = json.loads(gzip.decompress((folder / "recorded.json.gz").read_bytes()))
    year = time.strftime("1 year from %Y", time.gmtime(recorded["written_at"]))
    has_plans = bool(execute(path, "SELECT 1 FROM sqlite_master WHERE name = 'ezthrottle_plans'"))

    for _ in range(2):
        with closing(Ledger(FileStore(path), lambda: recorded["written_at"])) as ledger:
            assert [3, 2, 0] == [read_count(ledger, f"id:{name}", year) for name in ("acme", "initech", "globex")]
            plan = ledger.read_plan("id:acme")
            assert ('{"tier":"pro"}' if has_plans else None) == (plan and plan.fields)
    assert [Row(*(row[name] for name in Row._fields[:5])) for row in recorded["inbound_usage"]] == read_file(path)


def test_the_rows_of_an_earlier_count_add_up(file: Path) -> None:
    ends = time.time() + 3_600

    def add_as_old_worker() -> None:
        execute(file, ADD_AS_OLD_WORKER.format("ezthrottle_quotas"), ends, "1 hour", 10)
        # It has dated the end anew.
        execute(file, ADD_AS_OLD_WORKER.format("ezthrottle_quotas"), time.time() + 3_600, "1 hour", 5)
        execute(file, ADD_AS_OLD_WORKER.format("ezthrottle_quotas"), time.time() - 1, "1 hour", 100)
        execute(file, ADD_AS_OLD_WORKER.format("ezthrottle_credits"), ends, "1 hour credit", 3)

    add_as_old_worker()
    with closing(Ledger(FileStore(file))) as ledger:
        assert 12 == read_count(ledger, "id:new", "1 hour")


@pytest.mark.parametrize("is_open", [False, True])
def test_forget_leaves_no_byte_of_a_customer(file: Path, is_open: bool) -> None:
    with closing(Ledger(FileStore(file))) as ledger:
        if is_open:
            entry = Entry("id:acme", "1 hour", "moving-window", 5, 3_600, time.time() + 3_600, cost=1)
            ledger.apply_now(Step([entry], [ledger_row("id:acme", 1)], "add"))
        assert forget_in_file(file, "id:acme")
        # Reading the file in this process would drop its locks, which matters only to other processes.
        stored = b"".join(path.read_bytes() for path in file.parent.iterdir())
    assert (False, True) == (b"id:acme" in stored, b"id:initech" in stored)
