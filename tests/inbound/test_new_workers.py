"""A plan holds on a worker that knows neither a key's owner, nor its usage, nor what a route costs."""

import asyncio
import threading
from collections import Counter
from contextlib import ExitStack, closing

import pytest
from fastapi import APIRouter, Depends, FastAPI, Request
from starlette.authentication import AuthCredentials, AuthenticationBackend, SimpleUser
from starlette.middleware.authentication import AuthenticationMiddleware

from ezthrottle_provider import ASGIFairQueue, Customer, Provider, set_cost, set_customer, set_customer_async
from starlette_ezthrottle import FairQueueMiddleware, policy
from testsupport.helpers import soon
from testsupport.inbound.asgi_calls import Exchange, hello
from testsupport.virtual_time import VirtualLoop

FREE = {"free": {"max_concurrent": 2}}
WORK_S = 3.0


class Work:
    """Records how many requests have run at once."""

    def __init__(self):
        self.running = self.most = 0

    async def __call__(self):
        self.running += 1
        self.most = max(self.most, self.running)
        await asyncio.sleep(WORK_S)
        self.running -= 1


def named_by(scope):
    name, _, _ = dict(scope["headers"])[b"authorization"].decode().partition(".")
    return Customer(name, tier="free")


def request(key, path="/work"):
    return Exchange(path, headers=[(b"authorization", key.encode())])


def statuses_of(make_app, exchanges, *, gap_s=0.2, **options):
    async def send():
        tasks = []
        for exchange in exchanges:
            tasks.append(exchange.start(app))
            await asyncio.sleep(gap_s)
        await asyncio.gather(*tasks)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        provider = Provider(clock=runner.get_loop().time, **{"max_wait": 60, **options})
        with closing(provider):
            app = make_app(provider)
            runner.run(send())
    return [exchange.status for exchange in exchanges]


def naming_app(work, *, before=lambda scope: None, lookup_s=0.01):
    async def app(scope, receive, send):
        await asyncio.sleep(lookup_s)
        before(scope)
        await asyncio.sleep(lookup_s)
        await set_customer_async(scope, named_by(scope))
        await work()
        await hello(scope, receive, send)

    return lambda provider: ASGIFairQueue(app, provider=provider)


def test_a_plans_limit_holds_from_a_keys_first_wave():
    work = Work()
    assert [200] * 9 == statuses_of(naming_app(work), [request("acme") for _ in range(9)], tiers=FREE)
    assert 2 == work.most


def test_requests_that_start_before_the_first_is_named_wait_in_set_customer():
    work = Work()
    assert [200] * 9 == statuses_of(naming_app(work), [request("acme") for _ in range(9)], gap_s=0, tiers=FREE)
    assert 2 == work.most


async def test_more_first_requests_than_threads_wait_in_set_customer_and_leave_others_a_thread():
    app = FastAPI()
    provider = Provider(tiers=FREE, max_wait=60)
    app.add_middleware(FairQueueMiddleware, provider=provider)
    may_name = threading.Event()
    may_end = threading.Event()
    running = []

    @app.get("/work")
    def work(request: Request):
        may_name.wait(30)
        set_customer(request, named_by(request.scope))
        running.append(request)
        may_end.wait(30)

    app.get("/other")(lambda: None)
    with closing(provider):
        wave = [request("acme").start(app) for _ in range(60)]
        await soon(lambda: 60 == provider.runtime.gate.scheduler.pools["default"].in_flight)
        may_name.set()
        try:
            await soon(lambda: 58 == len(provider.runtime.queueing.held_by_named))
            assert 200 == (await request("globex", "/other").through(app)).status
            assert 2 == len(running)
        finally:
            may_end.set()
        assert [200] * 60 == [exchange.status for exchange in await asyncio.gather(*wave)]


def test_resolve_is_exact():
    async def resolve(key):
        return Customer(key, tier="free")

    work = Work()
    options = {"tiers": FREE, "identify": "header:authorization", "resolve": resolve}
    statuses_of(naming_app(work), [request("acme") for _ in range(9)], gap_s=0, **options)
    assert 2 == work.most


