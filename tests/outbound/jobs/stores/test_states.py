"""In every store, each operation changes the state of a job only as ``TRANSITIONS`` allows."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.states import (
    DUE_BLOCKED,
    DUE_ON_HOLD,
    DUE_OTHER_SHARD,
    MIN_DUE_TIME,
    FinishedJob,
    JobLink,
    JobOutcome,
    JobState,
    Lane,
    PendingJob,
    RetryLater,
    state_of,
)
from ezthrottle_provider.outbound.jobs.stores.interface import Store
from ezthrottle_provider.outbound.jobs.stores.redis.encoding import AssignedJob, StoredJob
from ezthrottle_provider.outbound.jobs.stores.redis.shard import Shard
from ezthrottle_provider.outbound.jobs.stores.redis.store import RedisStore
from ezthrottle_provider.outbound.jobs.stores.sqlite.backup import back_up
from ezthrottle_provider.outbound.jobs.stores.sqlite.store import SQLiteStore
from testsupport.outbound.fixtures import Clients, stores

# Any unfinished job can finish: by its own outcome, a cancellation or a linked job. A webhook job also finishes early
# if a waiting client has received the result. Any unfinished job can become ON_HOLD, but only its copy in a backup.
ENDED = {JobState.COMPLETED, JobState.FAILED}
WAITING = {JobState.READY, JobState.SCHEDULED}

TRANSITIONS: dict[JobState | None, set[JobState | None]] = {
    None: {*WAITING, JobState.BLOCKED},  # submit
    JobState.READY: {JobState.RUNNING, JobState.ON_HOLD, *ENDED},
    # A job stays SCHEDULED while its submitter sends the first attempt itself, so it may move on like a RUNNING job.
    JobState.SCHEDULED: {JobState.RUNNING, JobState.READY, JobState.BLOCKED, JobState.ON_HOLD, *ENDED},
    JobState.BLOCKED: {*WAITING, JobState.ON_HOLD, *ENDED},  # the job ahead of it has finished
    JobState.ON_HOLD: {*WAITING, *ENDED},  # release
    # Queued again (a retry, a missed send time, a dead worker), or BLOCKED until its fallback or race has finished.
    JobState.RUNNING: {*WAITING, JobState.BLOCKED, JobState.ON_HOLD, *ENDED},
    JobState.COMPLETED: {JobState.READY, JobState.BLOCKED, None},  # ``retry``, or deletion
    JobState.FAILED: {JobState.READY, JobState.BLOCKED, None},
}
"""The states that may follow each state. None is a job that is not in the store."""

Transition = tuple[JobState | None, JobState | None]

READY, SCHEDULED, BLOCKED, ON_HOLD, RUNNING, COMPLETED, FAILED = JobState
URL = "https://api.example.com/"
PAST_MS = 1_000
FUTURE_MS = 2**42
SUCCESS = JobOutcome(200)
FAILURE = JobOutcome(500, reason="retries_exhausted")

all_stores = stores("sqlite", "redis", extended=("cluster",))


class Driver:
    """Acts as the engine of a store, and records the transitions of all jobs after each operation."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.transitions: set[Transition] = set()
        self.states: dict[str, JobState | None] = {}
        self.running: dict[str, PendingJob] = {}

    def submit(self, **fields: Any) -> str:
        [accepted] = self.store.submit([Job(url=URL, user_id="anna", **fields)])
        self.states[accepted.id] = None
        self.observe()
        return accepted.id

    def run(self, operation: Callable[..., object], *args: Any) -> None:
        operation(*args)
        self.observe()

    def start(self, job_id: str) -> None:
        self.running[job_id] = self.take(job_id)
        self.observe()

    def report(self, job_id: str, result: JobOutcome | RetryLater) -> None:
        """Save the outcome of a running job, or reschedule it."""
        pending = self.running.pop(job_id)
        saved: Future[BaseException | None] = Future()
        finished = FinishedJob(pending, result, 1) if isinstance(result, JobOutcome) else result
        self.save(pending, finished, lambda _, error: saved.set_result(error))
        assert saved.result(30) is None
        self.observe()

    def child(self, job_id: str, link: JobLink) -> str:
        record = self.store.reader.find(job_id)
        assert record is not None
        [child] = [child for kind, child in self.store.reader.linked_jobs(record) if kind is link]
        return child.id

    def observe(self) -> None:
        for job_id in {*self.states, *self.store.reader.jobs_of_customer("anna")}:
            record = self.store.reader.find(job_id)
            old = self.states.get(job_id)
            new = None if record is None else record.state
            if job_id in self.running and new in (READY, SCHEDULED):  # only the engine knows: see ``state_of``
                new = RUNNING
            self.states[job_id] = new
            if old is not new:
                self.transitions.add((old, new))

    def take(self, job_id: str) -> PendingJob:
        raise NotImplementedError

    def save(self, pending: PendingJob, result: FinishedJob | RetryLater, on_done: Callable[..., None]) -> None:
        raise NotImplementedError


