"""The SQLite store: accepted jobs are durable, whatever else fails."""

import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ezthrottle_provider.errors import AdmissionError, StoreError, StoreInUseError
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.deliveries import parse_event
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.states import (
    OUTAGE,
    RATE_LIMITED,
    FinishedJob,
    JobOutcome,
    Lane,
    PendingJob,
    RetryLater,
)
from ezthrottle_provider.outbound.jobs.stores.rows import StoredQueue
from ezthrottle_provider.outbound.jobs.stores.sqlite.group_commit import GroupCommitter
from ezthrottle_provider.outbound.jobs.stores.sqlite.store import SQLiteStore
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SQLiteStore]:
    opened = SQLiteStore(tmp_path / "jobs.db")
    yield opened
    opened.close()


def job(number: int = 0, **more: object) -> Job:
    return Job(url=f"https://api.example.com/{number}", **more)  # type: ignore[arg-type]


def steps_of(action: Callable[[], object], *connections: sqlite3.Connection) -> int:
    """Return how many instructions SQLite runs for an action: a measure of work that does not depend on the machine."""
    steps: list[None] = []
    for connection in connections:
        connection.set_progress_handler(lambda: steps.append(None), 1)
    try:
        action()
    finally:
        for connection in connections:
            connection.set_progress_handler(None, 1)
    return len(steps)


def test_one_bad_write_does_not_undo_its_neighbours(tmp_path: Path) -> None:
    connection = sqlite3.connect(tmp_path / "x.db", isolation_level=None, check_same_thread=False)
    connection.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
    commits = GroupCommitter(connection)
    outcomes: dict[int, str] = {}

    def write(number: int) -> None:
        def insert(writer: sqlite3.Connection) -> None:
            writer.execute("INSERT INTO t VALUES (?)", (number,))
            if number % 3 == 0:
                raise ValueError(number)

        try:
            commits.write(insert)
            outcomes[number] = "kept"
        except ValueError:
            outcomes[number] = "failed"

    # This write keeps the commit thread busy, so that the others queue up and share transactions.
    all_started = threading.Event()
    commits.write_nowait(lambda writer: all_started.wait(), lambda result, error: None)
    threads = [threading.Thread(target=write, args=(number,)) for number in range(300)]
    for thread in threads:
        thread.start()
    all_started.set()
    for thread in threads:
        thread.join()
    kept = {row[0] for row in connection.execute("SELECT n FROM t")}
    assert kept == {number for number in range(300) if number % 3}
    assert outcomes == {number: "kept" if number % 3 else "failed" for number in range(300)}
    assert commits.commits < 300
    commits.close()
    connection.close()


def test_read_stops_at_the_first_job_that_is_not_due(store: SQLiteStore) -> None:
    store.submit([job(due, retry_at=due) for due in (5_000, 2**42 + 1, 2**42, 4_000)])
    rows, more = store.read(1, Lane.SCHEDULED, (), 64)
    assert ([4_000, 5_000, 2**42], True) == ([row.due for row in rows], more)


def test_rate_limited_jobs_have_their_own_lane(store: SQLiteStore) -> None:
    store.submit([job(number) for number in range(3)])
    jobs, _ = store.read(1, Lane.READY, (), 64)
    for pending, mark in zip(jobs, (RATE_LIMITED, OUTAGE, 0), strict=True):
        store.reschedule(pending, RetryLater(5_000, 1, mark), lambda saved, error: None)
    store.submit([job(3)])  # it is written after those
    lanes = {lane: [pending.number & 15 for pending in store.read(1, lane, (), 64)[0]] for lane in Lane}
    assert {Lane.READY: [4], Lane.SCHEDULED: [2, 3], Lane.RATE_LIMITED: [1]} == lanes


def test_callbacks_of_nonblocking_writes_run_in_order(tmp_path: Path) -> None:
    connection = sqlite3.connect(tmp_path / "x.db", isolation_level=None, check_same_thread=False)
    connection.execute("CREATE TABLE t (n INTEGER)")
    commits = GroupCommitter(connection)
    reported: list[int] = []
    for number in range(500):
        commits.write_nowait(
            lambda writer, number=number: writer.execute("INSERT INTO t VALUES (?)", (number,)) and number,  # type: ignore[misc]
            lambda result, error: reported.append(result),
        )
    commits.close()
    assert reported == list(range(500)) == [row[0] for row in connection.execute("SELECT n FROM t ORDER BY rowid")]
    connection.close()


