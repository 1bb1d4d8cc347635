"""Today's workers rest when they have no jobs. Older versions do not know that, and still work with them."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.testing import RedisServer
from tests.outbound.jobs.engine.redis_helpers import AUTH_HEADERS, shard_of, until_resting
from testsupport.helpers import until
from testsupport.outbound.fake_api import api, respond_when

from .programs import Programs


@pytest.fixture
def options(store_server: RedisServer) -> dict[str, Any]:
    store = {"store": store_server.url, "namespace": store_server.fresh_namespace()}
    return {**store, "plaintext": True, "allow_private": True}


@pytest.mark.timed
@pytest.mark.parametrize("delay_s", [0.0, 0.5], ids=["at once", "scheduled"])
def test_the_job_of_an_older_app_starts_on_time_on_a_resting_worker(
    programs: Programs, released: Path, options: dict[str, Any], delay_s: float
) -> None:
    app = programs.client(released, idle=True, **options)
    app.await_start()
    with api() as called, EZThrottle(**options) as worker:
        until_resting(worker)
        # Older scripts assign no job to a worker that has been silent for half a second.
        time.sleep(0.6)
        job = {"url": called.url, "method": "POST"}
        if delay_s:
            job["retry_at"] = int((time.time() + delay_s) * 1000)
        due_at = time.monotonic() + delay_s
        [receipt] = app.ask("submit_many", [job])
        [(status, _, _)] = app.ask("results", [receipt["job_id"]], 30)
        assert (200, 1) == (status, len(called.calls))
        assert called.calls[0].at - due_at < 0.2


@pytest.mark.timed
def test_a_resting_worker_takes_over_from_an_older_one_that_is_killed(
    programs: Programs, released: Path, options: dict[str, Any]
) -> None:
    with api() as called, EZThrottle(**options) as worker:
        called.responses.append(respond_when(lambda: False))
        until_resting(worker)
        old = programs.client(released, region="fra", **options)
        old.await_start()
        until(lambda: len(shard_of(worker).reader.query("workers")) == 2)
        # A server that has just started declares no worker dead.
        time.sleep(2.0)
        old.ask("submit_many", [{"url": called.url, "headers": AUTH_HEADERS, "regions": ["fra"]}])
        until(lambda: called.calls)
        old.close()
        until(lambda: len(called.calls) == 2, within_s=3.0)


@pytest.mark.extended
def test_an_older_worker_does_not_take_a_resting_one_for_dead(
    programs: Programs, released: Path, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The older worker's pings would keep today's awake.
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.stores.redis.subscription.PING_MESSAGE", b"none")
    old = programs.client(released, **options)
    old.await_start()
    with api() as called, EZThrottle(region="fra", **options) as worker:
        until_resting(worker)
        time.sleep(6.0)
        job = {"url": called.url, "method": "POST", "regions": ["fra"], "region_policy": "strict"}
        [receipt] = old.ask("submit_many", [job])
        [(status, _, _)] = old.ask("results", [receipt["job_id"]], 30)
        assert (200, 1) == (status, len(called.calls))
