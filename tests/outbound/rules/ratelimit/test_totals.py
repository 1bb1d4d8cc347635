"""``rps_total`` and ``budget_total``: one limit over all API keys, for jobs and transports."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import httpx
import pytest
import requests
from aiohttp import web

from ezthrottle_provider import EZThrottle, Throttle
from ezthrottle_provider.errors import OverBudgetError
from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.outbound.client_mode import adapters
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api
from testsupport.outbound.fixtures import Clients, stores

pytestmark = [
    stores("sqlite", "redis", extended=("cluster",)),
    pytest.mark.usefixtures("patient_redis"),
    pytest.mark.slow,
]


def limits(destination: API, **entry: Any) -> dict[str, Any]:
    return {"destinations": {destination.url.removeprefix("http://"): {"rps": 100, **entry}}}


def call(destination: API, key: object, **more: Any) -> dict[str, Any]:
    return {"url": f"{destination.url}/{key}", "headers": {"Authorization": f"Bearer token-{key}"}, **more}


def run(client: EZThrottle, *jobs: dict[str, Any]) -> list[Any]:
    return [client.wait(receipt["job_id"], timeout=60) for receipt in client.submit_many(list(jobs))]


def settled_calls(destination: API, expected: int) -> int:
    """Return the number of calls a moment after the expected ones have arrived."""
    until(lambda: len(destination.calls) >= expected)
    time.sleep(0.15)
    return len(destination.calls)


@pytest.fixture
def shared(store_config: dict[str, Any]) -> dict[str, Any]:
    """The options with which a transport shares the totals of the store's jobs."""
    if "namespace" not in store_config:
        return {}
    return {"redis_url": store_config["store"], "namespace": store_config["namespace"]}


def test_budget_holds_over_keys_and_a_restart(clients: Clients, destination: API) -> None:
    options = limits(destination, budget_total=["5/hour"])
    with clients(**options) as client:
        run(client, *(call(destination, key) for key in range(3)))
    clients(**options).submit_many([call(destination, key, method="POST") for key in range(3, 9)])
    assert 5 == settled_calls(destination, 5)


def test_each_tenant_has_its_own_total_even_with_one_key(clients: Clients, destination: API) -> None:
    store = clients(**limits(destination, budget_total=["1/hour"]))._backend.store  # type: ignore[union-attr]
    for number, tenant in enumerate(("a", "b"), 1):
        store.submit([Job(url=f"{destination.url}/{tenant}", tenant=tenant)] * 2)
        assert number == settled_calls(destination, number)
    assert ["/a", "/b"] == destination.paths


def test_waiting_for_the_total_starts_no_fallback(clients: Clients, destination: API) -> None:
    store = clients(**limits(destination, budget_total=["1/hour"]))._backend.store  # type: ignore[union-attr]
    with api() as other:
        store.submit([Job(url=destination.url, tenant="a", fallback_job=Job(url=other.url, tenant="a"))] * 2)
        assert (1, 0) == (settled_calls(destination, 1), settled_calls(other, 0))


def test_jobs_and_transports_share_a_budget(clients: Clients, destination: API, shared: dict[str, Any]) -> None:
    options = limits(destination, budget_total=["4/hour"])
    client = clients(**options)
    run(client, call(destination, "job"))

    async def get() -> None:
        async with httpx.AsyncClient(transport=AsyncEZThrottleTransport(**options, **shared), timeout=60) as http:
            await http.get(**call(destination, "async"))

    asyncio.run(get())
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(**options, **shared))
        session.get(**call(destination, "requests"))
    with httpx.Client(transport=EZThrottleTransport(answer_429=True, **options, **shared), timeout=600) as http:
        served, refused = (http.get(**call(destination, key)) for key in ("httpx", "one-more"))
    assert (200, 429) == (served.status_code, refused.status_code)
    assert 3000 < int(refused.headers["Retry-After"])

    client.close()
    adapters._pacers.clear()
    clients(**options).submit_job(**call(destination, "later"))
    assert 4 == settled_calls(destination, 4)


def test_reported_usage_is_refunded(clients: Clients, destination: API, shared: dict[str, Any]) -> None:
    options = limits(destination, budget_total=["100 tokens/hour"])
    usage = {"usage": {"prompt_tokens": 4, "completion_tokens": 1, "total_tokens": 5}}
    destination.responses.extend(web.json_response(usage) for _ in range(4))
    client = clients(**options)
    with httpx.Client(transport=EZThrottleTransport(**options, **shared), timeout=60) as http:
        for key in range(2):
            run(client, call(destination, key, cost={"tokens": 45}))
            http.get(**call(destination, key), extensions={"ezthrottle_cost": {"tokens": 45}})
        with pytest.raises(OverBudgetError):
            http.get(destination.url, extensions={"ezthrottle_cost": {"tokens": 101}})
    [result] = run(client, call(destination, 0, cost={"tokens": 101}))
    assert ("over_budget", 4) == (result.reason, len(destination.calls))