def test_store_uses_wal_with_full_sync(store: SQLiteStore) -> None:
    writer = store._file.writer
    assert writer.execute("PRAGMA synchronous").fetchone()[0] == 2  # FULL
    assert writer.execute("PRAGMA journal_mode").fetchone()[0] == "wal"


COMMITS = 60  # well above the ten syncs that make a new file
SUBMITTER = f"""
import sys
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.stores.sqlite.store import SQLiteStore
store = SQLiteStore(sys.argv[1])
store._file.writer.execute("PRAGMA synchronous = " + sys.argv[2])
for number in range({COMMITS}):
    store.submit([Job(url="https://api.example.com")])
"""


def synced(store: Path, synchronous: str) -> int:
    """Return the number of fsync calls of a process that submits jobs one by one."""
    counts = store.with_suffix(".strace")
    command = ["strace", "-f", "-c", "-e", "trace=fdatasync,fsync", "-o", str(counts), sys.executable, "-c", SUBMITTER]
    done = subprocess.run([*command, str(store), synchronous], capture_output=True, text=True)
    if "ptrace" in done.stderr:
        pytest.skip("strace is not allowed to trace here")
    assert done.returncode == 0, done.stderr
    rows = (line.split() for line in counts.read_text().splitlines())
    return sum(int(row[3]) for row in rows if row and row[-1] in ("fdatasync", "fsync"))


@pytest.mark.extended
@pytest.mark.skipif(shutil.which("strace") is None, reason="there is no strace here to count what reaches the disk")
def test_each_accepted_job_is_on_the_disk_and_not_in_the_page_cache(tmp_path: Path) -> None:
    """A test with ``kill -9`` cannot show this, because the page cache survives it."""
    assert synced(tmp_path / "full.db", "FULL") >= COMMITS
    assert synced(tmp_path / "off.db", "OFF") < COMMITS / 2  # the control


def test_full_store_rejects_new_jobs_and_keeps_accepted_ones(tmp_path: Path) -> None:
    store = SQLiteStore(tmp_path / "small.db", max_bytes=2**20)
    accepted: list[str] = []
    with pytest.raises(StoreError, match=r"size limit.*none of these jobs was accepted|disk is full"):
        accepted.extend(store.submit([job(number, body=b"x" * 5_000)])[0].id for number in range(10_000))
    assert len(accepted) > 50
    assert all(store.reader.find(job_id) for job_id in accepted)
    pending = store.read(1, Lane.READY, (), 1)[0][0]
    ended = threading.Event()
    store.finish([FinishedJob(pending, JobOutcome(200), 1)], lambda saved, error: ended.set() if saved else None)
    # A running job can still finish.
    assert ended.wait(5)
    store.close()


def test_batch_over_the_queue_limit_is_rejected_and_stores_nothing(tmp_path: Path) -> None:
    store = SQLiteStore(tmp_path / "jobs.db", max_per_queue=3)
    store.submit([job(), job()])
    with pytest.raises(AdmissionError) as rejected:
        store.submit([job(), job()])
    assert (rejected.value.limit_reason, rejected.value.limit, rejected.value.current) == ("user_queue", 3, 2)
    assert store.pending_count == len(store.reader.list_records()) == 2
    store.submit([job()])
    store.submit([job(user_id="another")])
    store.close()


def test_job_is_either_finished_or_cancelled_but_never_both(store: SQLiteStore) -> None:
    reported: list[PendingJob] = []
    store.start_worker(lambda queue, pending: reported.append(pending), lambda unread: None)
    ids = [accepted.id for accepted in store.submit([job(number) for number in range(200)])]
    ended: list[str] = []
    settled = threading.Semaphore(0)

    def end(pending: PendingJob) -> None:
        def on_done(saved: Collection[int], error: BaseException | None) -> None:
            if saved:
                ended.append(pending.id)
            settled.release()

        store.finish([FinishedJob(pending, JobOutcome(200), 1)], on_done)

    thread = threading.Thread(target=lambda: [end(pending) for pending in reported])
    thread.start()
    cancelled = [job_id for job_id in reversed(ids) if store.cancel(job_id)]
    thread.join()
    for _ in ids:
        assert settled.acquire(timeout=5)
    assert sorted(ended + cancelled) == sorted(ids)


def test_expired_job_is_purged_and_its_id_is_not_reused(tmp_path: Path) -> None:
    now = [1_000_000.0]
    store = SQLiteStore(tmp_path / "jobs.db", retention_s=60, clock=lambda: now[0])
    queues: list[StoredQueue] = []
    store.start_worker(lambda queue, pending: queues.append(queue), lambda unread: None)
    first = store.submit([job(idempotent_key="a")])[0].id
    store.cancel(first)
    store.purge()
    assert store.reader.find(first) is not None
    now[0] += 61
    store.purge()
    assert store.reader.find(first) is None
    again = store.submit([job(idempotent_key="a")])[0]
    assert (again.duplicate, again.id != first) == (False, True)
    assert queues[1].number != queues[0].number
    store.close()


