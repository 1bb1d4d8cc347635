"""Calls that block on a client, for the tests of closing it."""

import asyncio
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.outbound.http.models import Failure
from ezthrottle_provider.outbound.jobs.parsing import parse
from testsupport.helpers import until
from testsupport.outbound.fake_api import API

CLOSED = "the client (was|is) closed"


def in_an_hour() -> int:
    return int(time.time() * 1000) + 3_600_000


async def rate_limit_forever(request: web.Request) -> web.Response:
    """Respond with 429, or for ``/never`` not at all."""
    await asyncio.sleep(3600 if request.path == "/never" else 0)
    return web.Response(status=429, headers={"retry-after-ms": "50"})


@contextmanager
def in_threads(*calls: Callable[[], Any]) -> Iterator[list[Future[Any]]]:
    """Run each blocking call in a thread of its own."""
    with ThreadPoolExecutor(len(calls)) as pool:
        yield [pool.submit(call) for call in calls]


def assert_close_ends_blocked_calls(client: EZThrottle, destination: API) -> None:
    """Close a client while threads wait for its jobs, events and requests. Each of them must return or raise."""
    destination.always = rate_limit_forever
    job_id = client.submit_job(url=destination.url)["job_id"]
    kinds: list[str] = []
    calls = (
        lambda: kinds.extend(event.kind for event in client.events(job_id)),
        lambda: client.wait(job_id),
        lambda: client.queue_and_wait(destination.url, retry_at=in_an_hour()),
        lambda: client.call(parse({"url": f"{destination.url}/never"}), timeout=3600),
    )
    with in_threads(*calls) as (listens, waits, queued, called):
        until(lambda: kinds and client.waiting == 2 and "/never" in destination.paths)
        with in_threads(*[partial(client.close, grace=0.2)] * 2) as closed:  # the second waits until it is closed
            assert [None, None] == [one.result(60) for one in closed]
        listens.result(60)
        assert "closed" == kinds[-1]
        assert isinstance(called.exception(60) or called.result(), RuntimeError | Failure)
        for blocked in (waits, queued):
            with pytest.raises(RuntimeError, match=CLOSED):
                blocked.result(60)
    with pytest.raises(RuntimeError, match="the client is closed"):
        client.submit_job(url=destination.url)
    client.close()
