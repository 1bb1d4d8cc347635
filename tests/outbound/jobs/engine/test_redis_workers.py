"""Workers on one Redis share their queues, rates and concurrency limits, and any of them may die."""

import asyncio
import json
import threading
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest
import redis
from aiohttp import web
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from ezthrottle_provider.errors import ConfigError, StoreError
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.http.models import TooLateError
from ezthrottle_provider.outbound.jobs.engine.redis_dispatcher import RedisDispatcher
from ezthrottle_provider.outbound.jobs.engine.redis_leases import JobLease
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.stores.interface import OnDone
from ezthrottle_provider.outbound.jobs.stores.redis.encoding import KEYS, AssignedJob
from ezthrottle_provider.outbound.jobs.stores.redis.scripts import BATCH
from ezthrottle_provider.outbound.jobs.stores.redis.sender import Command
from ezthrottle_provider.outbound.jobs.stores.redis.shard import Shard
from ezthrottle_provider.outbound.jobs.stores.redis.workflows import run_transaction
from tests.outbound.jobs.engine.redis_helpers import AUTH_HEADERS, shard_of
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, Gcra, respond_by_path, respond_when
from testsupport.outbound.fixtures import Clients
from testsupport.redis_servers import OwnServer, RedisServer, find_server

pytestmark = pytest.mark.slow


@pytest.fixture
def store_config(store_server: RedisServer) -> dict[str, Any]:
    """A store in Redis, which several clients of a test share."""
    return {"store": store_server.url, "namespace": store_server.fresh_namespace(), "plaintext": True}


