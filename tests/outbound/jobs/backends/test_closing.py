"""Closing a client ends every call that is blocked on it, with any backend."""

import asyncio
import json
import subprocess
import sys
import time
from math import inf
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider import AsyncEZThrottle, EZThrottle
from tests.outbound.jobs.backends.blocked_calls import (
    CLOSED,
    assert_close_ends_blocked_calls,
    in_threads,
    rate_limit_forever,
)
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api, respond_when
from testsupport.outbound.fixtures import Clients, stores

WAITING = """
import json, sys, threading, time
from ezthrottle_provider import EZThrottle

client = EZThrottle(**json.loads(sys.argv[1]))
job = client.submit_job(url="http://127.0.0.1:1", retry_at=int(time.time() * 1000) + 3_600_000)["job_id"]
threading.Thread(target=client.wait, args=(job,), daemon=True).start()
while not client._backend.engine.events.has_listeners:
    time.sleep(0.01)
"""


@stores("sqlite", "redis", extended=("cluster",))
def test_close_ends_all_blocked_calls(client: EZThrottle, destination: API) -> None:
    assert_close_ends_blocked_calls(client, destination)


def test_close_of_idle_client_ends_a_wait(clients: Clients, destination: API) -> None:
    client = clients(idle=True)
    with in_threads(lambda: client.wait(client.submit_job(url=destination.url)["job_id"])) as (waits,):
        until(lambda: client.waiting == 1)
        client.close()
        with pytest.raises(RuntimeError, match=CLOSED):
            waits.result(60)


def test_result_that_arrives_during_shutdown_is_returned(client: EZThrottle, destination: API) -> None:
    destination.always = respond_when(lambda: client._backend.engine._jobs._draining)
    with in_threads(lambda: client.queue_and_wait(destination.url)) as (waits,):
        until(lambda: destination.calls)
        client.close(grace=60)
        assert "done" == waits.result(60).text


@pytest.mark.parametrize("from_other_loop", [False, True])
async def test_close_from_any_event_loop_ends_waiting_tasks(
    store_config: dict[str, Any], destination: API, from_other_loop: bool
) -> None:
    destination.always = rate_limit_forever
    client = AsyncEZThrottle(**store_config, allow_private=True)
    job_id = (await client.submit_job(url=destination.url))["job_id"]
    got_event, kinds = asyncio.Event(), []

    async def listen() -> None:
        async for event in client.events(job_id):
            kinds.append(event.kind)
            got_event.set()

    waits, listens = asyncio.create_task(client.wait(job_id)), asyncio.create_task(listen())
    async with asyncio.timeout(60):
        await got_event.wait()
        if from_other_loop:
            await asyncio.to_thread(lambda: asyncio.run(client.close()))
        else:
            await asyncio.gather(client.close(), client.close())
        with pytest.raises(RuntimeError, match=CLOSED):
            await waits
        await listens
    assert "closed" == kinds[-1]


@pytest.mark.extended
@stores("sqlite", "redis")
def test_interpreter_exits_cleanly_while_a_thread_waits(store_config: dict[str, Any]) -> None:
    command = [sys.executable, "-c", WAITING, json.dumps(store_config)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert 0 == done.returncode
    assert "Traceback" not in done.stderr


def test_wait_raises_when_server_rejects_the_event_stream() -> None:
    times = dict.fromkeys(("created_at", "tries", "next_at", "ended_at", "response_status"), 0)
    texts = {"job_id": "a", "status": "queued", "method": "GET", "url": "", "user_id": "", "reason": ""}
    waiting = {"status": {**texts, **times, "delivery": "none"}, "ending": None}

    async def respond(request: web.Request) -> web.Response:
        # As if the key of the client was deleted after the job was found.
        return web.Response(status=401) if request.path.endswith("/events") else web.json_response(waiting)

    with api() as server, EZThrottle(url=server.url) as client:
        server.always = respond
        with pytest.raises(RuntimeError, match="status 401"):
            client.wait("a", 60)


@stores("sqlite", "redis", extended=("cluster",))
@pytest.mark.parametrize(("grace", "reason"), [(30, ""), (0, "outcome_unknown")])
def test_post_in_flight_at_shutdown_is_never_sent_twice(
    clients: Clients, destination: API, grace: float, reason: str
) -> None:
    client = clients(grace=0.1)
    ends_at = inf
    destination.always = respond_when(lambda: time.monotonic() > ends_at)
    job_id = client.submit_job(url=destination.url, method="POST")["job_id"]
    until(lambda: destination.calls)
    ends_at = time.monotonic() + (0.3 if grace else inf)
    client.close(grace=grace)
    assert (reason, 1) == (clients().wait(job_id, 30).reason, len(destination.calls))


def test_close_does_not_wait_for_a_job_that_awaits_its_budget(clients: Clients, destination: API) -> None:
    client = clients(destinations={"127.0.0.1": {"budget": ["10 tokens/hour"]}})
    first, second = (client.submit_job(url=destination.url, cost={"tokens": 8})["job_id"] for _ in range(2))
    client.wait(first, 30)
    until(lambda: client._backend.engine._jobs._awaiting_budget)
    with in_threads(lambda: client.close(grace=3600)) as (closed,):
        closed.result(30)
    assert ("queued", 1) == (clients(idle=True).status(second).status, len(destination.calls))


def test_jobs_are_accepted_while_the_engine_drains(clients: Clients, destination: API) -> None:
    receipts: list[dict[str, Any]] = []
    destination.always = respond_when(lambda: receipts)
    first, second = clients(grace=60), clients(idle=True)
    first.submit_job(url=destination.url)
    until(lambda: destination.calls)
    with in_threads(first.close):
        until(lambda: first._backend.engine._jobs._draining)
        receipts.append(second.submit_job(url=destination.url))
    assert ("queued", 1) == (receipts[0]["status"], len(destination.calls))
