"""The usage writer saves each count exactly once, whatever happens to the file or the process."""

from __future__ import annotations

import logging
import os
import sqlite3
import stat
import subprocess
import sys
import textwrap
import threading
from contextlib import closing
from datetime import UTC, datetime

import pytest

from ezthrottle_provider.inbound.quotas import usage_db
from ezthrottle_provider.inbound.quotas.usage_db import QuotaUse, UsageRow, UsageWriter, read_usage
from ezthrottle_provider.testing import FakeClock
from testsupport.inbound.usage_rows import unwritten_rows

pytestmark = pytest.mark.unit

MARCH_9 = datetime(2025, 3, 9, 12, tzinfo=UTC).timestamp()
APRIL_1 = datetime(2025, 4, 1, tzinfo=UTC).timestamp()


def row(customer="id:a", requests=1, *, month="2025-03", tier="pro", over_quota=0, amount=0.0):
    return UsageRow(month=month, customer=customer, tier=tier, requests=requests, over_quota=over_quota, amount=amount)


def count_requests(writer, customer="id:a", requests=1, *, period="", ends=0.0, **options):
    for _ in range(requests):
        writer.count_request(customer, "pro", **options)
        if period:
            writer.add_quota_use(customer, period, ends, 1)
    return writer


def run(script, *args):
    """Run a script in a process of its own; return what it printed."""
    prelude = "import sys\nfrom ezthrottle_provider.inbound.quotas.usage_db import UsageWriter, read_usage\n"
    command = [sys.executable, "-c", prelude + textwrap.dedent(script), *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=30).stdout


# In memory


@pytest.fixture
def buffering(tmp_path):
    """A writer that does not flush by itself during a test."""
    writer = UsageWriter(str(tmp_path / "usage.db"), clock=FakeClock(MARCH_9), interval_s=3600.0)
    yield writer
    writer.close()


def test_a_customer_that_changes_its_tier_has_a_row_for_each_price(buffering):
    writer = count_requests(buffering)
    writer.count_request("id:a", "free", over_quota=True)

    assert [row(tier="free", over_quota=1), row()] == unwritten_rows(writer)


def test_customers_beyond_the_row_limit_share_an_overflow_row(monkeypatch, buffering):
    monkeypatch.setattr(usage_db, "_MAX_ROWS", 3)
    writer = buffering
    for number in range(10):
        count_requests(writer, f"id:{number}", requests=2, over_quota=True)

    assert [row("*", 14, over_quota=14), *(row(f"id:{n}", 2, over_quota=2) for n in range(3))] == unwritten_rows(writer)


def test_amount_uses_decimal_arithmetic(buffering):
    writer = count_requests(buffering, requests=3, over_quota=True)

    assert [0.3] == [counted.amount for counted in unwritten_rows(writer, {"pro": 0.1})]
    assert 0.3 != 3 * 0.1  # what binary fractions would make of it


# The file


def test_close_writes_all_counts_to_the_file(tmp_path):
    path = tmp_path / "usage.db"
    clock = FakeClock(APRIL_1 - 1.0)
    writer = count_requests(UsageWriter(str(path), clock=clock), requests=3)
    clock.advance(1.0)
    count_requests(writer, requests=2, over_quota=True)
    writer.close()
    writer.close()

    assert [row(requests=3), row(month="2025-04", requests=2, over_quota=2)] == read_usage(path)
    assert [row(requests=3)] == read_usage(path, month="2025-03")
    assert [] == read_usage(path, month="2025-05")
    assert [0.0, 0.001] == [counted.amount for counted in read_usage(path, prices={"pro": 0.0005})]
    assert [] == unwritten_rows(writer)


def test_counting_continues_after_close(tmp_path):
    path = tmp_path / "usage.db"
    writer = count_requests(UsageWriter(str(path), clock=FakeClock(MARCH_9)))
    writer.close()
    count_requests(writer)
    writer.close()

    assert [row(requests=2)] == read_usage(path)


def test_writer_thread_starts_with_the_first_request_and_flushes_periodically(tmp_path):
    path = tmp_path / "usage.db"
    written = threading.Event()

    def writer_threads():
        return {thread for thread in threading.enumerate() if thread.name == "ezthrottle-usage"}

    before = writer_threads()  # other writers in this process may have threads
    writer = UsageWriter(str(path), restore=lambda counts: written.set(), clock=FakeClock(MARCH_9), interval_s=0.001)
    assert writer_threads() <= before
    count_requests(writer)
    (thread,) = writer_threads() - before

    assert written.wait(10.0)
    assert [row()] == read_usage(path)
    writer.close()
    assert not thread.is_alive()