def test_resend_after_401_counts(clients: Clients, destination: API) -> None:
    tokens = iter(range(100))
    destination.responses.append(web.Response(status=401))
    client = clients(**limits(destination, budget_total=["2/hour"], headers=lambda *_: {"X-Token": str(next(tokens))}))
    run(client, call(destination, 0))
    client.submit_job(**call(destination, 1))
    assert 2 == settled_calls(destination, 2)


@pytest.mark.extended
def test_key_without_budget_leaves_the_total_to_others(clients: Clients, destination: API) -> None:
    client = clients(**limits(destination, budget=["1/hour"], budget_total=["3/hour"]))
    client.submit_many([call(destination, "heavy")] * 5)
    assert 1 == settled_calls(destination, 1)
    run(client, call(destination, "a"), call(destination, "b"))
    assert ["/a", "/b", "/heavy"] == sorted(destination.paths)


@pytest.mark.extended
def test_more_waiting_keys_than_a_worker_holds_block_no_other_host(clients: Clients, destination: API) -> None:
    client = clients(**limits(destination, budget_total=["1/hour"]))
    client.submit_many([call(destination, key) for key in range(1500)])
    with api() as other:
        run(client, call(other, 0))
    assert 1 == settled_calls(destination, 1)


@pytest.mark.timed
@pytest.mark.parametrize("own", [{"rps": 10}, {"budget": ["10/second"]}])
@pytest.mark.parametrize("sender", ["jobs", "transport"])
def test_keys_take_turns_within_both_limits(
    clients: Clients, destination: API, shared: dict[str, Any], sender: str, own: dict[str, Any]
) -> None:
    options = limits(destination, rps_total=25, max_concurrent=30, **own)
    calls = [call(destination, "heavy")] * 30 + [call(destination, key) for key in range(8)] * 5
    if sender == "jobs":
        run(clients(**options), *calls)
    else:
        transport = EZThrottleTransport(**options, **shared)
        with httpx.Client(transport=transport, timeout=60) as http, ThreadPoolExecutor(len(calls)) as threads:
            list(threads.map(lambda one: http.get(**one), calls))

    times = [one.at for one in destination.calls]
    heavy = [one.at for one in destination.calls if one.path == "/heavy"]
    assert 40 / 25 == pytest.approx(times[40] - times[0], rel=0.15)
    assert 0.95 < min(later - earlier for earlier, later in zip(heavy, heavy[10:], strict=False))
    assert 8 >= destination.paths[:40].count("/heavy")


def test_status_names_the_total_and_when_it_has_room(clients: Clients, destination: API) -> None:
    client = clients(**limits(destination, budget_total=["1/hour"]))
    run(client, call(destination, 0))
    job_id = client.submit_job(**call(destination, 1))["job_id"]

    def waits_an_hour_for_the_total() -> bool:
        status = client.status(job_id)
        return status.wait_reason == "total" and (status.wait_until or 0) / 1000 > time.time() + 3000

    until(waits_an_hour_for_the_total)
    until(lambda: [one.wait_reason for one in client.destinations()] == ["total"])


@pytest.mark.parametrize("limit", ["rps", "rps_total"])
@pytest.mark.parametrize("rps", [30_000, 1_000_000])
def test_a_very_high_rate_holds_nothing_back(clients: Clients, destination: API, shared, limit, rps) -> None:
    options = limits(destination, **{limit: rps})
    assert all(result.ok for result in run(clients(**options), *[call(destination, key) for key in range(5)]))
    with httpx.Client(transport=EZThrottleTransport(**options, **shared, max_wait=10)) as http:
        assert [200] * 5 == [http.get(**call(destination, 0)).status_code for _ in range(5)]


@pytest.mark.parametrize("limit", ["budget", "budget_total"])
@pytest.mark.parametrize(("method", "kind"), [("GET", "batch"), ("POST", "batch"), ("GET", "response")])
def test_the_usage_of_earlier_work_is_not_charged(
    clients: Clients, destination: API, shared, limit, method, kind
) -> None:
    options = limits(destination, **{limit: ["5000/minute", "100 tokens/hour"]})
    earlier = {"object": kind, "usage": {"input_tokens": 4_000_000, "output_tokens": 500_000}}
    client = clients(**options)
    destination.responses.extend(web.json_response(earlier) for _ in range(3))
    run(client, call(destination, 0, method=method))
    with httpx.Client(transport=EZThrottleTransport(**options, **shared, max_wait=3)) as http:
        http.request(method, **call(destination, 0))
        throttle = Throttle(**options, **shared, max_wait=3)
        send = partial(httpx.request, method, **call(destination, 0))
        throttle.call(destination.url, send, key="token-0", method=method)

        assert 200 == http.get(**call(destination, 0), extensions={"ezthrottle_cost": {"tokens": 30}}).status_code
        assert 200 == throttle.call(destination.url, send, key="token-0", cost={"tokens": 30}).status_code
    assert run(client, call(destination, 0, cost={"tokens": 30}))[0].ok
