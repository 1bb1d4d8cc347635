"""An idempotency key identifies one job, which runs once however it is submitted."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider import EZThrottle, Step, StepType
from ezthrottle_provider.errors import IdempotencyError
from ezthrottle_provider.outbound.jobs import workflows
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients

pytestmark = pytest.mark.slow


def charge(destination: API, amount: int = 5) -> dict[str, Any]:
    return {"url": f"{destination.url}/charge", "method": "POST", "body": {"amount": amount}, "idempotent_key": "one"}


def frugal(destination: API, amount: int = 5) -> Step:
    step = Step().type(StepType.FRUGAL)
    for name, value in charge(destination, amount).items():
        getattr(step, name)(value)
    return step


async def slow(request: web.Request) -> web.Response:
    await asyncio.sleep(0.1)
    return web.Response(text=request.path)


def test_batch_with_one_key_for_two_requests_is_rejected_as_a_whole(client: EZThrottle, destination: API) -> None:
    with pytest.raises(IdempotencyError, match="in the same batch"):
        client.submit_many([charge(destination, 5), charge(destination, 9)])
    first, again = client.submit_many([charge(destination)] * 2)
    assert {**first, "duplicate": True} == again
    assert client.wait(first["job_id"], timeout=20).ok
    assert 1 == len(destination.calls)


def test_concurrent_submissions_become_one_job(client: EZThrottle, destination: API) -> None:
    with ThreadPoolExecutor(16) as pool:
        job_ids = list(pool.map(lambda _: client.submit_job(**charge(destination))["job_id"], range(64)))
    assert client.wait(job_ids[0], timeout=20).ok
    assert (1, 1) == (len(set(job_ids)), len(destination.calls))


def test_direct_call_of_a_step_is_sent_once(client: EZThrottle, destination: API) -> None:
    destination.always = slow
    step = frugal(destination).on_success(Step().url(f"{destination.url}/after"))
    with ThreadPoolExecutor(8) as pool:
        done = list(pool.map(lambda _: step.execute(client), range(8)))
    [first] = [one for one in done if "job_id" not in one]
    [job_id] = {one["job_id"] for one in done if one is not first}
    assert ("success", "/charge") == (first["status"], first["response"])
    assert "/charge" == client.wait(job_id, timeout=20).text
    assert client.wait(first["next"]["job_id"], timeout=20).ok
    assert job_id == client.submit_job(**charge(destination))["job_id"]
    with pytest.raises(IdempotencyError):
        frugal(destination, 9).execute(client)
    assert ["/charge", "/after"] == destination.paths


def test_rejected_direct_call_is_retried_as_the_same_job(clients: Clients, destination: API) -> None:
    client = clients(destinations={"127.0.0.1": {"idempotent": True}})
    destination.responses.append(web.Response(status=503))
    step = frugal(destination)
    receipt = step.execute(client)
    assert client.wait(receipt["job_id"], timeout=20).ok
    assert {**receipt, "status": "completed", "duplicate": True} == step.execute(client)
    assert 1 == len({call.headers["Idempotency-Key"] for call in destination.calls})
    assert 2 == len(destination.calls)


def test_unreported_direct_call_is_sent_by_an_engine(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = clients(destinations={"127.0.0.1": {"idempotent": True}})
    monkeypatch.setattr(workflows, "_REPORT_WITHIN_S", 0.0)
    monkeypatch.setattr(client, "call", lambda job, timeout: 1 / 0)  # as if the process had died in it
    started_at = time.time()
    with pytest.raises(ZeroDivisionError):
        frugal(destination).local_timeout(0.5).execute(client)
    until(lambda: destination.calls)
    assert time.time() - started_at >= 0.5


def test_step_is_deduplicated_through_the_engine_of_another_client(clients: Clients, destination: API) -> None:
    with ExitStack() as stack:
        owner = clients()
        second = stack.enter_context(clients())
        done = [frugal(destination).execute(one) for one in (second, second, owner)]
    assert ("success", True, True) == (done[0]["status"], done[1]["duplicate"], done[2]["duplicate"])
    assert owner.wait(done[1]["job_id"], timeout=20).ok
    assert 1 == len(destination.calls)