class SQLiteDriver(Driver):
    store: SQLiteStore

    def take(self, job_id: str) -> PendingJob:
        lanes = (self.store.read(queue.number, lane, (), 100)[0] for queue in self.store.queues() for lane in Lane)
        return next(pending for lane in lanes for pending in lane if pending.id == job_id)

    def save(self, pending: PendingJob, result: FinishedJob | RetryLater, on_done: Callable[..., None]) -> None:
        if isinstance(result, FinishedJob):
            self.store.finish([result], on_done)
        else:
            self.store.reschedule(pending, result, on_done)


class RedisDriver(Driver):
    """A worker that has capacity only while it takes a job, so that the states in between can be read."""

    store: RedisStore

    def __init__(self, store: RedisStore) -> None:
        super().__init__(store)
        self._leases: dict[str, tuple[Shard, bytes, PendingJob]] = {}
        for shard in store.shards:
            shard.subscription.stop_receiving()
        store.start_worker(self._on_message)
        for shard in store.shards:
            shard.subscription.stop_receiving()

    def take(self, job_id: str) -> PendingJob:
        give_up_at = time.monotonic() + 30
        while job_id not in self._leases:
            assert time.monotonic() < give_up_at, "the job was not assigned"
            self._set_capacity(100)
            time.sleep(0.02)
        self._set_capacity(0)
        return self._leases[job_id][2]

    def save(self, pending: PendingJob, result: FinishedJob | RetryLater, on_done: Callable[..., None]) -> None:
        shard, queue, _ = self._leases.pop(pending.id)
        if isinstance(result, FinishedJob):
            shard.finish(queue, result, on_done)
        else:
            shard.reschedule(queue, pending, result, on_done)

    def _set_capacity(self, capacity: int) -> None:
        for shard in self.store.shards:
            shard.subscription.capacity = capacity
            shard.execute("join", capacity, "", 1.0)

    def _on_message(self, shard: Shard, message: bytes) -> None:
        if message[:1] in (b"j", b"r"):
            assigned = AssignedJob.decode(message)
            stored = StoredJob.decode(assigned.row)
            pending = shard.commands.decode_pending(assigned.id, stored)
            self._leases[pending.id] = shard, stored.queue, pending


@pytest.fixture
def driver(store_config: dict[str, Any], clients: Clients, tmp_path: Path) -> Iterator[Driver]:
    if "namespace" in store_config:
        yield RedisDriver(clients(idle=True)._backend.store)  # type: ignore[attr-defined]
    else:
        with closing(SQLiteStore(tmp_path / "jobs.db")) as store:
            yield SQLiteDriver(store)


def illegal(transitions: set[Transition]) -> set[Transition]:
    return {(old, new) for old, new in transitions if new not in TRANSITIONS[old]}


def retry_until_success(driver: Driver) -> None:
    job = driver.submit()
    driver.start(job)
    driver.report(job, RetryLater(PAST_MS, 1, 0))
    driver.start(job)
    driver.report(job, FAILURE)
    driver.run(driver.store.retry, job)
    driver.start(job)
    driver.report(job, SUCCESS)
    driver.run(driver.store.cancel, job)  # too late: it changes nothing
    driver.run(driver.store.retry, job)
    driver.run(driver.store.cancel, job)


