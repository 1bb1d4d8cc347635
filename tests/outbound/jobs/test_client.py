"""The job clients: submitting, waiting, cancelling, and their errors."""

import asyncio
import gc
import json
import sys
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest
from aiohttp import web

from ezthrottle_provider.errors import (
    ConfigError,
    IdempotencyError,
    JobError,
    JobFailedError,
    JobNotFoundError,
)
from ezthrottle_provider.outbound.client import AsyncEZThrottle, EZThrottle
from ezthrottle_provider.outbound.jobs.engine.loop import new_loop
from ezthrottle_provider.outbound.jobs.stores.redis import scripts, sender
from ezthrottle_provider.outbound.rules.retry import budget as retry_budget
from ezthrottle_provider.outbound.rules.retry import policy
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, respond_when
from testsupport.outbound.fixtures import Clients, stores


def test_submitted_job_is_sent_and_wait_returns_its_response(client: EZThrottle, destination: API) -> None:
    job = client.submit_job(url=f"{destination.url}/charge", method="POST", body={"amount": 5})
    result = client.wait(job["job_id"], timeout=10)
    assert job["status"] == "queued"
    assert (result.status_code, result.json(), result.ok) == (200, {"ok": True, "path": "/charge"}, True)
    assert result.headers["content-type"].startswith("application/json")
    call = destination.calls[0]
    assert (call.method, json.loads(call.body), call.headers["Content-Type"]) == (
        "POST",
        {"amount": 5},
        "application/json",
    )
    assert UUID(call.headers["Idempotency-Key"]).version == 4


def test_result_can_be_read_twice(client: EZThrottle, destination: API) -> None:
    job_id = client.submit_job(url=destination.url)["job_id"]
    assert client.wait(job_id, timeout=10).status_code == client.wait(job_id, timeout=10).status_code == 200
    status = client.status(job_id)
    assert (status.status, status.tries, status.response_status) == ("completed", 1, 200)


def test_job_is_retried_after_retry_after(client: EZThrottle, destination: API) -> None:
    destination.responses.append(web.Response(status=429, headers={"Retry-After": "0.3"}))
    started = time.monotonic()
    result = client.queue_and_wait(destination.url, timeout=10)
    assert result.status_code == 200
    assert (2, True) == (len(destination.calls), destination.calls[1].at - started >= 0.3)


@stores("sqlite")
def test_post_whose_response_quotes_an_error_code_is_sent_once(client: EZThrottle, destination: API) -> None:
    body = {"error": None, "output": [{"text": "On 'rate_limit_exceeded' wait.", "code": "rate_limit_exceeded"}]}
    refused, compressed = web.json_response({"errors": [{"type": "RATE_LIMITED"}]}), web.json_response(body)
    compressed.enable_compression(web.ContentCoding.gzip)
    destination.responses.extend([compressed, refused])
    results = [client.queue_and_wait(destination.url, method="POST", timeout=10).json() for _ in range(2)]
    assert [body, {"ok": True, "path": "/"}] == results
    assert 3 == len(destination.calls)


@stores("sqlite")
def test_error_response_is_the_result(client: EZThrottle, destination: API) -> None:
    destination.responses.append(web.Response(status=404, text="no such thing"))
    result = client.queue_and_wait(destination.url, timeout=10)
    assert (result.status_code, result.text, result.reason) == (404, "no such thing", "")
    with pytest.raises(JobFailedError, match="status 404"):
        result.raise_for_status()


@stores("sqlite")
def test_post_with_unknown_outcome_is_not_retried(client: EZThrottle, destination: API) -> None:
    destination.responses.append(web.Response(status=500))
    result = client.queue_and_wait(destination.url, method="POST", timeout=10)
    assert (result.status_code, result.reason, len(destination.calls)) == (500, "outcome_unknown", 1)


