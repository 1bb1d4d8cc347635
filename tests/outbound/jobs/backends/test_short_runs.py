"""Programs that run briefly, or create a client for each task, are ordinary users of a store."""

import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import redis
from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.errors import ServerUnreachableError
from ezthrottle_provider.outbound.jobs.backends.shared_sqlite import in_use
from ezthrottle_provider.outbound.jobs.stores.sqlite.store import SQLiteStore
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients, stores
from testsupport.redis_servers import redis_server

pytestmark = pytest.mark.slow


def run(clients: Clients, destination: API, *, calls: int = 1, **options: Any) -> None:
    with clients(**options) as client:
        for _ in range(calls):
            client.queue_and_wait(destination.url, headers={"X-API-Key": "key"}, timeout=20)


@stores("sqlite", "redis")
def test_a_configured_rate_holds_from_one_run_to_the_next(clients: Clients, destination: API) -> None:
    for _ in range(2):
        run(clients, destination, rps=0.8)
    assert destination.calls[1].at - destination.calls[0].at > 1.1


def test_an_announced_rate_holds_from_one_run_to_the_next(clients: Clients, destination: API) -> None:
    destination.responses.append(web.Response(headers={"X-EZTHROTTLE-RPS": "0.8"}))
    for _ in range(2):
        run(clients, destination)
    assert destination.calls[1].at - destination.calls[0].at > 1.1


def test_a_burst_lasts_over_several_runs_until_it_is_spent(clients: Clients, destination: API) -> None:
    for _ in range(3):
        run(clients, destination, rps=0.001, burst=3)
    with pytest.raises(TimeoutError):
        clients(rps=0.001, burst=3).queue_and_wait(destination.url, headers={"X-API-Key": "key"}, timeout=0.5)


def test_a_raised_rate_applies_at_once(clients: Clients, destination: API) -> None:
    run(clients, destination, rps=0.001)
    run(clients, destination, rps=100)


def test_the_rate_holds_after_a_run_that_was_killed(
    clients: Clients, destination: API, store_config: dict[str, Any]
) -> None:
    program = """
import os, sys
from ezthrottle_provider import EZThrottle
from ezthrottle_provider.outbound.jobs.engine.limits.saved_limits import LIMITS_VALUE
from testsupport.helpers import until
client = EZThrottle(store=sys.argv[1], allow_private=True, rps=0.001)
client.queue_and_wait(sys.argv[2], timeout=20)
until(lambda: client._backend.store.get_value(LIMITS_VALUE))
os._exit(0)
"""
    subprocess.run([sys.executable, "-c", program, store_config["store"], destination.url], check=True)
    with pytest.raises(TimeoutError):
        clients(rps=0.001).queue_and_wait(destination.url, timeout=0.5)


def test_engines_come_and_go_beside_idle_clients_that_started_first(clients: Clients, destination: API) -> None:
    apps = [clients(idle=True) for _ in range(2)]
    for _ in range(3):
        ids = [app.submit_job(url=destination.url)["job_id"] for app in apps]
        with clients() as worker:
            until(lambda: not worker.stands_by)
            assert all(app.wait(one, 20).ok for app, one in zip(apps, ids, strict=True))
    assert 6 == len(destination.calls)


def test_an_idle_client_loses_and_doubles_nothing_while_it_hands_over(clients: Clients, destination: API) -> None:
    app = clients(idle=True)
    first = app.submit_job(url=f"{destination.url}/first")["job_id"]
    handed_over = threading.Event()

    def submit(thread: int) -> list[str]:
        paths = []
        while not handed_over.wait(0.002):
            paths.append(f"/{thread}/{len(paths)}")
            app.submit_job(url=destination.url + paths[-1], method="POST")
        return paths

    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(app.wait, first, 60)
        submitting = [threads.submit(submit, thread) for thread in range(3)]
        until(lambda: app.waiting > 20)
        worker = clients()
        assert waiting.result().ok
        handed_over.set()

    until(lambda: not worker.waiting)
    assert sorted(["/first", *(path for one in submitting for path in one.result())]) == sorted(destination.paths)


def test_an_idle_client_that_opened_the_file_late_hands_it_over(
    clients: Clients, destination: API, store_config: dict[str, Any]
) -> None:
    # This owner has the file's lock, but serves no peers.
    with closing(SQLiteStore(store_config["store"].removeprefix("sqlite:///"))):
        app = clients(idle=True)
        assert app._backend.target is None  # type: ignore[attr-defined]

    job_id = app.submit_job(url=destination.url)["job_id"]
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(app.wait, job_id, 60)
        until(lambda: app._backend.target.engine.events.has_listener(job_id))  # type: ignore[attr-defined]
        worker = clients()
        assert waiting.result().ok

    assert (True, False) == (app.stands_by, worker.stands_by)
    app.close()
    with pytest.raises(RuntimeError, match="closed"):
        app.status(job_id)


def test_only_an_engine_counts_as_using_the_store(clients: Clients, store_config: dict[str, Any]) -> None:
    clients(idle=True)
    assert not in_use(load_outbound(**store_config))
    clients()
    until(lambda: in_use(load_outbound(**store_config)))


def test_an_idle_client_without_the_engines_key_stores_nothing_unencrypted(
    destination: API, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = f"sqlite:///{tmp_path}/jobs.db"
    worker = EZThrottle(store=store, encryption_key="k" * 32)
    with EZThrottle(store=store, idle=True) as app:
        worker.close()
        monkeypatch.setattr(app._backend.target, "retry_timeout_s", 1.0)
        began_at = time.monotonic()
        with pytest.raises(ServerUnreachableError):
            app.submit_job(url=destination.url)
        assert time.monotonic() - began_at >= 1.0


@pytest.mark.parametrize(("idle", "is_quiet"), [(True, True), (False, False)], ids=["idle", "control"])
def test_an_idle_client_for_each_task_warns_and_connects_only_once(
    caplog: pytest.LogCaptureFixture, idle: bool, is_quiet: bool
) -> None:
    def run_task() -> None:
        with EZThrottle(store=server.url, plaintext=True, idle=idle) as client:
            client.submit_job(url="http://127.0.0.1:9/", retry_at=int(time.time() + 3_600) * 1_000)

    with redis_server() as server, redis.Redis(*server.address) as observer:
        run_task()
        connections = observer.info("stats")["total_connections_received"]
        for _ in range(5):
            run_task()
        assert is_quiet == (connections == observer.info("stats")["total_connections_received"])
    assert is_quiet == (1 == caplog.text.count("keeps jobs in memory only"))


@stores("sqlite", "redis")
def test_a_new_run_lists_a_destination_whose_jobs_are_all_scheduled(clients: Clients, destination: API) -> None:
    clients(idle=True).submit_job(url=destination.url, retry_at=int(time.time() + 3_600) * 1_000)
    client = clients()
    until(lambda: [(destination.url, 1)] == [(one.destination, one.waiting) for one in client.destinations()])
