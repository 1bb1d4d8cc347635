"""When short requests fill a concurrency limit, a worker gets its next job in advance, and the limit still holds."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.stores.redis.encoding import AssignedJob, raw_id
from tests.outbound.jobs.engine.redis_helpers import AUTH_HEADERS, shard_of
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients

pytestmark = [pytest.mark.parametrize("store_config", ["redis"], indirect=True), pytest.mark.slow]

MAX_CONCURRENT = 2
LIMITED = {"destinations": {"127.0.0.1": {"max_concurrent": MAX_CONCURRENT}}}


class ConcurrencyMeter:
    """Responds after 30 ms, or for a ``held`` path when its event is set, and records the peak concurrency."""

    def __init__(self) -> None:
        self.in_flight = self.peak = 0
        self.held: dict[str, threading.Event] = {}

    async def __call__(self, request: web.Request) -> web.Response:
        self.in_flight += 1
        self.peak = max(self.peak, self.in_flight)
        try:
            await asyncio.sleep(0.03)
            if request.path in self.held:
                await asyncio.to_thread(self.held[request.path].wait)
        finally:
            self.in_flight -= 1
        return web.Response()


@pytest.fixture
def meter(destination: API) -> Iterator[ConcurrencyMeter]:
    """The handler of the destination. It releases all held requests after the test."""
    handler = ConcurrencyMeter()
    destination.always = handler
    yield handler
    for held in handler.held.values():
        held.set()


def record_pipelined(client: EZThrottle) -> list[bytes]:
    """Return a list that collects the ids of the jobs that are pipelined at a worker."""
    shard = shard_of(client)
    found = list[bytes]()
    on_job = shard.subscription._on_job

    def record(message: bytes) -> None:
        if message[:1] == b"j":
            assigned = AssignedJob.decode(message)
            if any(assigned.predecessor):
                found.append(assigned.id)
        on_job(message)

    shard.subscription._on_job = record
    return found


def jobs(destination: API, number: int) -> list[dict[str, Any]]:
    return [{"url": f"{destination.url}/{n}", "headers": AUTH_HEADERS, "user_id": str(n % 3)} for n in range(number)]


def test_short_requests_are_pipelined_within_the_concurrency_limit(
    clients: Clients, destination: API, meter: ConcurrencyMeter
) -> None:
    workers = [clients(**LIMITED) for _ in range(4)]
    pipelined = [record_pipelined(client) for client in workers]
    for job in workers[0].submit_many(jobs(destination, 60)):
        assert workers[0].wait(job["job_id"], timeout=20).status_code == 200
    assert sum(map(len, pipelined)) > 30
    assert meter.peak == MAX_CONCURRENT
    assert len(destination.calls) == 60


def test_jobs_are_not_pipelined_at_a_low_rate(clients: Clients, destination: API, meter: ConcurrencyMeter) -> None:
    """The control: pipelined requests would be sent in a burst whenever two of their predecessors end together."""
    client = clients(rps=200, **LIMITED)
    pipelined = record_pipelined(client)
    for job in client.submit_many(jobs(destination, 20)):
        client.wait(job["job_id"], timeout=5)
    assert not pipelined


def test_job_pipelined_behind_a_stalled_request_is_requeued(
    clients: Clients, destination: API, meter: ConcurrencyMeter
) -> None:
    workers = [clients(**LIMITED) for _ in range(2)]
    held = meter.held["/20"] = threading.Event()
    receipts = workers[0].submit_many(jobs(destination, 40))
    for number, job in enumerate(receipts):
        if number != 20:
            assert workers[0].wait(job["job_id"], timeout=20).status_code == 200
    held.set()
    assert workers[0].wait(receipts[20]["job_id"], timeout=5).status_code == 200
    assert (meter.peak, len(destination.calls)) == (MAX_CONCURRENT, 40)


def test_resent_assignments_keep_their_pipeline_order(
    clients: Clients, destination: API, meter: ConcurrencyMeter
) -> None:
    client = clients(destinations={"127.0.0.1": {"max_concurrent": 1}})
    # The first request measures the latency.
    client.queue_and_wait(destination.url, headers=AUTH_HEADERS, timeout=5)
    shard = shard_of(client)
    on_job, shard.subscription._on_job = shard.subscription._on_job, lambda message: None
    receipts = client.submit_many(
        [{"url": destination.url, "headers": AUTH_HEADERS, "priority": level} for level in (1, 9)]
    )
    raw = [raw_id(job["job_id"]) for job in receipts]
    until(lambda: all(row.holder for row in shard.reader.rows(raw)))  # the later one first
    shard.subscription._on_job = on_job
    shard.subscription._catch_up()
    for job in receipts:
        assert client.wait(job["job_id"], timeout=5).status_code == 200
    assert meter.peak == 1


def test_cancelled_pipelined_job_is_not_sent(clients: Clients, destination: API, meter: ConcurrencyMeter) -> None:
    client = clients(destinations={"127.0.0.1": {"max_concurrent": 1}})
    # The first request measures the latency.
    client.queue_and_wait(destination.url, headers=AUTH_HEADERS, timeout=5)
    pipelined = record_pipelined(client)
    held = threading.Event()
    meter.held = {f"/{n}": held for n in range(3)}  # whichever is first
    receipts = [job["job_id"] for job in client.submit_many(jobs(destination, 3))]
    until(lambda: pipelined)
    cancelled = pipelined[0]
    assert client.cancel(cancelled.hex())
    held.set()
    for job_id in receipts:
        if raw_id(job_id) != cancelled:
            assert client.wait(job_id, timeout=5).status_code == 200
    assert len(destination.calls) == 3  # one was before


def test_lowered_concurrency_limit_applies_to_pipelined_jobs(
    clients: Clients, destination: API, meter: ConcurrencyMeter
) -> None:
    workers = [clients() for _ in range(2)]
    destination.responses.append(web.Response(headers={"X-EZTHROTTLE-MAX-CONCURRENT": "4"}))
    workers[0].queue_and_wait(destination.url, headers=AUTH_HEADERS, timeout=5)

    async def reset_peak(request: web.Request) -> web.Response:
        meter.peak = 0
        return await meter(request)

    lower = web.Response(headers={"X-EZTHROTTLE-MAX-CONCURRENT": "1"})
    # When the limit falls, four requests are in flight and four pipelined. More may start until all workers know.
    destination.responses.extend([*[meter] * 12, lower, *[meter] * 20, reset_peak])
    receipts = workers[0].submit_many(jobs(destination, 50))
    for job in receipts:
        assert workers[0].wait(job["job_id"], timeout=20).status_code == 200
    assert (1, 51) == (meter.peak, len(destination.calls))


@pytest.mark.extended
def test_pipelined_jobs_of_a_dead_worker_are_not_lost(
    clients: Clients, destination: API, meter: ConcurrencyMeter
) -> None:
    first = clients(**LIMITED)
    pipelined = record_pipelined(first)
    receipts = first.submit_many(jobs(destination, 60))
    until(lambda: len(pipelined) > 5)
    shard_of(first).batcher.post = lambda *_, **__: None  # type: ignore[method-assign]
    # Without heartbeats, the worker seems dead.
    shard_of(first).batcher.stop_worker()
    second = clients(**LIMITED)
    for job in receipts:
        assert second.wait(job["job_id"], timeout=10).status_code == 200
    assert len(destination.calls) <= 60 + 3 * MAX_CONCURRENT


def test_stopping_worker_requeues_its_pipelined_jobs(
    clients: Clients, destination: API, meter: ConcurrencyMeter
) -> None:
    first = clients(**LIMITED)
    second = clients(idle=True, **LIMITED)
    receipts = second.submit_many(jobs(destination, 30))
    until(lambda: len(destination.calls) > 10)
    first.close()
    third = clients(**LIMITED)
    for job in receipts:
        assert third.wait(job["job_id"], timeout=10).status_code == 200
    assert (meter.peak, len(destination.calls)) == (MAX_CONCURRENT, 30)