def test_same_idempotency_key_returns_the_same_job(client: EZThrottle, destination: API) -> None:
    first = client.submit_job(url=destination.url, idempotent_key="order-1")
    client.wait(first["job_id"], timeout=60)
    again = client.submit_job(url=destination.url, idempotent_key="order-1")
    assert again == {**first, "status": "completed", "duplicate": True}
    with pytest.raises(IdempotencyError, match=first["job_id"]):
        client.submit_job(url=f"{destination.url}/other", idempotent_key="order-1")
    client.wait(first["job_id"], timeout=10)
    assert len(destination.calls) == 1


def test_batch_is_accepted_atomically(client: EZThrottle, destination: API) -> None:
    with pytest.raises(JobError, match=r"jobs\[1\]\.url: must be an http"):
        client.submit_many([{"url": destination.url}, {"url": "ftp://example.com"}])
    assert client.list() == []
    jobs = client.submit_many([{"url": f"{destination.url}/{number}"} for number in range(50)])
    assert {client.wait(job["job_id"], timeout=10).status_code for job in jobs} == {200}
    assert sorted(destination.paths) == sorted(f"/{number}" for number in range(50))


def test_job_can_be_cancelled_while_queued_or_in_flight(clients: Clients, destination: API) -> None:
    client = clients(rps=1)
    destination.always = respond_when(lambda: False)
    running = client.submit_job(url=destination.url)["job_id"]
    waiting = client.submit_job(url=destination.url)["job_id"]
    until(lambda: destination.calls)
    for job_id in (waiting, running):
        assert client.cancel(job_id)
        assert not client.cancel(job_id)
        assert client.wait(job_id, timeout=5).reason == "cancelled"


def test_wait_times_out_and_leaves_the_job_queued(client: EZThrottle, destination: API) -> None:
    job = client.submit_job(url=destination.url, retry_at=int(time.time() * 1000) + 60_000)
    with pytest.raises(TimeoutError, match="it continues"):
        client.wait(job["job_id"], timeout=0.05)
    with pytest.raises(JobNotFoundError):
        client.wait("0" * 32, timeout=1)
    assert client.status(job["job_id"]).status == "queued"


def test_events_report_each_attempt_and_the_outcome(client: EZThrottle, destination: API) -> None:
    destination.responses.append(web.Response(status=503, headers={"Retry-After": "0.1"}))
    job = client.submit_job(url=destination.url, retry_at=int(time.time() * 1000) + 200)
    events = [(event.kind, event.attempt, event.status) for event in client.events(job["job_id"])]
    assert events == [("dispatching", 1, 0), ("retrying", 1, 503), ("dispatching", 2, 0), ("completed", 0, 200)]


def test_a_retry_is_logged_at_debug_without_the_query(client: EZThrottle, destination: API, caplog) -> None:
    caplog.set_level("DEBUG", "ezthrottle_provider.outbound")
    destination.responses.append(web.Response(status=503, headers={"Retry-After": "0.1"}))
    job_id = client.submit_job(url=f"{destination.url}?key=hunter2")["job_id"]
    client.wait(job_id, timeout=30)

    [line] = [message for message in caplog.messages if message.startswith(f"attempt 1 of the job {job_id}")]
    assert "ended with 503" in line
    assert "hunter2" not in line


def test_unknown_option_raises_with_its_path_and_a_suggestion() -> None:
    with pytest.raises(ConfigError, match=r"E007 outbound\.allow_privat.*did you mean"):
        EZThrottle(allow_privat=True)


def test_unfinished_jobs_resume_with_the_next_client(clients: Clients, destination: API) -> None:
    first = clients()
    later = first.submit_job(url=destination.url, retry_at=int(time.time() * 1000) + 500)
    first.close()
    assert clients().wait(later["job_id"], timeout=10).status_code == 200


def test_an_encrypted_store_holds_nothing_readable(
    clients: Clients, destination: API, dump_store: Callable[[], bytes]
) -> None:
    def stored_bytes(**options: Any) -> bytes:
        client = clients(**options)
        client.queue_and_wait(f"{destination.url}/secret-path", headers={"Authorization": "Bearer sk_live"}, timeout=10)
        client.close()
        return dump_store()

    encrypted = stored_bytes(encryption_key="k" * 32)
    assert len(encrypted) > 500
    assert b"sk_live" not in encrypted
    assert b"secret-path" not in encrypted
    with clients(encryption_key="new" * 11, old_encryption_key="k" * 32) as another:
        assert len(another.list()) == 1
    assert b"secret-path" in stored_bytes()  # the control