def test_jobs_of_one_key_are_spread_evenly_over_workers(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    # An engine that is silent for half a second loses its turns, and on a busy machine that happens.
    tolerant_script = replace(BATCH, source=BATCH.source.replace("local SILENT_MS = 500", "local SILENT_MS = 60000"))
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.stores.redis.sender.BATCH", tolerant_script)
    workers: list[EZThrottle] = []
    # Only the last worker of each job counts, because a job that misses its send time is assigned again.
    calls: dict[bytes, int] = {}
    for number in range(4):
        client = clients(rps=100)
        shard = shard_of(client)
        on_job = shard_of(client).subscription._on_job

        def count(message: bytes, number: int = number, on_job: Any = on_job) -> None:
            if message[:1] == b"j":
                calls[AssignedJob.decode(message).id] = number
            on_job(message)

        shard.subscription._on_job = count
        workers.append(client)
    until(lambda: sum(capacity > 0 for _, _, capacity, _ in shard_of(workers[0]).reader.query("workers")) == 4)
    jobs = workers[0].submit_many(
        [{"url": destination.url, "headers": AUTH_HEADERS, "user_id": str(n % 3)} for n in range(24)]
    )
    for job in jobs:
        assert workers[1].wait(job["job_id"], timeout=10).status_code == 200
    assert len(destination.calls) == 24
    turns = Counter(calls.values())
    assert max(turns.values()) - min(turns.values()) <= 2


def test_concurrency_limit_applies_across_workers(clients: Clients, destination: API) -> None:
    in_flight = 0
    peak = 0

    async def slowly(request: web.Request) -> web.Response:
        nonlocal in_flight, peak
        in_flight += 1
        peak = max(peak, in_flight)
        await asyncio.sleep(0.02)
        in_flight -= 1
        return web.Response()

    destination.always = slowly
    workers = [clients(destinations={"127.0.0.1": {"max_concurrent": 3}}) for _ in range(4)]
    jobs = workers[0].submit_many([{"url": destination.url, "headers": AUTH_HEADERS}] * 24)
    for job in jobs:
        workers[0].wait(job["job_id"], timeout=10)
    assert peak == 3


@pytest.mark.parametrize("worker_limits", [{"rps": 20}, {"max_concurrent": 1}], ids=["rate", "concurrency"])
def test_worker_config_overrides_submitter_config(
    clients: Clients, destination: API, worker_limits: dict[str, int]
) -> None:
    async def slowly(request: web.Request) -> web.Response:
        await asyncio.sleep(0.05)
        return web.Response()

    destination.always = slowly
    clients(destinations={"127.0.0.1": worker_limits})
    submitter = clients(idle=True, rps=1_000, destinations={"127.0.0.1": {"max_concurrent": 10}})
    started_at = time.monotonic()
    for job in submitter.submit_many([{"url": destination.url, "headers": AUTH_HEADERS}] * 8):
        submitter.wait(job["job_id"], timeout=10)
    times = [call.at for call in destination.calls]
    assert times[-1] - started_at > 7 * 0.05 * 0.9
    assert len(times) == 8


@pytest.mark.timed
def test_rate_applies_across_workers_and_a_header_changes_it_for_all(clients: Clients, destination: API) -> None:
    workers = [clients(rps=100) for _ in range(4)]
    destination.always = limit = Gcra(100, 0.025)
    for job in workers[0].submit_many([{"url": destination.url, "headers": AUTH_HEADERS}] * 100):
        workers[0].wait(job["job_id"], timeout=10)
    assert limit.refused == 0
    assert limit.served[-1] - limit.served[0] < 1.2
    destination.always = None
    destination.responses.append(web.Response(headers={"X-EZTHROTTLE-RPS": "10"}))
    destination.calls.clear()
    for job in workers[0].submit_many([{"url": destination.url, "headers": AUTH_HEADERS}] * 25):
        workers[0].wait(job["job_id"], timeout=10)
    # The old rate may last for another tenth of a second.
    assert destination.calls[-1].at - destination.calls[18].at > 0.5


@pytest.mark.timed
def test_lowered_rate_delays_jobs_that_are_already_assigned(clients: Clients, destination: API) -> None:
    workers = [clients(rps=100) for _ in range(3)]
    slow_from: list[float] = []

    async def respond(_: web.Request) -> web.Response:
        number = len(destination.calls)
        # With this latency, jobs are assigned half a second ahead.
        await asyncio.sleep(0.3)
        if number < 150:
            return web.Response()
        slow_from.append(time.monotonic())
        return web.Response(headers={"X-EZTHROTTLE-RPS": "1"})

    destination.always = respond
    workers[0].submit_many([{"url": destination.url, "headers": AUTH_HEADERS}] * 400)
    until(lambda: slow_from, within_s=10.0)
    time.sleep(1.0)
    late = [call for call in destination.calls if call.at > slow_from[0] + 0.2]
    assert len(late) <= 2


@pytest.mark.timed
def test_new_user_waits_briefly_behind_a_long_import_from_a_quick_api(clients: Clients, destination: API) -> None:
    client = clients(rps=200)
    job = {"url": destination.url, "headers": AUTH_HEADERS}
    client.submit_many([{**job, "user_id": "importer"}] * 1_500)
    until(lambda: len(destination.calls) > 1_000)

    submitted_at = time.monotonic()
    client.wait(client.submit_job(**job, user_id="anna")["job_id"], timeout=10)
    assert time.monotonic() - submitted_at < 0.6


def test_stale_worker_does_not_overwrite_a_newer_rate(clients: Clients, destination: API) -> None:
    for _ in range(2):
        clients(rps=100, destinations={"127.0.0.1": {"max_concurrent": 2}})
    client = clients(rps=100, destinations={"127.0.0.1": {"max_concurrent": 2}}, idle=True)

    async def respond(_: web.Request) -> web.Response:
        if len(destination.calls) == 1:
            return web.Response(headers={"X-EZTHROTTLE-RPS": "10"})
        # This worker learns the latency, but not the new rate.
        await asyncio.sleep(0.2)
        return web.Response()

    destination.always = respond
    for job in client.submit_many([{"url": destination.url, "headers": AUTH_HEADERS}] * 2):
        client.wait(job["job_id"], timeout=10)
    destination.always = None
    started_at = time.monotonic()
    for job in client.submit_many([{"url": destination.url, "headers": AUTH_HEADERS}] * 5):
        client.wait(job["job_id"], timeout=10)
    assert destination.calls[-1].at - started_at > 0.35


@pytest.mark.timed
def test_workers_without_a_shared_store_exceed_the_rate(
    clients: Clients, destination: API, store_server: RedisServer
) -> None:
    """The control."""
    workers = [clients(rps=100, namespace=store_server.fresh_namespace()) for _ in range(4)]
    destination.always = limit = Gcra(100, 0.025)
    for client in workers:
        client.submit_many([{"url": destination.url, "headers": AUTH_HEADERS}] * 10)
    until(lambda: limit.refused)


def test_users_share_the_rate_of_a_key_by_weight(clients: Clients, destination: API) -> None:
    client = clients(rps=200, tiers={"pro": {"weight": 3}})
    client.submit_many(
        [{"url": f"{destination.url}/free", "headers": AUTH_HEADERS, "user_id": "free"}] * 60
        + [{"url": f"{destination.url}/pro", "headers": AUTH_HEADERS, "user_id": "pro", "tier": "pro"}] * 60
    )
    until(lambda: len(destination.calls) >= 60)
    assert Counter(destination.paths[20:60])["/pro"] == pytest.approx(30, abs=2)


def test_job_of_a_dead_worker_is_reassigned_and_its_late_outcome_ignored(clients: Clients, destination: API) -> None:
    replaced = threading.Event()

    first = clients()
    destination.always = respond_when(replaced.is_set, 404)
    job = first.submit_job(url=destination.url, headers=AUTH_HEADERS)
    until(lambda: destination.calls)
    shard_of(first).batcher.post = lambda *_, **__: None  # type: ignore[method-assign]
    # Without heartbeats, the worker seems dead.
    shard_of(first).batcher.stop_worker()
    destination.always = None
    second = clients()
    assert second.wait(job["job_id"], timeout=60).status_code == 200
    replaced.set()
    assert len(destination.calls) == 2


@pytest.mark.parametrize("kind", ["store_server", pytest.param("store_cluster", marks=pytest.mark.extended)])
def test_late_abort_does_not_finish_the_retried_job(
    clients: Clients, destination: API, request: pytest.FixtureRequest, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    destination.responses.append(respond_when(lambda: False))
    url = request.getfixturevalue(kind).url
    worker = clients(store=url)
    app = clients(store=url, idle=True)
    job_id = app.submit_job(url=destination.url)["job_id"]
    until(lambda: destination.calls)
    # The blocked engine receives the cancellation and the retry together.
    worker._backend.engine._post(time.sleep, 0.2)
    app.cancel(job_id)
    assert app.retry(job_id)
    assert [200, 200] == [one.wait(job_id, timeout=30).status_code for one in (worker, app)]
    assert 2 == len(destination.calls)
    until(lambda: not worker._backend.engine._jobs._running and not app.waiting)
    assert [] == [record for record in caplog.records if record.levelname == "ERROR"]


def test_stopping_worker_finishes_its_requests_and_none_is_repeated(clients: Clients, destination: API) -> None:
    async def late(request: web.Request) -> web.Response:
        # This is longer than a worker may go without a heartbeat.
        await asyncio.sleep(2.0)
        return web.Response()

    first = clients(grace=30)
    second = clients(grace=30)
    destination.always = late
    jobs = [first.submit_job(url=destination.url, headers=AUTH_HEADERS, user_id=f"u{number}") for number in range(2)]
    until(lambda: len(destination.calls) == 2)
    first.close()
    second.close()
    third = clients()
    assert [third.wait(job["job_id"], timeout=5).status_code for job in jobs] == [200, 200]
    assert len(destination.calls) == 2


def run_batch(shard: Shard, number: int, commands: list[list[Any]], *, is_due: int = 0) -> Any:
    """Run commands as another process does; return the reply of the script."""
    head = ["f" * 16, str(number).zfill(16), 1500, "channel:", 1, 0, is_due, len(commands)]
    words = [word for command in (head, *commands) for word in command]
    arguments = [word if isinstance(word, str | bytes) else str(word) for word in words]
    connection = shard.subscription._connections.open()
    reply = connection.call([(BATCH, shard._encoding.keys, arguments)])[0]
    connection.close()
    return reply


def test_resent_batch_runs_once(clients: Clients, destination: API) -> None:
    client = clients(idle=True)
    shard = shard_of(client)
    [entry] = [shard.commands.encode_job(job) for job in [client._parse([{"url": destination.url}])[0]]]
    replies = [run_batch(shard, 1, [["accept", 0, 100, 100, 1, *entry]]) for _ in range(2)]
    assert replies[0] == replies[1]
    assert client.waiting == 1


def test_due_batch_checks_for_due_jobs_even_if_it_has_commands(clients: Clients, destination: API) -> None:
    client = clients(idle=True)
    shard = shard_of(client)
    entry = shard.commands.encode_job(client._parse([{"url": destination.url, "retry_at": 2**43}])[0])
    commands = [["join", 1, "", 1.0], ["accept", 0, 100, 100, 1, *entry]]
    _, check_at, *_ = run_batch(shard, 1, commands)
    assert check_at == 2**43 * 1000
    other = [["end_hedge", bytes(16)]]
    assert [0, check_at] == [run_batch(shard, 2 + is_due, other, is_due=is_due)[1] for is_due in (0, 1)]


def test_lost_assignment_is_resent_after_a_reconnect(clients: Clients, destination: API) -> None:
    client = clients()
    shard = shard_of(client)
    on_job, shard.subscription._on_job = shard.subscription._on_job, lambda message: None
    job = client.submit_job(url=destination.url)
    until(lambda: shard.reader.rows([bytes.fromhex(job["job_id"])])[0].holder)
    shard.subscription._on_job = on_job
    # A reconnect makes this call.
    shard.subscription._catch_up()
    assert client.wait(job["job_id"], timeout=5).status_code == 200


def test_job_whose_assignment_arrives_twice_runs_once(clients: Clients, destination: API) -> None:
    # At this rate a late request is still sent. Otherwise the duplicate would stay hidden.
    client = clients(rps=1_000)
    shard = shard_of(client)
    # After one job, the first catch-up is over.
    client.queue_and_wait(f"{destination.url}/0", timeout=5)
    on_job = shard.subscription._on_job
    late = list[bytes]()
    shard.subscription._on_job = lambda message: late.append(message) if message[:1] == b"j" else on_job(message)
    job = client.submit_job(url=f"{destination.url}/1")
    until(lambda: late)
    # The resent assignment arrives before the original one.
    shard.subscription._catch_up()
    assert client.wait(job["job_id"], timeout=5).status_code == 200
    shard.subscription._on_job = on_job
    client.queue_and_wait(f"{destination.url}/2", timeout=5)
    for message in late:
        on_job(message)
    client.queue_and_wait(f"{destination.url}/3", timeout=5)
    assert destination.paths == ["/0", "/1", "/2", "/3"]


def test_requeued_job_runs_although_the_reply_to_the_requeue_is_late(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = clients(rps=100)
    batcher = shard_of(client).batcher
    post = batcher.post
    turns = list[object]()

    def slowly(words: Command, on_done: OnDone = lambda reply, error: None, *, urgent: bool = True) -> None:
        def late(reply: object, error: BaseException | None) -> None:
            threading.Timer(0.2, on_done, (reply, error)).start()

        post(words, late if words[0] == "give_back" else on_done, urgent=urgent)

    def check(_: RedisDispatcher, lease: object) -> None:
        turns.append(lease)
        if len(turns) == 1:
            raise TooLateError

    monkeypatch.setattr(batcher, "post", slowly)
    monkeypatch.setattr(RedisDispatcher, "check_sendable", check)
    assert client.queue_and_wait(destination.url, timeout=5).status_code == 200
    assert len(turns) == 2


def test_job_runs_in_its_region_or_fails_if_a_strict_region_has_no_worker(clients: Clients, destination: API) -> None:
    here = clients(region="fra")
    there = clients(region="iad")
    seen: list[str] = []
    for name, client in (("fra", here), ("iad", there)):
        on_job = shard_of(client).subscription._on_job
        shard_of(client).subscription._on_job = lambda message, name=name, on_job=on_job: (
            seen.append(name),
            on_job(message),
        )  # type: ignore[misc]
    until(lambda: len(shard_of(here).reader.query("workers")) == 2)
    job = {"url": destination.url, "headers": AUTH_HEADERS}
    for _ in range(3):
        assert here.queue_and_wait(**job, regions=["iad"], timeout=5).status_code == 200
    assert seen == ["iad"] * 3
    assert here.queue_and_wait(**job, regions=["syd"], timeout=5).status_code == 200
    result = here.queue_and_wait(**job, regions=["syd"], region_policy="strict", timeout=5)
    assert (result.status_code, result.reason) == (0, "no_route")
    assert here.queue_and_wait(**job, regions=["fra"], region_policy="strict", timeout=5).status_code == 200


def test_route_that_fails_for_one_worker_is_avoided_by_all(clients: Clients, destination: API) -> None:
    destination.always = respond_by_path(**{"down/x": 503})
    routes = [
        {"name": "bad", "url": f"{destination.url}/down", "prefer": 200},
        {"name": "good", "url": destination.url},
    ]
    first, second = (clients(destinations={"127.0.0.1": {"routes": routes}}) for _ in range(2))
    for _ in range(6):
        first.queue_and_wait(f"{destination.url}/x", headers=AUTH_HEADERS, timeout=5)
    failed = destination.paths.count("/down/x")
    registries = [client._backend.engine._dispatcher.registry for client in (first, second)]  # type: ignore[union-attr]

    def is_route_down(registry: Any) -> bool:
        known = registry.destinations.get(destination.url)
        return known is None or known.routes.all[0].is_down

    until(lambda: all(map(is_route_down, registries)))
    for _ in range(6):
        second.queue_and_wait(f"{destination.url}/x", headers=AUTH_HEADERS, timeout=5)
    assert destination.paths.count("/down/x") <= failed + 1


def test_one_worker_sends_all_keyless_requests_of_a_destination(clients: Clients, destination: API) -> None:
    workers = [clients() for _ in range(3)]
    until(lambda: len(shard_of(workers[0]).reader.query("workers")) == 3)
    assignments = Counter[int]()
    for number, client in enumerate(workers):
        on_job = shard_of(client).subscription._on_job

        def count(message: bytes, number: int = number, on_job: Any = on_job) -> None:
            assignments[number] += message[:1] == b"j"
            on_job(message)

        shard_of(client).subscription._on_job = count
    for job in workers[0].submit_many([{"url": destination.url}] * 30):
        workers[0].wait(job["job_id"], timeout=5)
    assert [calls for calls in assignments.values() if calls] == [30]
    [report] = shard_of(workers[0]).reader.query("keyless")
    holder, _, url, *bids = report.decode().split()
    assert url == destination.url
    assert len(bids) == 3
    assert any(bid.startswith(holder) for bid in bids)


def test_status_shows_workers_destinations_and_bids(
    clients: Clients,
    destination: API,
    closed_url: str,
    store_config: dict[str, Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir("/")
    for name, value in store_config.items():
        monkeypatch.setenv(f"EZTHROTTLE_OUTBOUND_{name.upper()}", str(value).lower() if value is True else value)
    idle = clients(idle=True)
    idle.submit_job(url=closed_url, retry_at=2**42)
    without_workers = CliRunner().invoke(main, ["status"])
    assert without_workers.exit_code == 1
    assert "no engine is running" in without_workers.output
    worker = clients(region="fra")
    worker.queue_and_wait(destination.url, timeout=5)
    shown = CliRunner().invoke(main, ["status", "--json"])
    report = json.loads(shown.output)["outbound"]
    assert shown.exit_code == 0
    assert [row["region"] for row in report["workers"]] == ["fra"]
    assert report["destinations"] == [{"destination": closed_url, "waiting": 1, "in_flight": 0}]


def test_no_acknowledged_job_is_lost_when_redis_is_killed(clients: Clients, destination: API) -> None:
    with OwnServer(find_server(), options=[("appendonly", "yes"), ("appendfsync", "always")]) as server:
        client = clients(store=server.url, rps=50)
        jobs = client.submit_many([{"url": f"{destination.url}/{number}"} for number in range(40)])
        until(lambda: len(destination.calls) > 5)
        server.restart()
        for job in jobs:
            assert client.wait(job["job_id"], timeout=10).status_code == 200
        assert len(set(destination.paths)) == 40
        # The requests that were in flight may be repeated.
        assert len(destination.paths) <= 45
        # Without the server, closing would take ten seconds.
        client.close()


@pytest.mark.extended  # a worker that is held up counts as dead
def test_requests_in_flight_during_a_redis_restart_are_not_repeated(clients: Clients, destination: API) -> None:
    async def late(_: web.Request) -> web.Response:
        await asyncio.sleep(1.0)
        return web.Response()

    destination.always = late
    with OwnServer(find_server(), options=[("appendonly", "yes"), ("appendfsync", "always")]) as server:
        workers = [clients(store=server.url, destinations={"127.0.0.1": {"max_concurrent": 10}}) for _ in range(3)]
        jobs = workers[0].submit_many([{"url": destination.url, "headers": AUTH_HEADERS}] * 10)
        until(lambda: len(destination.calls) == 10)
        server.kill()
        # This is longer than a worker may go without a heartbeat.
        time.sleep(1.6)
        server.restart()
        for job in jobs:
            assert workers[0].wait(job["job_id"], timeout=10).status_code == 200
        assert len(destination.calls) == 10
        for client in workers:
            client.close()


# On a busy machine, random jobs miss their send time and are requeued.
@pytest.mark.timed
def test_users_without_a_queue_of_their_own_share_one_turn(clients: Clients, destination: API) -> None:
    async def respond(request: web.Request) -> web.Response:
        mode = "disabled" if "/shared" in request.path else "enabled"
        return web.Response(headers={"X-EZTHROTTLE-ACCOUNT-QUEUE": mode})

    destination.always = respond
    client = clients(rps=200)
    users = ("shared-a", "shared-b", "own")
    client.submit_many([{"url": f"{destination.url}/{u}", "headers": AUTH_HEADERS, "user_id": u} for u in users] * 80)
    until(lambda: len(destination.calls) >= 140)
    # By then the first responses have announced which users share a queue.
    calls = Counter(destination.paths[40:140])
    assert calls["/own"] == pytest.approx(50, abs=4)
    assert calls["/shared-a"] == pytest.approx(calls["/shared-b"], abs=2)


def test_a_race_runs_in_all_its_regions_and_one_wins(clients: Clients, destination: API) -> None:
    workers = [clients(region=region, destinations={"127.0.0.1": {"max_concurrent": 5}}) for region in ("fra", "iad")]
    until(lambda: len(shard_of(workers[0]).reader.query("workers")) == 2)
    result = workers[0].queue_and_wait(
        destination.url, headers=AUTH_HEADERS, regions=["fra", "iad"], execution_mode="race", timeout=5
    )
    assert result.status_code == 200
    until(lambda: not workers[0].waiting)
    assert 1 <= len(destination.calls) <= 2


def test_unreachable_redis_raises_store_error(
    clients: Clients, closed_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.backends.shared_sqlite._OPEN_TIMEOUT_S", 0.0)
    with pytest.raises(StoreError, match=r"cannot be reached \(refused\)"):
        clients(store=closed_url.replace("http:", "redis:")).list()


def test_redis_store_requires_an_encryption_key_by_default(store_config: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"E026 outbound\.encryption_key"):
        EZThrottle(store=store_config["store"])


def test_redis_without_persistence_logs_a_warning(clients: Clients, caplog: pytest.LogCaptureFixture) -> None:
    clients(idle=True)
    assert "keeps jobs in memory only" in caplog.text


def test_post_that_misses_its_send_time_is_requeued(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns = list[object]()

    def check(_: RedisDispatcher, lease: object) -> None:
        turns.append(lease)
        if len(turns) == 1:
            raise TooLateError

    monkeypatch.setattr(RedisDispatcher, "check_sendable", check)
    result = clients(rps=100).queue_and_wait(destination.url, method="POST", timeout=5)
    assert (result.status_code, len(destination.calls)) == (200, 1)


def test_missed_send_time_uses_up_no_retry(clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch) -> None:
    turns = list[object]()

    def check(_: RedisDispatcher, lease: object) -> None:
        turns.append(lease)
        if 1 < len(turns) < 5:
            raise TooLateError

    monkeypatch.setattr(RedisDispatcher, "check_sendable", check)
    destination.responses.append(web.Response(status=500, headers={"Retry-After": "0.01"}))
    client = clients(rps=100)
    # If each missed send time counted as a retry, this would take 7 s.
    assert client.queue_and_wait(destination.url, timeout=3).status_code == 200
    assert (2, 5) == (len(destination.calls), len(turns))


def test_user_keeps_its_turn_after_a_missed_send_time(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns = list[bytes]()

    def check(_: RedisDispatcher, lease: JobLease) -> None:
        turns.append(lease.queue)
        if len(turns) == 4:
            raise TooLateError

    monkeypatch.setattr(RedisDispatcher, "check_sendable", check)
    client = clients(rps=100, destinations={"127.0.0.1": {"max_concurrent": 1}})
    client.submit_many([{"url": destination.url, "headers": AUTH_HEADERS, "user_id": str(n % 9)} for n in range(27)])
    until(lambda: not client.waiting, within_s=10.0)
    assert turns[4] == turns[3]
    assert len(set(turns[:10])) == 9


def test_job_can_be_retried_after_its_destination_was_evicted(clients: Clients, destination: API) -> None:
    client = clients()
    destination.responses.append(web.Response(status=404))
    job_id = client.submit_job(url=destination.url, headers=AUTH_HEADERS)["job_id"]
    assert client.wait(job_id, timeout=5).status_code == 404
    shard = shard_of(client)
    keys = dict(zip((name for name, _ in KEYS), shard._encoding.keys, strict=True))
    server = redis.Redis.from_url(client.store_path)
    until(lambda: server.zcard(keys["idle"]))
    for name in server.zrange(keys["idle"], 0, -1):
        server.zadd(keys["idle"], {name: 1})  # an hour passes
    shard.batcher.check_at()
    until(lambda: not server.hlen(keys["lanes"]))
    assert client.retry(job_id)
    assert client.wait(job_id, timeout=5).status_code == 200


def test_empty_schedulers_do_not_pile_up_in_the_ready_set_of_a_busy_worker(clients: Clients, destination: API) -> None:
    """The script checks only ten schedulers at a time, so empty ones would delay those behind them."""
    client = clients()
    shard = shard_of(client)
    shard.subscription.capacity = 5  # it is never without work
    shard.subscription.register_worker()
    client.submit_many([{"url": destination.url, "headers": {"Authorization": f"Bearer {n}"}} for n in range(300)])
    until(lambda: not client.waiting)
    ready = dict(zip((name for name, _ in KEYS), shard._encoding.keys, strict=True))["ready"]
    until(lambda: not redis.Redis.from_url(client.store_path).zcard(ready), within_s=3.0)  # ten in each heartbeat: 7 s


@pytest.mark.timed
def test_steady_submissions_do_not_lower_the_concurrency(clients: Clients, destination: API) -> None:
    destination.always = respond_by_path()
    client = clients(rps=20)
    for _ in range(60):  # one each 50 ms, and each takes half a second
        client.submit_job(url=f"{destination.url}/slow", headers=AUTH_HEADERS)
        time.sleep(0.05)
    assert len(destination.calls) >= 30  # six, if one at a time was called


def test_keys_take_turns_under_the_concurrency_limit_of_their_destination(clients: Clients, destination: API) -> None:
    is_queued = threading.Event()
    destination.always = respond_when(lambda: len(destination.calls) < 10 or is_queued.is_set())
    client = clients(destinations={"127.0.0.1": {"max_concurrent_total": 1}})
    client.submit_many([{"url": f"{destination.url}/busy", "headers": AUTH_HEADERS}] * 60)
    until(lambda: len(destination.calls) >= 10)
    client.submit_job(url=f"{destination.url}/quiet", headers={"Authorization": "Bearer two-key"})
    is_queued.set()
    until(lambda: "/quiet" in destination.paths)
    assert destination.paths.index("/quiet") < 20


def test_redis_without_memory_finishes_accepted_jobs_and_rejects_new_ones(
    own_server: OwnServer, clients: Clients, destination: API
) -> None:
    client = clients(store=own_server.url, rps=100)
    jobs = client.submit_many([{"url": destination.url, "method": "PUT", "body": "x" * 20_000}] * 50)
    # The current usage would not do as a limit, because Redis may free memory, such as a client's buffer.
    own_server.ask("CONFIG", "SET", "maxmemory", "1")
    assert client.wait(jobs[-1]["job_id"], timeout=10).status_code == 200
    with pytest.raises(StoreError, match="no memory left"):
        client.submit_job(url=destination.url)
    rejection: Future[BaseException | None] = Future()
    shard_of(client).submit_nowait([Job(url=destination.url)], lambda accepted, error: rejection.set_result(error))
    assert isinstance(rejection.result(5), StoreError)
    own_server.ask("CONFIG", "SET", "maxmemory", "0")
    assert client.queue_and_wait(destination.url, timeout=5).status_code == 200


def test_two_clients_can_wait_for_the_same_job(clients: Clients, destination: API) -> None:
    destination.always = respond_by_path()
    one = clients()
    other = clients()
    job_id = one.submit_job(url=f"{destination.url}/slow")["job_id"]
    with ThreadPoolExecutor(2) as pool:
        found = [pool.submit(client.wait, job_id, timeout=5) for client in (one, other)]
        assert [waiting.result().status_code for waiting in found] == [200, 200]


@pytest.mark.parametrize(("total", "granted"), [(1, False), (2, True)])
def test_hedges_respect_the_concurrency_limit_of_their_destination(
    clients: Clients, destination: API, total: int, granted: bool
) -> None:
    destination.always = respond_when(lambda: False)
    client = clients(grace=0, destinations={"127.0.0.1": {"max_concurrent": 4, "max_concurrent_total": total}})
    client.submit_job(url=destination.url, headers=AUTH_HEADERS)
    until(lambda: destination.calls)
    [scheduler] = client._backend.engine._dispatcher._remotes.by_name  # type: ignore[union-attr,attr-defined]
    assert bool(shard_of(client).execute("hedge", scheduler + b"extra")) is granted


def test_stopping_worker_saves_the_outcome_of_a_job_with_a_fallback(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    deciding = threading.Event()

    def slowly(*arguments: Any) -> Any:
        deciding.set()
        time.sleep(0.5)
        return run_transaction(*arguments)

    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.stores.redis.shard.run_transaction", slowly)
    first = clients()
    first.submit_job(url=destination.url, fallback_job={"url": f"{destination.url}/fallback"})
    # The request has finished, but its outcome is not saved yet.
    assert deciding.wait(5)
    # This worker would get the job if the first one requeued it.
    other = clients()
    first.close()
    until(lambda: not other.waiting)
    assert len(destination.calls) == 1
