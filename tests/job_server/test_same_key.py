"""An idempotency key identifies one request across all routes and servers."""

import asyncio
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest
from aiohttp import web

from tests.job_server.api_calls import events, forward, job, unwrap, wait_for_result
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, respond_when
from testsupport.outbound.fixtures import stores
from testsupport.outbound.job_server import Servers


async def charge(request: web.Request) -> web.Response:
    """Respond after a moment, with a status that the job server never uses itself."""
    await asyncio.sleep(0.1)
    return web.Response(status=402, headers={"X-Own": "yes"}, text=f"declined {(await request.read()).decode()}")


def summary_of(response: httpx.Response) -> tuple[int, str | None, str]:
    return response.status_code, response.headers.get("x-own"), response.text


DECLINED = (402, "yes", "declined 5")


@stores("sqlite", "redis", extended=("cluster",))
def test_a_repeated_proxy_request_gets_the_first_response(
    servers: Servers, destination: API, receiver: API, store_config: dict[str, Any]
) -> None:
    destination.always = charge
    first = servers()
    second = servers() if "namespace" in store_config else first  # only those in Redis are for several servers
    fields = job(destination, receiver, body="5")
    with ThreadPoolExecutor(6) as pool:
        together = list(pool.map(lambda number: (first, second)[number % 2].post("/proxy", json=fields), range(6)))
    assert [DECLINED] * 7 == [summary_of(response) for response in (*together, second.post("/proxy", json=fields))]
    other = first.post("/proxy", json=job(destination, receiver, body="9"))
    assert (422, True) == (other.status_code, "job_id" in other.json())
    assert [b"5"] == [call.body for call in destination.calls]
    assert summary_of(first.post("/proxy", json=job(destination, receiver, "another", body="5"))) == DECLINED
    assert 2 == len(destination.calls)
    assert [] == receiver.calls


def test_proxy_and_jobs_share_idempotency_keys(servers: Servers, destination: API, receiver: API) -> None:
    destination.always = charge
    server = servers()
    proxied = job(destination, receiver, "a", body="5")
    queued = job(destination, receiver, "b", body="5")
    assert summary_of(server.post("/proxy", json=proxied)) == DECLINED
    again = server.post("/jobs", json=proxied).json()
    assert (True, 402, "declined 5") == (again["duplicate"], again["response_status"], again["body"])
    assert 402 == wait_for_result(server, server.post("/jobs", json=queued).json()["job_id"])["response_status"]
    assert summary_of(server.post("/proxy", json=queued)) == DECLINED
    assert 2 == len(destination.calls)


@stores("sqlite", extended=("redis",))
def test_a_repeat_of_a_denied_proxy_request_gets_the_same_403(
    servers: Servers, destination: API, receiver: API
) -> None:
    server = servers(deny_hosts=["127.0.0.1"])
    rejected = [server.post("/proxy", json=job(destination, receiver)) for _ in range(2)]
    assert [403, 403] == [response.status_code for response in rejected]
    assert rejected[0].json() == rejected[1].json()


def test_a_repeat_of_a_queued_proxy_request_gets_its_result(servers: Servers, destination: API, receiver: API) -> None:
    destination.responses.append(web.Response(status=429, headers={"retry-after-ms": "300"}))
    server = servers()
    fields = job(destination, receiver)
    with server.stream("POST", "/proxy", json=fields) as response:
        names = [name for name, _ in events(response)]
    assert ("proxy_fallback", "completed") == (names[0], names[-1])
    assert (200, "/work") == ((again := server.post("/proxy", json=fields)).status_code, again.json()["path"])
    rejected, served = destination.calls
    assert served.at - rejected.at >= 0.3


def test_a_disconnected_client_gets_the_webhook_and_the_stored_response(
    servers: Servers, destination: API, receiver: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_left = threading.Event()
    destination.always = respond_when(has_left.is_set, 402)
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.engine.sending.result_handler.WEBHOOK_DELAY_MS", 100)
    server = servers()
    fields = job(destination, receiver, body="5")
    with pytest.raises(httpx.ReadTimeout):
        server.post("/proxy", json=fields, timeout=0.2)
    time.sleep(0.2)  # the server notices
    has_left.set()
    until(lambda: receiver.calls)
    assert summary_of(server.post("/proxy", json=fields)) == (402, None, "done")
    assert 1 == len(destination.calls)


def test_proxy_requests_to_one_destination_run_concurrently(
    servers: Servers, destination: API, receiver: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    together = asyncio.Barrier(5)

    async def meet(_: web.Request) -> web.Response:
        await together.wait()
        return web.Response(text="all are here")

    destination.always = meet
    server = servers(destinations={"127.0.0.1": {"max_concurrent": 5}})
    with ThreadPoolExecutor(5) as pool:
        keys = [job(destination, receiver, str(number)) for number in range(5)]
        responses = list(pool.map(lambda fields: server.post("/proxy", json=fields).text, keys))
    assert ["all are here"] * 5 == responses


@stores("sqlite", extended=("redis",))
@pytest.mark.parametrize("path", ["/jobs", "/proxy"])
def test_the_idempotency_key_may_be_a_header(servers: Servers, destination: API, receiver: API, path: str) -> None:
    server = servers()
    key = {"Idempotency-Key": "order-17"}
    fields = job(destination, receiver, "")
    assert 400 == server.post(path, json=fields).status_code
    done = [server.post(path, json=fields, headers=key) for _ in range(2)]
    assert all(response.is_success for response in done)
    assert 422 == server.post(path, json=job(destination, receiver, "", body="other"), headers=key).status_code
    assert 422 == server.post(path, json=job(destination, receiver, "order-17", body="other")).status_code
    until(lambda: destination.calls)
    assert 1 == len(destination.calls)


@stores("sqlite", extended=("redis",))
def test_the_hosted_api_accepts_the_idempotency_key_header(servers: Servers, destination: API) -> None:
    server = servers()
    fields = {"url": destination.url, "method": "POST", "body": "5"}
    status, first = unwrap(forward(server, "/api/v1/jobs", body={**fields, "idempotentKey": "order-17"}))
    envelope = {"method": "POST", "target_url": "/api/v1/jobs", "body": json.dumps({**fields, "body": "9"})}
    outside = server.post("/api/v1/proxy", json=envelope, headers={"Idempotency-Key": "order-17"})
    inside = server.post("/api/v1/proxy", json={**envelope, "headers": {"idempotency-key": "order-17"}})
    assert [201, 422, 422] == [status, unwrap(outside)[0], unwrap(inside)[0]]
    assert 200 == wait_for_result(server, first["job_id"])["response_status"]
    assert 1 == len(destination.calls)