def test_new_file_is_private_and_existing_file_keeps_its_permissions(tmp_path):
    ours, theirs = tmp_path / "ours.db", tmp_path / "theirs.db"
    theirs.touch()
    theirs.chmod(0o640)
    for path in (ours, theirs):
        count_requests(UsageWriter(str(path), clock=FakeClock(MARCH_9))).close()

    assert [0o600, 0o640] == [stat.S_IMODE(path.stat().st_mode) for path in (ours, theirs)]
    assert ["ours.db", "theirs.db"] == sorted(path.name for path in tmp_path.iterdir())


def test_the_file_is_never_in_wal_mode(tmp_path):
    path = tmp_path / "usage.db"
    count_requests(UsageWriter(str(path), clock=FakeClock(MARCH_9))).close()

    with closing(sqlite3.connect(path)) as db:
        assert ("delete",) == db.execute("PRAGMA journal_mode").fetchone()


def test_path_survives_chdir_and_may_contain_any_character(tmp_path, monkeypatch):
    (tmp_path / "later").mkdir()
    monkeypatch.chdir(tmp_path)
    for name in (":memory:", "a?b#c%20d.db"):
        writer = count_requests(UsageWriter(name, clock=FakeClock(MARCH_9)))
        monkeypatch.chdir(tmp_path / "later")
        writer.close()
        monkeypatch.chdir(tmp_path)

        assert [row()] == read_usage(name)