def test_a_new_token_does_not_escape():
    work = Work()
    statuses_of(naming_app(work), [request(f"acme.{number // 5}") for number in range(10)], tiers=FREE)
    assert 2 == work.most


def test_a_handler_that_names_a_user_and_then_its_organisation_has_one_customer():
    work = Work()
    app = naming_app(work, before=lambda scope: set_customer(scope, "anna"))
    assert [200] * 30 == statuses_of(app, [request("acme") for _ in range(30)], gap_s=1.0, tiers=FREE)
    assert 2 == work.most


def test_a_user_of_the_framework_has_its_limit_from_the_first_wave():
    class Backend(AuthenticationBackend):
        async def authenticate(self, connection):
            return AuthCredentials(), SimpleUser("anna")

    def app_of(provider):
        app = FastAPI()
        app.get("/work")(work.__call__)
        app.add_middleware(AuthenticationMiddleware, backend=Backend())
        app.add_middleware(FairQueueMiddleware, provider=provider)
        return app

    work = Work()
    statuses_of(app_of, [request("anna") for _ in range(9)], tiers={"default": {"max_concurrent": 2}})
    assert 2 == work.most


# -- a route's limit

ONE_AT_A_TIME = {"routes": [{"path": "/work", "max_concurrent": 1}]}


def test_a_routes_limit_holds_for_a_key_whose_owner_is_not_known():
    work = Work()
    assert [200] * 9 == statuses_of(naming_app(work), [request("acme") for _ in range(9)], gap_s=0, **ONE_AT_A_TIME)
    assert 1 == work.most


def test_new_customers_behind_one_address_do_not_share_a_routes_limit():
    work = Work()
    exchanges = [request(f"customer{number}") for number in range(9)]
    assert [200] * 9 == statuses_of(naming_app(work), exchanges, gap_s=0, max_wait=0, **ONE_AT_A_TIME)


def test_made_up_keys_share_the_limit_of_their_address():
    async def app(scope, receive, send):
        if scope["path"] == "/work":
            await work()
        await hello(scope, receive, send)

    work = Work()
    exchanges = [request("first", "/other"), *(request(f"invented{number}") for number in range(5))]
    statuses_of(lambda provider: ASGIFairQueue(app, provider=provider), exchanges, **ONE_AT_A_TIME)
    assert 1 == work.most


def test_the_rejection_concerns_only_the_route():
    _, second = exchanges = [request("acme"), request("acme")]
    assert [200, 429] == statuses_of(naming_app(Work()), exchanges, max_wait=0, **ONE_AT_A_TIME)
    assert b"route" == second.headers[b"x-ezthrottle-scope"]
    assert b"more requests at a time" in second.body


@pytest.mark.parametrize("enforce", [False, ["/other"]])
def test_a_routes_limit_delays_nobody_unless_it_is_enforced(enforce):
    work = Work()
    statuses_of(naming_app(work), [request("acme") for _ in range(4)], enforce=enforce, **ONE_AT_A_TIME)
    assert 4 == work.most


def test_the_limit_of_a_router_is_for_its_routes_together_and_that_of_a_route_holds_too():
    def app_of(provider):
        async def export():
            await asyncio.gather(exports(), both())

        router = APIRouter(dependencies=[Depends(policy(max_concurrent=3))])
        router.get("/export", dependencies=[Depends(policy(max_concurrent=1, quota="100/hour"))])(export)
        router.get("/report")(both.__call__)
        app = FastAPI()
        app.include_router(router)
        app.add_middleware(FairQueueMiddleware, provider=provider)
        return app

    exports, both = Work(), Work()
    exchanges = [Exchange(path, key=b"acme") for path in ["/export"] * 4 + ["/report"] * 4]
    assert [200] * 8 == statuses_of(app_of, exchanges, gap_s=0, trust_keys=True)
    assert (1, 3) == (exports.most, both.most)


