"""No accepted job is lost when the engine is killed, whenever that happens."""

import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.states import Lane
from ezthrottle_provider.outbound.jobs.stores.sqlite.store import SQLiteStore
from testsupport.outbound.crashes import Calls, crash, stored_numbers
from testsupport.outbound.fake_api import API, respond_by_path
from testsupport.outbound.killed_engine import workflow

KILLS = 10


@pytest.mark.slow
@pytest.mark.parametrize("kills", [1, pytest.param(KILLS, marks=pytest.mark.extended)])
def test_no_accepted_job_and_no_result_is_lost_to_kills(destination: API, tmp_path: Path, kills: int) -> None:
    store = tmp_path / "jobs.db"
    accepted = set[int]()
    calls = Calls()
    for kill in range(kills):
        accepted |= crash(store, destination.url, kill * 1_000_000, how="patient")
        calls.take(destination, store)
        assert accepted <= stored_numbers(store)
    with EZThrottle(store=f"sqlite:///{store}", allow_private=True, rps=100_000) as client:
        client.close(drain=60)
        assert client.waiting == 0
    opened = SQLiteStore(store)
    records = opened.reader.list_records(limit=1_000_000)
    opened.close()
    assert {record.status for record in records} == {"completed"}
    assert len({record.id for record in records}) == len(records) >= len(accepted) >= kills
    calls.take(destination, store)
    assert len(calls.made) == len(records)
    assert calls.needless == 0


@pytest.mark.slow
def test_engine_that_acknowledges_before_it_commits_loses_jobs(destination: API, tmp_path: Path) -> None:
    store = tmp_path / "jobs.db"
    for kill in range(KILLS):
        if not crash(store, destination.url, kill * 1_000_000, how="hasty") <= stored_numbers(store):
            return
    pytest.fail("the control lost nothing: the test above proves nothing")


@pytest.mark.extended
@pytest.mark.slow
def test_workflow_completes_after_a_kill_at_any_durable_step(destination: API, tmp_path: Path) -> None:
    destination.always = respond_by_path(down=500, bad=404)
    step = 0
    died = True
    while died:  # until an engine has ended before its step
        step += 1
        destination.calls.clear()
        store = tmp_path / f"{step}.db"
        command = [
            sys.executable,
            "-m",
            "testsupport.outbound.killed_engine",
            f"sqlite:///{store}",
            destination.url,
            str(step),
        ]
        code = subprocess.run(command, timeout=30).returncode
        assert code in (0, -signal.SIGKILL)
        died = code != 0
        with EZThrottle(store=f"sqlite:///{store}", allow_private=True, rps=10_000) as client:
            if not client.list():  # it died before it had accepted anything
                client.submit_job(**workflow(destination.url))
            client.close(drain=30)
        opened = SQLiteStore(store)
        outcomes = [
            (urlsplit(one.job.url).path, one.outcome and one.outcome.status) for one in opened.reader.list_records()
        ]
        opened.close()
        assert sorted(outcomes) == [
            ("/b", 200),
            ("/bad", 404),
            ("/c", 200),
            ("/down", 200),
            ("/e", 200),
            ("/hook", 200),
        ]
        repeated = Counter(destination.paths) - Counter({path: 1 for path, _ in outcomes})
        # The requests that were in flight may be repeated.
        assert repeated.total() <= 2, repeated
    assert step > 6


def test_request_that_may_have_been_sent_is_not_repeated(destination: API, tmp_path: Path) -> None:
    store = SQLiteStore(tmp_path / "jobs.db")
    store.submit([Job(url=f"{destination.url}/charge", method="POST")])
    pending = store.read(1, Lane.READY, (), 1)[0][0]
    store.mark_sent(pending, lambda exists, error: None)
    # This is the state after the engine has died with the request in flight.
    store.close()
    with EZThrottle(store=f"sqlite:///{tmp_path / 'jobs.db'}", allow_private=True) as client:
        assert client.wait(pending.id, timeout=10).reason == "outcome_unknown"
    assert destination.calls == []