@pytest.mark.slow
def test_two_processes_add_to_one_file(tmp_path):
    path = tmp_path / "usage.db"
    count = """
        writer = UsageWriter(sys.argv[1], clock=lambda: float(sys.argv[2]))
        for _ in range(5):
            for _ in range(200):
                writer.count_request("id:a", "pro")
            writer.flush()
        writer.close()
        print(len(writer._usage))
    """
    threads = [threading.Thread(target=run, args=(count, path, MARCH_9)) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert [row(requests=2000)] == read_usage(path)


# Saved quota counters


def test_current_counters_are_restored_once_before_new_counts_are_added(tmp_path):
    path = str(tmp_path / "usage.db")
    before = UsageWriter(path, clock=FakeClock(MARCH_9))
    count_requests(before, requests=3, period="1 month from 2025-03", ends=APRIL_1)
    count_requests(before, requests=2, period="1 day from 2025-03-09", ends=MARCH_9 + 60.0)
    count_requests(before, requests=9)
    before.close()

    restored = []
    after = UsageWriter(path, restore=restored.append, clock=FakeClock(MARCH_9 + 60.0))
    count_requests(after, period="1 month from 2025-03", ends=APRIL_1)
    after.flush()
    after.flush()

    assert [[QuotaUse("id:a", "1 month from 2025-03", APRIL_1, 3)]] == restored
    after.close()


def test_expired_counters_are_deleted_and_usage_rows_stay(tmp_path):
    path = tmp_path / "usage.db"
    clock = FakeClock(MARCH_9)
    writer = count_requests(UsageWriter(str(path), clock=clock), period="1 month from 2025-03", ends=APRIL_1)
    writer.flush()
    clock.advance(APRIL_1 - MARCH_9)
    count_requests(writer, "id:b").close()

    with closing(sqlite3.connect(path)) as db:
        assert [] == db.execute("SELECT * FROM ezthrottle_quotas").fetchall()
    assert [row(), row("id:b", month="2025-04")] == read_usage(path)


def test_number_of_saved_counters_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(usage_db, "_MAX_ROWS", 3)
    path = str(tmp_path / "usage.db")
    writer = UsageWriter(path, clock=FakeClock(MARCH_9))
    for number in range(10):
        count_requests(writer, f"id:{number}", requests=1 + number % 4, period="p", ends=APRIL_1)
    writer.flush()
    for number in range(10, 13):
        count_requests(writer, f"id:{number}", requests=1 + number, period="p", ends=APRIL_1)
    writer.close()
    restored = []
    UsageWriter(path, restore=restored.extend, clock=FakeClock(MARCH_9)).flush()

    assert ["id:12", "id:11", "id:10"] == [used.account for used in restored]


# Files that cannot be used


def missing_folder(path):
    path.parent.rmdir()
    return path.parent.mkdir


def not_a_database(path):
    path.write_bytes(b"no database, but long enough that it might be one " * 100)
    return path.unlink


def foreign_table(path):
    with closing(sqlite3.connect(path)) as db:
        db.execute("CREATE TABLE ezthrottle_usage (something TEXT)")
    return path.unlink


def locked(path):
    db = sqlite3.connect(path, isolation_level=None)
    db.execute("BEGIN EXCLUSIVE")
    return db.close


@pytest.mark.parametrize("break_file", [missing_folder, not_a_database, foreign_table, locked])
def test_unusable_file_logs_once_and_loses_no_count(tmp_path, monkeypatch, caplog, break_file):
    monkeypatch.setattr(usage_db, "_BUSY_TIMEOUT_S", 0.0)
    caplog.set_level(logging.WARNING)
    folder = tmp_path / "folder"
    folder.mkdir()
    path = folder / "usage.db"
    restored = []
    repair = break_file(path)
    writer = UsageWriter(str(path), restore=restored.append, clock=FakeClock(MARCH_9))
    for _ in range(3):
        count_requests(writer, over_quota=True, period="p", ends=APRIL_1)
        writer.flush()

    def logged() -> list[str]:  # the writer thread of another test may still be logging
        return [message for message in caplog.messages if str(path) in message]

    assert [row(requests=3, over_quota=3)] == unwritten_rows(writer)
    assert 1 == len(logged())
    assert logged()[0].startswith(f"cannot write usage_db {path}, so usage stays in memory: ")
    assert [] == restored

    repair()
    writer.close()

    assert [row(requests=3, over_quota=3)] == read_usage(path)
    assert f"usage_db {path} can be written again" == logged()[1]
    assert [[]] == restored


@pytest.mark.slow
def test_full_disk_loses_no_count(tmp_path):
    path = tmp_path / "usage.db"
    fill = """
        import os, resource, signal
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        writer = UsageWriter(sys.argv[1], clock=lambda: float(sys.argv[2]))
        writer.flush()
        resource.setrlimit(resource.RLIMIT_FSIZE, (os.path.getsize(sys.argv[1]), hard))
        for number in range(2000):
            writer.count_request(f"id:{number}", "pro")
            writer.add_quota_use(f"id:{number}", "p", float(sys.argv[2]) + 60.0, 1)
        writer.flush()
        print(len(writer._usage), len(read_usage(sys.argv[1])))
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        writer.close()
        print(len(writer._usage), len(read_usage(sys.argv[1])))
    """

    assert ["2000 0", "0 2000"] == run(fill, path, MARCH_9).splitlines()


def test_unwritten_counts_are_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(usage_db, "_MAX_ROWS", 3)
    path = tmp_path / "folder" / "usage.db"
    writer = UsageWriter(str(path), clock=FakeClock(MARCH_9))
    for number in range(20):
        count_requests(writer, f"id:{number}", period="p", ends=APRIL_1)
        writer.flush()

    assert 4 == len(unwritten_rows(writer))
    path.parent.mkdir()
    writer.close()
    assert 20 == sum(counted.requests for counted in read_usage(path))


# Reading


@pytest.mark.parametrize("month", ["2025", "2025-3", "2025-13", "2025-W10", "2025-03-01", "", "march"])
def test_invalid_month_is_an_error(tmp_path, month):
    with pytest.raises(ValueError, match="must be a month such as 2025-03"):
        read_usage(tmp_path / "usage.db", month=month)


def test_reading_does_not_create_a_missing_file(tmp_path):
    with pytest.raises(FileNotFoundError, match=r"usage\.db"):
        read_usage(tmp_path / "usage.db")

    assert [] == list(tmp_path.iterdir())


def test_foreign_file_is_distinguished_from_an_empty_usage_file(tmp_path):
    UsageWriter(str(tmp_path / "empty.db"), clock=FakeClock(MARCH_9)).flush()
    not_a_database(tmp_path / "other.db")

    assert [] == read_usage(tmp_path / "empty.db")
    with pytest.raises(sqlite3.Error):
        read_usage(tmp_path / "other.db")


@pytest.mark.slow
def test_a_report_can_be_read_after_its_writer_crashed_in_a_transaction(tmp_path):
    path = tmp_path / "usage.db"
    count_requests(UsageWriter(str(path), clock=FakeClock(MARCH_9))).close()
    crash = """
        import os, sqlite3
        db = sqlite3.connect(sys.argv[1], isolation_level=None)
        db.execute("PRAGMA cache_size = 1")
        db.execute("BEGIN IMMEDIATE")
        db.executemany(
            "INSERT INTO ezthrottle_usage VALUES ('2025-03', ?, 'pro', 1, 0)", ((str(n),) for n in range(5000))
        )
        print(os.path.getsize(sys.argv[1]), flush=True)
        os._exit(0)
    """
    size = int(run(crash, path))

    assert size > 100_000  # the control: half of the transaction is in the file
    assert os.path.exists(f"{path}-journal")  # noqa: PTH110 - one name after the other
    assert [row()] == read_usage(path)
