"""Helpers for the tests of jobs that wait."""

import time
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider.outbound.client import EZThrottle
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import stores

PAUSE_S = 7200
KEY = {"Authorization": "Bearer the-key-of-the-app"}
all_stores = stores("sqlite", "redis", extended=("cluster",))
shared_stores = stores("redis", extended=("cluster",))


def rejection(pause_s: int = PAUSE_S) -> web.Response:
    return web.Response(status=429, headers={"Retry-After": str(pause_s)})


def submit(client: EZThrottle, to: API, **fields: Any) -> str:
    return str(client.submit_job(**{"url": f"{to.url}/lookup", "headers": KEY, **fields})["job_id"])


def is_paused(client: EZThrottle, at: API) -> bool:
    return any(one.paused_keys for one in client.destinations() if one.destination == at.url)


def pause(client: EZThrottle, at: API, pause_s: int = PAUSE_S, **fields: Any) -> str:
    """Have the API reject a job, and return the job's id once the pause is saved."""
    at.responses.append(rejection(pause_s))
    job_id = submit(client, at, **fields)
    until(lambda: client.status(job_id).tries and is_paused(client, at))
    return job_id


def wait_for_reason(client: EZThrottle, job_id: str, reason: str) -> None:
    until(lambda: reason == client.status(job_id).wait_reason)


def all_succeed(client: EZThrottle, *job_ids: str) -> bool:
    return all(client.wait(job_id, timeout=60).ok for job_id in job_ids)


def about(seconds: float) -> Any:
    return pytest.approx((time.time() + seconds) * 1000, abs=300_000)


def limits(**entry: Any) -> dict[str, Any]:
    return {"destinations": {"127.0.0.1": entry}}
