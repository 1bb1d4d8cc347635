"""A quota on failures while many logins run at once: correct ones get in, and wrong ones cannot exceed it."""

import asyncio

import httpx
import pytest
from fastapi import FastAPI, Request, Response

from ezthrottle_provider import ASGIFairQueue, Provider, set_customer_async
from ezthrottle_provider.testing import FakeClock

pytestmark = pytest.mark.slow

ROLLING = ["moving-window", "sliding-window-counter"]
STRATEGIES = ["fixed-window", *ROLLING]
IDENTITIES = {"app": {}, "resolve": {"resolve": lambda key: None}, "trust_keys": {"trust_keys": True}}


class Worker:
    """An app whose logins last until ``may_answer`` is set."""

    def __init__(self, strategy, **options):
        route = {"path": "/login", "quota": "3/15 minutes;9/hour", "quota_statuses": [401], "strategy": strategy}
        self.clock = FakeClock()
        self.provider = Provider(routes=[route], max_concurrent=64, clock=self.clock, headers=["ratelimit"], **options)
        self.runs = 0
        self.is_full = asyncio.Event()
        self.may_answer = asyncio.Event()
        app = FastAPI()
        app.post("/login")(self.check_password)
        self.transport = httpx.ASGITransport(ASGIFairQueue(app, provider=self.provider))

    async def check_password(self, request: Request, status: int, name: str):
        if name:
            await set_customer_async(request, name)
        self.runs += 1
        if self.runs >= 3:
            self.is_full.set()
        await self.may_answer.wait()
        return Response(status_code=status)

    async def log_in(self, status, name=""):
        async with httpx.AsyncClient(transport=self.transport, headers={"x-api-key": "k"}) as client:
            return await client.post(f"http://test/login?status={status}&name={name}")

    async def log_in_patiently(self, status, name=""):
        """Retry if told to within a second: on a busy machine, Redis may find an attempt too old to wait for."""
        for _ in range(2):
            response = await self.log_in(status, name)
            if not self.provider.config.redis_url or response.headers.get("retry-after") != "1":
                break
        return response.status_code

    async def start(self, number, status, name=""):
        self.runs = 0
        self.is_full.clear()
        self.may_answer.clear()
        logins = asyncio.gather(*(self.log_in_patiently(status, name) for _ in range(number)))
        await asyncio.wait_for(self.is_full.wait(), 30)
        return logins

    async def burst(self, number, status, name=""):
        logins = await self.start(number, status, name)
        self.may_answer.set()
        return sorted(await logins)


@pytest.fixture
async def make_worker(store_server):
    shared = {"redis_url": store_server.url, "namespace": store_server.fresh_namespace(), "secret": "s3cret-" * 8}
    workers = []

    def make(strategy, *, with_redis=False, **options):
        workers.append(Worker(strategy, **options, **(shared if with_redis else {})))
        return workers[-1]

    yield make
    for worker in workers:
        worker.provider.close()


@pytest.mark.parametrize("with_redis", [False, True])
@pytest.mark.parametrize("identity", IDENTITIES)
@pytest.mark.parametrize("strategy", STRATEGIES)
async def test_all_correct_logins_get_in_and_wrong_ones_keep_to_the_quota(make_worker, strategy, identity, with_redis):
    worker = make_worker(strategy, with_redis=with_redis, **IDENTITIES[identity])

    assert [200] * 12 == await worker.burst(12, 200)
    assert [401] * 3 + [429] * 9 == await worker.burst(12, 401)
    assert 3 == worker.runs
    assert 800 < int((await worker.log_in(200)).headers["retry-after"])


@pytest.mark.parametrize("strategy", STRATEGIES)
async def test_known_customer_gets_no_extra_guesses(make_worker, strategy):
    worker = make_worker(strategy)

    assert [200] * 12 == await worker.burst(12, 200, "acme")
    await worker.burst(12, 401)
    assert 3 == worker.runs


@pytest.mark.parametrize("strategy", STRATEGIES)
async def test_login_behind_stalled_ones_is_told_to_retry_in_a_second(make_worker, strategy):
    worker = make_worker(strategy, identify="ip")
    stalled = await worker.start(3, 200)
    worker.clock.advance(3)
    response = await worker.log_in(200)
    worker.may_answer.set()
    await stalled

    assert (429, "1") == (response.status_code, response.headers["retry-after"])
    assert ";r=0;t=1;" in response.headers["ratelimit"]


@pytest.mark.parametrize(("status", "expected"), [(200, 200), (401, 429)])
@pytest.mark.parametrize("strategy", ROLLING)
async def test_login_waits_for_the_attempts_of_another_worker(make_worker, strategy, status, expected):
    first, second = (make_worker(strategy, with_redis=True, trust_keys=True) for _ in range(2))
    second.may_answer.set()
    running = await first.start(3, status)
    waiting = asyncio.create_task(second.log_in_patiently(200))
    await asyncio.wait([waiting], timeout=0.1)
    assert 0 == second.runs

    first.may_answer.set()
    await running
    assert expected == await waiting