@pytest.mark.parametrize("amount", [0, -1, 1.5, "one", True])
def test_policy_rejects_a_limit_that_is_no_count(amount):
    with pytest.raises(ValueError, match="max_concurrent"):
        policy(max_concurrent=amount)


# -- tokens, with Redis


class Replicas(ExitStack):
    def __init__(self, server):
        super().__init__()
        self.may_end = asyncio.Event()
        self.started = Counter()
        self._options = {"redis_url": server.url, "secret": "s" * 32, "namespace": server.fresh_namespace()}

    def start(self, quota="5000 tokens/month"):
        provider = Provider(tiers={"free": {"quota": quota}}, headers=["x-ratelimit"], **self._options)
        return ASGIFairQueue(self._app, provider=self.enter_context(closing(provider)))

    async def _app(self, scope, receive, send):
        await set_customer_async(scope, named_by(scope))
        self.started[scope["path"]] += 1
        await self.may_end.wait()
        if scope["path"] == "/chat":
            set_cost(scope, {"tokens": 5000})
        await hello(scope, receive, send)

    async def use_up(self):
        old = self.start()
        self.may_end.set()
        await request("acme", "/chat").through(old)
        old.provider.close()
        self.may_end.clear()
        self.started.clear()

    async def wave(self, app, path):
        """Send twenty requests at once, and return their statuses."""
        exchanges = [request("acme", path) for _ in range(20)]
        tasks = [exchange.start(app) for exchange in exchanges]
        await soon(lambda: self.started[path] or all(task.done() for task in tasks))
        self.may_end.set()
        await asyncio.gather(*tasks)
        return Counter(exchange.status for exchange in exchanges)


@pytest.fixture
def replicas(own_server, patient_sync):
    with Replicas(own_server) as replicas:
        yield replicas


async def test_a_new_replica_serves_no_call_to_a_route_that_another_has_seen_use_tokens(replicas):
    await replicas.use_up()
    assert {429: 20} == await replicas.wave(replicas.start(), "/chat")


async def test_the_first_calls_ever_do_not_all_run_before_a_cost_is_known(replicas):
    assert {200: 1, 429: 19} == await replicas.wave(replicas.start(), "/chat")


async def test_a_new_replica_expects_the_mean_cost_that_another_has_seen(replicas):
    replicas.may_end.set()
    await request("acme", "/chat").through(replicas.start("20000 tokens/month"))
    replicas.may_end.clear()

    new = replicas.start("20000 tokens/month")
    tasks = [request("acme", "/chat").start(new) for _ in range(20)]
    await soon(lambda: 17 == sum(task.done() for task in tasks))
    assert 1 + 3 == replicas.started["/chat"]
    replicas.may_end.set()
    await asyncio.gather(*tasks)


async def test_a_replica_that_knows_the_route_serves_none(replicas):
    await replicas.use_up()
    new = replicas.start()
    replicas.may_end.set()
    await request("globex", "/chat").through(new)
    assert {429: 20} == await replicas.wave(new, "/chat")


async def test_a_route_without_tokens_stays_open_on_a_new_replica(replicas):
    await replicas.use_up()
    assert {200: 20} == await replicas.wave(replicas.start(), "/invoices")


async def test_calls_that_wait_for_each_other_all_run_although_no_cost_is_known(replicas, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.inbound.quotas.estimates._MAX_WAIT_FOR_MEAN_S", 0.1)
    new = replicas.start()
    tasks = [request("acme", "/chat").start(new) for _ in range(20)]
    await soon(lambda: 20 == replicas.started["/chat"])
    replicas.may_end.set()
    await asyncio.gather(*tasks)


async def test_a_new_worker_states_the_right_remainder_in_its_first_response(replicas):
    replicas.may_end.set()
    old = replicas.start("100/month")
    for _ in range(90):
        await request("acme").through(old)
    old.provider.credit("acme", 5)
    old.provider.close()

    new = replicas.start("100/month")
    await request("globex").through(new)
    response = await request("acme").through(new)
    assert b"14" == response.headers[b"x-ratelimit-remaining"]
