"""Jobs with one order key run one after another, without delaying other jobs."""

import asyncio
import random
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest
from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.errors import JobError
from ezthrottle_provider.outbound.jobs.parsing import parse
from ezthrottle_provider.outbound.jobs.stores.sqlite.backup import back_up
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api, respond_by_path
from testsupport.outbound.fixtures import Clients

pytestmark = pytest.mark.slow

LATER_MS = 3_600_000


def submit(client: EZThrottle, destination: API, *paths: str, **fields: object) -> list[str]:
    jobs = [{"url": f"{destination.url}/{path}", "order_key": "order-17", **fields} for path in paths]
    return [receipt["job_id"] for receipt in client.submit_many(jobs)]


def run_unrelated_job(client: EZThrottle, destination: API) -> None:
    """Run a job with another key. Any job that was ready before it has been sent by then."""
    client.queue_and_wait(f"{destination.url}/other", order_key="another", priority=0, timeout=30)


@pytest.mark.parametrize("is_ordered", [True, False], ids=["ordered", "control"])
def test_order_holds_over_retries_users_priorities_and_destinations(
    client: EZThrottle, destination: API, is_ordered: bool
) -> None:
    rng = random.Random(7)
    served = defaultdict(list)
    running = Counter()
    concurrency = []

    async def respond(request: web.Request) -> web.Response:
        key, number = request.path.split("/")[1:]
        running[key] += 1
        concurrency.append(running[key])
        await asyncio.sleep(rng.random() * 0.01)
        running[key] -= 1
        if rng.random() < 0.2:
            return web.Response(status=503, headers={"retry-after-ms": "20"})
        served[key].append(int(number))
        return web.Response()

    with api() as second:
        destination.always = second.always = respond
        jobs = [
            {
                "url": f"{rng.choice((destination, second)).url}/{key}/{number}",
                "order_key": key if is_ordered else None,
                "user_id": rng.choice("ab"),
                "priority": rng.randrange(10),
                "max_retries": 50,
            }
            for number in range(8)
            for key in "wxyz"
        ]
        assert all(client.wait(receipt["job_id"], 60).ok for receipt in client.submit_many(jobs))
    assert is_ordered == (all(numbers == list(range(8)) for numbers in served.values()) and max(concurrency) == 1)


def test_jobs_behind_a_scheduled_job_wait_until_it_is_cancelled(client: EZThrottle, destination: API) -> None:
    [first] = submit(client, destination, "first", retry_at=time.time() * 1000 + LATER_MS)
    second, third, fourth = submit(client, destination, "second", "third", "fourth")
    assert client.cancel(third)
    run_unrelated_job(client, destination)
    assert (["/other"], first, "") == (
        destination.paths,
        client.status(fourth).waits_for,
        client.status(first).waits_for,
    )
    assert client.cancel(first)
    assert client.wait(fourth, 30).ok and client.wait(second, 0).ok
    assert ["/other", "/second", "/fourth"] == destination.paths


def test_unblocked_job_keeps_its_scheduled_time(client: EZThrottle, destination: API) -> None:
    at = int(time.time() * 1000) + LATER_MS
    scheduled = {"url": destination.url, "order_key": "k", "retry_at": at}
    first, second = client.submit_many([{**scheduled, "retry_at": None}, scheduled])
    client.wait(first["job_id"], 30)
    assert at == client.status(second["job_id"]).next_at


def test_failure_does_not_block_the_order_key_by_default(client: EZThrottle, destination: API) -> None:
    destination.always = respond_by_path(bad=422)
    assert client.wait(submit(client, destination, "bad", "next")[1], 30).ok


