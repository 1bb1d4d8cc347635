"""Starting a job takes the same work, however many other API keys wait for its destination."""

from typing import Any

import pytest

from ezthrottle_provider.outbound.jobs.engine import sqlite_dispatcher
from ezthrottle_provider.outbound.jobs.engine.sqlite_dispatcher import SQLiteDispatcher
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api
from testsupport.outbound.fixtures import Clients

KEYS = 300


@pytest.mark.slow
def test_keys_that_wait_for_a_slot_and_for_the_store_are_checked_only_in_their_turn(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks = 0
    dispatch = SQLiteDispatcher._dispatch

    def count_check(*arguments: Any) -> None:
        nonlocal checks
        checks += 1
        dispatch(*arguments)

    monkeypatch.setattr(SQLiteDispatcher, "_dispatch", count_check)
    # Every result now stops the engine until it is saved, as a slow disk would.
    monkeypatch.setattr(sqlite_dispatcher, "_MAX_UNSAVED", 1)
    client = clients(destinations={"127.0.0.1": {"max_concurrent_total": 4}})
    paths = [f"/{key}" for key in range(KEYS)]

    with api() as other:
        jobs = [
            {"url": url + path, "headers": {"Authorization": f"Bearer {path}"}}
            for path in paths
            for url in (destination.url, other.url)
        ]
        client.submit_many(jobs)
        until(lambda: not client.waiting)

    assert sorted(paths) == sorted(destination.paths)
    assert sorted(paths) == sorted(other.paths)
    assert checks / len(jobs) < 5
