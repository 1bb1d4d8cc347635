"""A quota on wrong keys rejects no valid customer, and parallel guesses at a second factor cannot exceed it."""

import asyncio

import httpx
import pytest
from fastapi import FastAPI, Request, Response

from ezthrottle_provider import ASGIFairQueue, Provider, set_customer, set_customer_async
from ezthrottle_provider.testing import FakeClock

pytestmark = pytest.mark.slow

QUOTA = 3
MANY = 8
METHODS = ["GET", "POST"]


class Api:
    """Names the customer of each key but "wrong". Then a request stays until ``may_answer`` is set, if it is slow."""

    def __init__(self, strategy, *, names_async=True, **options):
        guard = {"quota": f"{QUOTA}/hour", "quota_statuses": [401], "strategy": strategy}
        routes = [{"path": "/api/code", **guard}, {"path": "/api/*", **guard}]
        self.clock = FakeClock()
        self.provider = Provider(routes=routes, max_concurrent=64, clock=self.clock, **options)
        self.names_async = names_async
        self.running = 0
        self.has_started = asyncio.Event()
        self.may_answer = asyncio.Event()
        app = FastAPI()
        app.api_route("/api/{name}", methods=METHODS)(self.serve)
        self.transport = httpx.ASGITransport(ASGIFairQueue(app, provider=self.provider))

    async def serve(self, request: Request, status: int, is_slow: bool):
        key = request.headers["x-api-key"]
        if key == "wrong":
            return Response(status_code=401)
        if self.names_async:
            await set_customer_async(request, key)
        else:
            set_customer(request, key)
        if is_slow:
            self.running += 1
            self.has_started.set()
            await self.may_answer.wait()
        return Response(status_code=status)

    async def ask(self, method, name, status=200, *, key="anna", is_slow=False):
        async with httpx.AsyncClient(transport=self.transport, headers={"x-api-key": key}) as client:
            response = await client.request(method, f"http://test/api/{name}?status={status}&is_slow={is_slow}")
        return response.status_code

    async def prove(self, method, name, key="anna"):
        assert [200] * 3 == [await self.ask(method, name, key=key) for _ in range(3)]

    async def start(self, method, name, status=200, *, running=QUOTA):
        """Send many slow requests, and return when this many of them run."""
        self.running = 0
        self.may_answer.clear()
        requests = []
        async with asyncio.timeout(30):
            # One at a time, because each is an attempt of its address until the app names the customer.
            for number in range(1, MANY + 1):
                self.has_started.clear()
                requests.append(asyncio.create_task(self.ask(method, name, status, is_slow=True)))
                if number <= running:
                    await self.has_started.wait()
        return requests

    async def finish(self, requests):
        # If nothing held the other requests back, this would let them run.
        await asyncio.wait(requests, timeout=0.05)
        self.may_answer.set()
        return sorted(await asyncio.gather(*requests))


@pytest.fixture(params=["fixed-window", "moving-window", "fixed-window in Redis", "moving-window in Redis"])
async def make_api(request, store_server, patient_sync):
    strategy, _, store = request.param.partition(" in ")
    shared = {"redis_url": store_server.url, "namespace": store_server.fresh_namespace(), "secret": "s3cret-" * 8}
    apis = []

    def make(**options):
        apis.append(Api(strategy, **options, **(shared if store else {})))
        return apis[-1]

    yield make
    for api in apis:
        api.provider.close()


@pytest.mark.parametrize("name", ["report", "code"])
@pytest.mark.parametrize("method", METHODS)
async def test_a_new_customer_waits_for_its_slow_requests_and_is_not_rejected(make_api, method, name):
    api = make_api()
    reports = await api.start(method, name)
    api.clock.advance(10)
    page = asyncio.create_task(api.ask(method, name))
    assert [200] * (MANY + 1) == await api.finish([*reports, page])


@pytest.mark.parametrize("options", [{}, {"trust_keys": True}, {"names_async": False}])
async def test_all_reads_of_a_proven_route_run_at_once(make_api, options):
    api = make_api(**options)
    await api.prove("GET", "report")
    reports = await api.start("GET", "report", running=MANY)
    assert 200 == await api.ask("GET", "items")
    assert [200] * MANY == await api.finish(reports)


async def test_reads_that_cannot_wait_need_no_proof(make_api):
    api = make_api(names_async=False)
    assert [200] * MANY == await api.finish(await api.start("GET", "report", running=MANY))


async def test_wrong_keys_are_limited_beside_a_proven_route(make_api):
    api = make_api()
    await api.prove("GET", "report")
    assert [401] * QUOTA + [429] == [await api.ask("GET", "report", key="wrong") for _ in range(QUOTA + 1)]


@pytest.mark.parametrize("method", METHODS)
async def test_a_second_factor_under_a_wide_quota_is_guarded_whatever_else_has_succeeded(make_api, method):
    api = make_api()
    await api.prove(method, "report")
    await api.prove(method, "verify", key="mallory")
    assert [401] * QUOTA + [429] * (MANY - QUOTA) == await api.finish(await api.start(method, "verify", 401))
    assert QUOTA == api.running


@pytest.mark.parametrize(("method", "name"), [("GET", "code"), ("POST", "code"), ("POST", "verify")])
async def test_a_second_factor_that_is_posted_or_has_its_own_quota_is_guarded_after_right_codes(make_api, method, name):
    api = make_api()
    await api.prove(method, name)
    assert [401] * QUOTA + [429] * (MANY - QUOTA) == await api.finish(await api.start(method, name, 401))
    assert QUOTA == api.running


async def test_a_failure_on_a_proven_route_counts_and_ends_the_proof_for_good(make_api):
    api = make_api()
    await api.prove("GET", "verify")
    assert 401 == await api.ask("GET", "verify", 401)
    await api.prove("GET", "verify")

    left = QUOTA - 1
    guesses = await api.start("GET", "verify", 401, running=left)
    assert [401] * left + [429] * (MANY - left) == await api.finish(guesses)
    assert left == api.running