def cancel_while_running(driver: Driver) -> None:
    job = driver.submit()
    driver.start(job)
    driver.run(driver.store.cancel, job)
    driver.report(job, SUCCESS)  # too late: it changes nothing


def wait_behind_an_order_key(driver: Driver) -> None:
    first, second = (driver.submit(order_key="a", order_stops=True) for _ in range(2))
    later = driver.submit(order_key="a", retry_at=FUTURE_MS)
    last = driver.submit(order_key="a")
    driver.start(first)
    driver.report(first, FAILURE)
    driver.run(driver.store.release, [first])
    driver.start(second)
    driver.report(second, SUCCESS)
    for job in (first, second):
        driver.run(driver.store.retry, job)
    for job in (second, first, last, later):
        driver.run(driver.store.cancel, job)


def fall_back(driver: Driver) -> None:
    job = driver.submit(fallback_job=Job(url=URL, user_id="anna"))
    driver.start(job)
    driver.report(job, FAILURE)
    fallback = driver.child(job, JobLink.FALLBACK)
    driver.start(fallback)
    driver.report(fallback, SUCCESS)


def restore_a_backup(driver: SQLiteDriver, folder: Path) -> None:
    jobs = [driver.submit(), driver.submit(retry_at=FUTURE_MS), driver.submit()]
    head = driver.submit(order_key="b")
    _ = driver.submit(order_key="b")
    driver.start(jobs[2])
    back_up(folder / "jobs.db", folder / "backup.db", b"")
    driver.running.clear()
    with closing(SQLiteStore(folder / "backup.db")) as driver.store:
        driver.observe()
        driver.run(driver.store.cancel, head)
        driver.run(driver.store.release)


@all_stores
def test_every_transition_of_a_job_is_in_the_table(driver: Driver, tmp_path: Path) -> None:
    for scenario in (retry_until_success, cancel_while_running, wait_behind_an_order_key, fall_back):
        scenario(driver)
    driver.run(driver.store.delete_customer, "anna", list(driver.states))
    expected: set[Transition] = {
        *((None, state) for state in (READY, BLOCKED)),
        *((READY, state) for state in (RUNNING, FAILED)),
        *((SCHEDULED, state) for state in (RUNNING, FAILED)),
        *((BLOCKED, state) for state in (READY, SCHEDULED, COMPLETED, FAILED)),
        *((RUNNING, state) for state in (SCHEDULED, BLOCKED, COMPLETED, FAILED)),
        *((old, new) for old in (COMPLETED, FAILED) for new in (READY, BLOCKED, None)),
    }
    if isinstance(driver, SQLiteDriver):
        restore_a_backup(driver, tmp_path)
        expected |= {(state, ON_HOLD) for state in (READY, SCHEDULED, BLOCKED, RUNNING)}
        expected |= {(ON_HOLD, state) for state in (READY, SCHEDULED, FAILED)}
    assert set() == illegal(driver.transitions)
    # The scenarios must really cause these transitions.
    assert set() == expected - driver.transitions


@all_stores
def test_control_a_cancel_that_overwrites_an_outcome_is_not_in_the_table(driver: Driver) -> None:
    def faulty_cancel(job_id: str) -> None:
        driver.store.retry(job_id)
        driver.store.cancel(job_id)

    job = driver.submit()
    driver.start(job)
    driver.report(job, SUCCESS)
    driver.run(faulty_cancel, job)
    assert {(COMPLETED, FAILED)} == illegal(driver.transitions)


def test_the_state_follows_from_the_stored_values() -> None:
    by_due = {
        MIN_DUE_TIME - 1: READY,
        MIN_DUE_TIME: SCHEDULED,
        DUE_ON_HOLD - 1: SCHEDULED,
        DUE_ON_HOLD: ON_HOLD,
        DUE_OTHER_SHARD: READY,
        DUE_BLOCKED: BLOCKED,
    }
    assert by_due == {due: state_of(due) for due in by_due}
    assert RUNNING is state_of(FUTURE_MS, is_leased=True)
    assert [COMPLETED, FAILED] == [state_of(0, reason=reason) for reason in ("", "cancelled")]
    assert {None, *JobState} == set(TRANSITIONS)