@pytest.mark.parametrize("command", ["retry", "release"])
def test_failure_blocks_the_order_key_across_a_restart_and_logs_how_to_continue(
    clients: Clients, destination: API, caplog: pytest.LogCaptureFixture, command: str
) -> None:
    destination.always = respond_by_path(bad=422)
    client = clients(keep=0)
    bad, behind = submit(client, destination, "bad", "behind", order_stops=True)
    assert not client.wait(bad, 30).ok
    until(lambda: f"jobs {command} {bad}" in caplog.text)
    time.sleep(0.01)
    client._backend.store.purge()
    client.close()
    client = clients()
    [later] = submit(client, destination, "later")
    run_unrelated_job(client, destination)
    assert (["/bad", "/other"], bad) == (destination.paths, client.status(later).waits_for)
    assert 0 == client.release() == client.release([behind])
    destination.always = None
    assert client.retry(bad) if command == "retry" else 1 == client.release([bad])
    assert client.wait(later, 30).ok
    retried = ["/bad"] if command == "retry" else []
    assert [*retried, "/behind", "/later"] == destination.paths[2:]


def test_job_that_times_out_before_its_turn_blocks_only_later_jobs(client: EZThrottle, destination: API) -> None:
    [first] = submit(client, destination, "first", retry_at=time.time() * 1000 + LATER_MS)
    [second] = submit(client, destination, "second")
    [late] = submit(client, destination, "late", on_failure_timeout_ms=1, order_stops=True)
    [last] = submit(client, destination, "last")
    assert "timed_out" == client.wait(late, 30).reason
    client.cancel(first)
    assert client.wait(second, 30).ok
    assert late == client.status(last).waits_for


def test_next_job_waits_for_the_fallback_of_its_predecessor(client: EZThrottle, destination: API) -> None:
    destination.always = respond_by_path(bad=404)
    submit(client, destination, "bad", fallback_job={"url": f"{destination.url}/slow"}, order_stops=True)
    client.wait(submit(client, destination, "next")[0], 30)
    assert ["/bad", "/slow", "/next"] == destination.paths
    assert destination.calls[2].at - destination.calls[1].at >= 0.5


def test_retried_job_goes_to_the_end_of_its_order_key_and_a_duplicate_is_ignored(
    client: EZThrottle, destination: API
) -> None:
    [done] = submit(client, destination, "done", idempotent_key="1")
    client.wait(done, 30)
    [scheduled] = submit(client, destination, "planned", retry_at=time.time() * 1000 + LATER_MS)
    assert [done] == submit(client, destination, "done", idempotent_key="1")
    assert client.retry(done)
    assert scheduled == client.status(done).waits_for
    client.cancel(scheduled)
    until(lambda: destination.paths == ["/done", "/done"] and not client.waiting)


def test_restored_job_stays_on_hold_when_its_predecessor_is_released(tmp_path: Path, destination: API) -> None:
    with EZThrottle(store=f"sqlite:///{tmp_path}/jobs.db", idle=True) as client:
        first, second, third = submit(client, destination, "first", "second", "third")
    back_up(tmp_path / "jobs.db", tmp_path / "backup.db", b"")
    with EZThrottle(store=f"sqlite:///{tmp_path}/backup.db", allow_private=True, rps=100) as client:
        assert 1 == client.release([first])
        client.wait(first, 30)
        run_unrelated_job(client, destination)
        assert ["/first", "/other"] == destination.paths
        assert 2 == client.release()
        assert client.wait(third, 30).ok and client.wait(second, 0).ok


@pytest.mark.parametrize(
    ("fields", "place"),
    [
        ({"order_stops": True}, "order_stops"),
        ({"order_key": "k", "order_stops": 1}, "order_stops"),
        ({"on_success": {"url": "https://a.example", "order_key": "k"}}, "on_success.order_key"),
        ({"order_key": "k", "execution_mode": "race"}, "order_key"),
        ({"order_key": ["k"]}, "order_key"),
    ],
)
def test_invalid_use_of_order_fields_is_rejected(fields: dict, place: str) -> None:
    with pytest.raises(JobError) as caught:
        parse({"url": "https://a.example", **fields})
    assert place == caught.value.place
