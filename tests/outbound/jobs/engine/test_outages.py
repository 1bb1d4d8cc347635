"""A store that fails for a while, such as a full disk or a frozen Redis, loses no job and repeats no request."""

import asyncio
import resource
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider.errors import StoreError
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.http.client import HTTPTransport
from ezthrottle_provider.outbound.http.models import Failure, RawResponse, Request
from ezthrottle_provider.outbound.jobs.states import PendingJob
from ezthrottle_provider.outbound.jobs.stores.sqlite.group_commit import GroupCommitter
from ezthrottle_provider.outbound.jobs.stores.sqlite.store import SQLiteStore
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, respond_when
from testsupport.outbound.fixtures import Clients
from testsupport.redis_servers import OwnServer, Proxy, find_server

pytestmark = pytest.mark.slow


def store_of(client: EZThrottle) -> Any:
    return client._backend.store  # type: ignore[union-attr]


@contextmanager
def full_disk(store: Path) -> Iterator[None]:
    """Let no file of this process grow beyond the current size of the store's WAL."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    size = store.with_name(store.name + "-wal").stat().st_size
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_full_disk_rejects_new_jobs_and_loses_no_accepted_job(
    clients: Clients, destination: API, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    may_respond = threading.Event()

    destination.always = respond_when(may_respond.is_set)
    client = clients(destinations={"127.0.0.1": {"max_concurrent": 1}})
    jobs = client.submit_many([{"url": f"{destination.url}/{n}", "method": "POST"} for n in range(20)])
    until(lambda: destination.calls)
    with full_disk(tmp_path / "jobs.db"):
        with pytest.raises(StoreError, match="disk"):
            client.submit_job(url=destination.url, body="x" * 100_000)
        with pytest.raises(StoreError, match="disk"):
            store_of(client).check_writable()
        may_respond.set()  # this result cannot be saved, nor can the next call be recorded
        until(lambda: "the store fails" in caplog.text)
        assert len(destination.calls) == 1
    store_of(client).check_writable()
    for job in jobs:
        assert client.wait(job["job_id"], timeout=10).status_code == 200
    assert sorted(f"/{n}" for n in range(20)) == sorted(destination.paths)
    assert "the store works again" in caplog.text
    assert caplog.text.count("the store fails") == 1


def test_engine_resumes_when_its_store_is_readable_again(clients: Clients, destination: API) -> None:
    may_respond = threading.Event()

    destination.always = respond_when(may_respond.is_set)
    client = clients(destinations={"127.0.0.1": {"max_concurrent": 1}})
    client.submit_many([{"url": destination.url}] * 80)  # more than are held in memory
    until(lambda: destination.calls)
    store = store_of(client)
    reader, store._engine_reader = store._engine_reader, sqlite3.connect(":memory:", check_same_thread=False)
    may_respond.set()
    until(lambda: len(destination.calls) >= 60 and client.waiting <= 20)
    assert len(destination.calls) < 80
    broken, store._engine_reader = store._engine_reader, reader
    until(lambda: not client.waiting)
    broken.close()  # not before: the engine may be reading it
    assert len(destination.calls) == 80


def test_failed_writes_do_not_increase_the_retry_backoff(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.engine.sqlite_dispatcher.STORE_RETRY_S", 0.01)
    monkeypatch.setattr("ezthrottle_provider.outbound.rules.retry.policy._BACKOFF_BASE_S", 0.01)
    client = clients()
    store = store_of(client)
    send = HTTPTransport.send
    mark_sent = store.mark_sent
    marked = list[PendingJob]()
    sent = list[Request]()

    def mark(pending: PendingJob, on_done: Callable[..., None]) -> None:
        marked.append(pending)
        if 1 < len(marked) < 5:
            on_done(False, StoreError("the disk fails"))
        else:
            mark_sent(pending, on_done)

    async def refuse_first(transport: HTTPTransport, request: Request) -> RawResponse | Failure:
        sent.append(request)
        return await send(transport, request) if len(sent) > 1 else Failure("refused", maybe_sent=False)

    monkeypatch.setattr(store, "mark_sent", mark)
    monkeypatch.setattr(HTTPTransport, "send", refuse_first)
    assert client.queue_and_wait(destination.url, method="POST", timeout=3).status_code == 200  # else after 7 s
    assert (5, 2) == (len(marked), len(sent))


class BrokenDisk(sqlite3.Connection):
    """A connection that can neither commit nor roll back."""

    broken = False

    def execute(self, sql: str, *values: Any) -> sqlite3.Cursor:
        if self.broken and sql in ("COMMIT", "ROLLBACK"):
            raise sqlite3.OperationalError("disk I/O error")
        return super().execute(sql, *values)


def test_writes_succeed_again_after_a_failed_rollback(tmp_path: Path) -> None:
    connection = sqlite3.connect(tmp_path / "x.db", isolation_level=None, check_same_thread=False, factory=BrokenDisk)
    connection.execute("CREATE TABLE t (n INTEGER)")
    rollbacks: list[int] = []
    commits = GroupCommitter(connection, on_rollback=lambda: rollbacks.append(1))
    connection.broken = True
    for number in (1, 2):
        with pytest.raises(sqlite3.OperationalError):
            commits.write(lambda writer, number=number: writer.execute("INSERT INTO t VALUES (?)", (number,)))  # type: ignore[misc]
        assert commits.last_commit_failed
    connection.broken = False
    commits.write(lambda writer: writer.execute("INSERT INTO t VALUES (3)"))
    assert not commits.last_commit_failed
    assert rollbacks
    assert connection.execute("SELECT n FROM t").fetchall() == [(3,)]
    commits.close()
    connection.close()


def test_last_free_disk_space_is_reserved_for_accepted_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.stores.sqlite.schema._DISK_RESERVE_BYTES", 2**80)
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.stores.sqlite.schema._DISK_RESERVE_FRACTION", 1.1)
    with EZThrottle(store=f"sqlite:///{tmp_path}/jobs.db", idle=True) as client:
        with pytest.raises(StoreError, match="almost full"):
            client.submit_job(url="https://api.example.com")
        monkeypatch.undo()
        assert client.submit_job(url="https://api.example.com")


def test_damaged_store_is_rejected_and_opens_after_a_repair(tmp_path: Path) -> None:
    path = tmp_path / "jobs.db"
    SQLiteStore(path).close()
    intact = path.read_bytes()
    path.write_bytes(intact[:4096] + b"\xff" * (len(intact) - 4096))
    with pytest.raises(StoreError, match="damaged"):
        SQLiteStore(path)
    path.write_bytes(intact)
    SQLiteStore(path).close()


# The outage must last longer than a worker may go without a heartbeat.
@pytest.mark.extended
@pytest.mark.parametrize("how", ["the server is frozen", "a worker is cut off", "its connections break"])
def test_requests_that_finish_during_a_redis_outage_are_neither_lost_nor_repeated(
    clients: Clients, destination: API, how: str
) -> None:
    async def late(_: web.Request) -> web.Response:
        await asyncio.sleep(0.5)
        return web.Response()

    destination.always = late
    with OwnServer(find_server()) as server, Proxy(*server.address) as proxy:
        first = clients(store=server.url, plaintext=True)
        clients(store=server.url.replace(str(server.address[1]), str(proxy.address[1])), plaintext=True)
        until(lambda: len(store_of(first).reader.query("workers")) == 2)
        jobs = first.submit_many(
            [{"url": destination.url, "method": "POST", "headers": {"Authorization": str(n)}} for n in range(10)]
        )
        until(lambda: len(destination.calls) == 10)
        start_outage, end_outage = {
            "the server is frozen": (server.pause, server.resume),
            "a worker is cut off": (proxy.black_hole, proxy.pass_through),
            "its connections break": (proxy.refuse, proxy.pass_through),
        }[how]
        start_outage()
        time.sleep(3.0)
        end_outage()
        for job in jobs:
            assert first.wait(job["job_id"], timeout=20).status_code == 200
        assert len(destination.calls) == 10