def test_results_are_not_read_until_they_expire(tmp_path: Path) -> None:
    now = [1_000_000.0]
    with closing(SQLiteStore(tmp_path / "jobs.db", retention_s=86_400, clock=lambda: now[0])) as store:
        waiting: list[PendingJob] = []
        store.start_worker(lambda queue, pending: waiting.append(pending), lambda unread: None)
        store.submit([job()] * 1_200)
        ended = threading.Event()
        store.finish(
            [FinishedJob(pending, JobOutcome(200), 1) for pending in waiting], lambda found, error: ended.set()
        )
        assert ended.wait(60)

        def purge_after(seconds: float) -> None:
            now[0] += seconds
            while store.purge():
                pass

        assert steps_of(lambda: [purge_after(8_000) for _ in range(10)], store._file.writer) < len(waiting)
        assert steps_of(lambda: purge_after(8_000), store._file.writer) > len(waiting), "control: they have expired"
        assert [] == store.reader.list_records()


def test_missed_events_are_checked_rarely_and_hide_no_expired_job(tmp_path: Path) -> None:
    now = [2_000_000.0]
    with closing(SQLiteStore(tmp_path / "jobs.db", retention_s=86_400, clock=lambda: now[0])) as store:
        waiting: list[PendingJob] = []
        store.start_worker(lambda queue, pending: waiting.append(pending), lambda unread: None)
        event = {"type": "tick", "data": 1, "receivers": [f"https://example.com/{number}" for number in range(600)]}
        *_, missed, plain = store.submit([*parse_event(event, "", now[0]), job()])
        ended = threading.Event()
        outcomes = {True: JobOutcome(reason="timeout"), False: JobOutcome(200)}
        ends = [FinishedJob(pending, outcomes[pending.id != plain.id], 1) for pending in waiting]
        store.finish(ends, lambda found, error: ended.set())
        assert ended.wait(60)

        def kept_after(seconds: float) -> list[bool]:
            now[0] += seconds
            while store.purge():
                pass
            return [store.reader.find(one.id) is not None for one in (missed, plain)]

        assert [True, False] == kept_after(86_401)
        assert steps_of(lambda: kept_after(10), store._file.writer) < len(waiting)
        assert [False, False] == kept_after(14 * 86_400)


@pytest.mark.parametrize("priority", [0, 5, 9])
def test_cost_of_finding_a_job_does_not_grow_with_its_queue(store: SQLiteStore, priority: int) -> None:
    def steps_behind(jobs: int) -> list[int]:
        last = store.submit([job(priority=priority)] * jobs)[-1].id
        actions = (
            lambda: store.reader.find(last, brief=True),
            lambda: store.reader.find(last),
            lambda: store.cancel(last),
        )
        return [steps_of(action, store.reader._connection, store._file.writer) for action in actions]

    for few, many in zip(steps_behind(10), steps_behind(2_000), strict=True):
        assert 0 < many < 2 * few


def test_usage_totals_outlive_their_jobs(tmp_path: Path) -> None:
    now = [1_793_000_000.0]  # 2026-10-26
    store = SQLiteStore(tmp_path / "jobs.db", retention_s=60, clock=lambda: now[0])
    for user in ("anna", "anna", "bob"):
        store.cancel(store.submit([job(user_id=user)])[0].id)
    before = store.reader.usage()
    assert [("2026-10", "anna", 2, 0, 2), ("2026-10", "bob", 1, 0, 1)] == [(*row[:2], *row[3:]) for row in before]
    now[0] += 61
    store.purge()
    assert store.reader.list_records() == []
    assert before == store.reader.usage() == store.reader.usage("2026-10")
    assert store.reader.usage("2026-11") == []
    store.cancel(store.submit([job(user_id="anna")])[0].id)
    assert store.reader.usage()[0].jobs == 3
    now[0] += 3 * 366 * 86_400
    store.purge()
    store.purge()
    assert store.reader.usage() == []
    store.close()