async def test_async_client_submits_and_waits_concurrently(destination: API, store_config: dict[str, Any]) -> None:
    async with AsyncEZThrottle(**store_config, allow_private=True, rps=10_000) as client:
        jobs = await asyncio.gather(*(client.submit_job(url=f"{destination.url}/{n}") for n in range(30)))
        results = await asyncio.gather(*(client.wait(job["job_id"], timeout=20) for job in jobs))
        assert [result.status_code for result in results] == [200] * 30
        with pytest.raises(JobNotFoundError):
            await client.status("f" * 32)


@stores("sqlite", extended=("redis",))
def test_event_loops_that_have_submitted_a_job_are_freed(destination: API, store_config: dict[str, Any]) -> None:
    client = AsyncEZThrottle(**store_config, idle=True)
    loops: weakref.WeakSet[asyncio.AbstractEventLoop] = weakref.WeakSet()

    async def request() -> None:  # under WSGI an async view has a loop of its own
        loops.add(asyncio.get_running_loop())
        await client.submit_job(url=destination.url)

    try:
        for _ in range(30):
            asyncio.run(request())
        gc.collect()
        assert len(loops) <= 10, "only the last few are cached"
    finally:
        asyncio.run(client.close())


def test_retries_pause_during_an_outage_and_resume_after_a_success(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    # No probe may detect the recovery.
    monkeypatch.setattr(retry_budget, "FIRST_PROBE_S", 3600.0)
    monkeypatch.setitem(scripts._CONSTANTS, "FIRST_PROBE_MS", 3_600_000)
    parts = ("rows", "dispatch", "orders", "operations", "waits", "rest", "batch")
    monkeypatch.setattr(sender, "BATCH", scripts._script("batch", *parts))
    monkeypatch.setattr(policy, "_BACKOFF_BASE_S", 0.01)
    down = threading.Event()
    down.set()

    async def respond(_: web.Request) -> web.Response:
        return web.Response(status=500 if down.is_set() else 200)

    destination.always = respond
    client = clients()
    jobs = client.submit_many([{"url": f"{destination.url}/{n}", "user_id": str(n)} for n in range(20)])
    until(lambda: len(destination.calls) >= 20 + 3)  # the budget: one, and a tenth of the first attempts
    down.clear()
    assert client.queue_and_wait(destination.url, timeout=20).ok
    assert {200} == {client.wait(job["job_id"], timeout=20).status_code for job in jobs}


@pytest.mark.slow
def test_many_threads_may_use_one_client(client: EZThrottle, destination: API) -> None:
    results: list[int] = []

    def work(number: int) -> None:
        urls = [f"{destination.url}/{number}/{index}" for index in range(5)]
        results.extend(client.queue_and_wait(url, timeout=30).status_code for url in urls)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert results == [200] * 80
    assert len(set(destination.paths)) == 80


def test_job_cancelled_in_flight_can_be_retried(client: EZThrottle, destination: API) -> None:
    for number in range(1, 4):
        destination.responses.append(respond_when(lambda: False))
        job_id = client.submit_job(url=destination.url)["job_id"]
        until(lambda: not destination.responses)
        assert client.cancel(job_id)
        assert client.retry(job_id)
        assert client.wait(job_id, timeout=5).status_code == 200
        assert len(destination.calls) == 2 * number


def test_waiter_gets_the_result_after_another_waiter_times_out(client: EZThrottle, destination: API) -> None:
    has_left = threading.Event()
    destination.always = respond_when(has_left.is_set)
    job_id = client.submit_job(url=destination.url)["job_id"]
    with ThreadPoolExecutor(2) as pool:
        waiter = pool.submit(client.wait, job_id, timeout=30)
        with pytest.raises(TimeoutError):
            client.wait(job_id, timeout=0.1)
        has_left.set()
        assert waiter.result().status_code == 200


@stores("sqlite", extended=("redis",))
def test_listener_with_a_closed_event_loop_blocks_no_job(client: EZThrottle, destination: API) -> None:
    def gone(event: object) -> None:
        raise RuntimeError("Event loop is closed")

    due = int(time.time() * 1000) + 300
    jobs = client.submit_many([{"url": destination.url, "retry_at": due}] * 120)
    for job in jobs:
        client._backend.listen(job["job_id"], gone)
    assert {client.wait(job["job_id"], timeout=10).status_code for job in jobs} == {200}
    assert client.queue_and_wait(destination.url, timeout=5).status_code == 200


@pytest.mark.parametrize(("version", "is_used"), [("0.22.1", False), ("0.23.0", True), ("1.0", True)])
def test_a_uvloop_that_may_mix_up_connections_is_not_used(
    monkeypatch: pytest.MonkeyPatch, version: str, is_used: bool
) -> None:
    made = object()
    monkeypatch.setitem(sys.modules, "uvloop", SimpleNamespace(__version__=version, new_event_loop=lambda: made))
    loop = new_loop()
    assert is_used is (loop is made)
    if not is_used:
        loop.close()


def test_failed_engine_start_raises_and_releases_the_store(monkeypatch: pytest.MonkeyPatch, clients: Clients) -> None:
    def fails(*_: object, **__: object) -> None:
        raise OSError("no more files")

    with monkeypatch.context() as patched:
        patched.setattr("ezthrottle_provider.outbound.jobs.backends.embedded.HTTPTransport", fails)
        with pytest.raises(OSError, match="no more files"):
            clients()
    assert clients().waiting == 0


def test_status_429_blocks_only_requests_under_the_same_limit(clients: Clients, destination: API) -> None:
    async def refuse_one(request: web.Request) -> web.Response:
        return web.Response(status=429, headers={"Retry-After": "60"}) if request.path == "/busy" else web.Response()

    destination.always = refuse_one
    client = clients(destinations={"127.0.0.1": {"limits_per": ["path"]}})
    key = {"Authorization": "Bearer one-key"}
    client.submit_job(url=f"{destination.url}/busy", headers=key)
    until(lambda: destination.calls)
    assert client.queue_and_wait(f"{destination.url}/free", headers=key, timeout=5).ok


def test_repeatedly_rejected_job_does_not_block_others(clients: Clients, destination: API) -> None:
    refused = {"/blocked"}

    async def refuse_one(request: web.Request) -> web.Response:
        return web.Response(status=429, headers={"Retry-After": "1"}) if request.path in refused else web.Response()

    destination.always = refuse_one
    client = clients(rps=100)
    blocked = client.submit_job(url=f"{destination.url}/blocked", priority=9)["job_id"]
    until(lambda: destination.paths == ["/blocked"])
    for job in client.submit_many([{"url": f"{destination.url}/{number}"} for number in range(20)]):
        assert client.wait(job["job_id"], timeout=10).ok
    # The last jobs may still be in flight when it is retried.
    assert "/blocked" not in destination.paths[1:16]
    refused.clear()
    assert client.wait(blocked, timeout=10).ok


@stores("sqlite")
def test_judge_decides_between_retry_success_and_failure(clients: Clients, destination: API) -> None:
    verdicts = {b"busy": "refused", b"broken": "failed"}
    judge = {"judge": lambda status, headers, body: verdicts.get(body)}
    client = clients(destinations={"127.0.0.1": judge})
    destination.responses.extend([web.Response(text="busy"), web.Response(text="done"), web.Response(text="broken")])
    results = [client.queue_and_wait(destination.url, method="POST", timeout=10) for _ in range(2)]
    assert [(b"done", ""), (b"broken", "judged_failed")] == [(result.content, result.reason) for result in results]
    assert [True, False] == [result.ok for result in results]
