"""A worker whose event loop is blocked leaves the shared slots to the others, and serves its queue afterwards."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from ezthrottle_provider import ASGIFairQueue, Customer, Provider, WSGIFairQueue
from testsupport.helpers import until

pytestmark = pytest.mark.slow

SLOTS = 2
QUEUED = 6
LIMITS = {
    "a total": {"max_concurrent_total": SLOTS},
    "a customer's limit": {"tiers": {"default": {"max_concurrent": SLOTS}}},
    "a route's limit": {"routes": [{"path": "/", "max_concurrent": SLOTS}]},
}


async def answer(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body"})


async def get_async(provider):
    messages = asyncio.Queue()
    scope = {"type": "http", "method": "GET", "path": "/", "headers": [(b"x-api-key", b"acme")], "client": None}
    await ASGIFairQueue(answer, provider=provider)(scope, asyncio.Queue().get, messages.put)
    return messages.get_nowait()["status"]


def get(provider, work):
    def app(environ, start_response):
        work()
        start_response("200 OK", [])
        return []

    statuses = []
    environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_X_API_KEY": "acme"}
    WSGIFairQueue(app, provider=provider)(environ, lambda status, *_: statuses.append(status)).close()
    return statuses


@pytest.mark.parametrize("limit", LIMITS)
def test_slots_that_come_free_just_after_the_loop_blocks_go_to_other_workers(own_server, tmp_path, limit):
    def start(name):
        url = f"{own_server.url}?socket_timeout=5"
        options = {"secret": "the secret of the processes of this test", "reserve": False, "max_wait": 20}
        return closing(
            Provider(redis_url=url, state_dir=str(tmp_path / name), resolve=Customer, **options, **LIMITS[limit])
        )

    all_run = threading.Barrier(SLOTS + 1, timeout=10)
    is_blocked = threading.Event()
    may_go_on = threading.Event()

    async def queue_and_block(provider):
        requests = asyncio.gather(*(get_async(provider) for _ in range(QUEUED)))
        await asyncio.to_thread(until, lambda: provider.runtime.gate.scheduler.backlog.count == QUEUED)
        is_blocked.set()
        may_go_on.wait(15)
        return await requests

    with start("blocked") as blocked, start("healthy") as healthy, ThreadPoolExecutor(SLOTS + 1) as threads:
        first = [threads.submit(get, healthy, lambda: (all_run.wait(), is_blocked.wait(10))) for _ in range(SLOTS)]
        all_run.wait()
        queued = threads.submit(asyncio.run, queue_and_block(blocked))
        assert [["200 OK"]] * SLOTS == [one.result() for one in first]
        until(lambda: blocked.runtime.gate.poll_asked_at is not None)

        later = [threads.submit(get, healthy, all_run.wait) for _ in range(SLOTS)]
        all_run.wait()
        assert 0 == blocked.runtime.gate.scheduler.pools["default"].in_flight
        may_go_on.set()
        assert [["200 OK"]] * SLOTS == [one.result() for one in later]
        assert [200] * QUEUED == queued.result()