def test_store_of_an_older_version_is_migrated(tmp_path: Path) -> None:
    store = SQLiteStore(tmp_path / "jobs.db")
    kept = store.submit([job()])[0].id
    store.close()
    with closing(sqlite3.connect(tmp_path / "jobs.db", isolation_level=None)) as old:
        old.executescript(  # as the first version made it
            "DROP VIEW used; DROP TABLE usage; DROP INDEX tied; DROP TABLE attempts;"
            "ALTER TABLE children RENAME COLUMN tie TO vote"
        )
        old.execute("PRAGMA user_version = 1")
    store = SQLiteStore(tmp_path / "jobs.db")
    assert store.reader.find(kept) is not None
    assert store.reader.usage() == []
    store.close()


def test_read_returns_a_limited_page_by_priority_and_skips_loaded_jobs(store: SQLiteStore) -> None:
    store.submit([job(number, priority=number % 10) for number in range(2_000)])
    rows, more = store.read(1, Lane.READY, {1 << 32 | 10}, 64)
    assert (len(rows), more) == (64, True)
    assert {pending.job.priority for pending in rows} == {9}
    assert 1 << 32 | 10 not in {pending.number for pending in rows}


def test_large_jobs_are_read_a_few_at_a_time(store: SQLiteStore) -> None:
    store.submit([job(number, body=b"x" * 600_000) for number in range(5)])
    first, more = store.read(1, Lane.READY, (), 64)
    assert (len(first), more) == (2, True)
    rest, more = store.read(1, Lane.READY, {pending.number for pending in first}, 64)
    assert (len(rest), more) == (2, True)


def test_second_client_gets_advice_if_the_store_cannot_be_shared(
    client: EZThrottle, clients: Clients, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.backends.shared_sqlite._OPEN_TIMEOUT_S", 0.0)
    with pytest.raises(StoreInUseError, match=r"does not share it.*ezthrottle serve"):
        clients().list()


def test_store_files_are_accessible_only_to_their_owner(client: EZThrottle, destination: API, tmp_path: Path) -> None:
    client.submit_job(url=destination.url)
    modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.iterdir()}
    assert set(modes.values()) == {0o600}, modes


def test_close_logs_where_unfinished_jobs_remain(
    clients: Clients, destination: API, caplog: pytest.LogCaptureFixture
) -> None:
    client = clients()
    client.submit_job(url=destination.url, retry_at=2**42)
    client.close()
    assert "1 unfinished jobs remain in" in caplog.text


def test_job_of_a_failed_commit_is_neither_queued_nor_stored(tmp_path: Path) -> None:
    """A full disk fails the commit, so no write of that transaction may have been reported as done."""
    store = SQLiteStore(tmp_path / "jobs.db")
    reported: list[PendingJob] = []
    store.start_worker(lambda queue, pending: reported.append(pending), lambda unread: None)
    resource = pytest.importorskip("resource")  # not on Windows
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    store.submit([job()])
    size = (tmp_path / "jobs.db-wal").stat().st_size
    resource.setrlimit(resource.RLIMIT_FSIZE, (size + 4096, before[1]))
    try:
        with pytest.raises(StoreError):
            store.submit([job(1, user_id="new", body=b"x" * 20_000)])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
        signal.signal(signal.SIGXFSZ, handler)
    assert len(reported) == 1
    store.submit([job(2, user_id="new")])
    store.close()
    reopened = SQLiteStore(tmp_path / "jobs.db")
    assert reopened.pending_count == 2
    reopened.close()


def test_idle_queue_keeps_its_usage_and_its_jobs_can_be_retried(store: SQLiteStore) -> None:
    reported: list[PendingJob] = []
    store.start_worker(lambda queue, pending: reported.append(pending), lambda unread: None)
    store.submit([job(user_id="u")])
    ended = threading.Event()
    store.finish([FinishedJob(reported[0], JobOutcome(400), 1)], lambda found, error: ended.set())
    assert ended.wait(5)
    before = store.reader.usage()
    while store.purge():
        pass
    assert len(before) == 1
    assert store.reader.usage() == before
    assert store.retry(reported[0].id)


def test_interrupted_writer_blocks_no_other_writer(tmp_path: Path) -> None:
    connection = sqlite3.connect(tmp_path / "x.db", isolation_level=None, check_same_thread=False)
    commits = GroupCommitter(connection)

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    # The process that started the tests may ignore SIGINT.
    before = signal.signal(signal.SIGINT, interrupt)
    try:
        with pytest.raises(KeyboardInterrupt):  # Ctrl-C, a moment after the commit
            commits.write(lambda writer: None, lambda result, error: signal.raise_signal(signal.SIGINT))
    finally:
        signal.signal(signal.SIGINT, before)
    other = threading.Thread(target=commits.write, args=(lambda writer: None,), daemon=True)
    other.start()
    other.join(5)
    assert not other.is_alive()
    commits.close()
    connection.close()
