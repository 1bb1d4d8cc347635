"""Ordinary apps without ``resolve``: customer identity, quotas, the off switch and deletion of customers."""

import asyncio
import time
from collections import Counter
from datetime import UTC, datetime

import httpx
import pytest
from click.testing import CliRunner
from fastapi import Depends, FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from flask import Flask, abort, request
from starlette.testclient import TestClient

from ezthrottle_provider import Customer, Provider, set_cost, set_customer, take_quota, take_quota_async
from ezthrottle_provider.cli import main
from ezthrottle_provider.instrumentation import QuotaNearlyUsed
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware
from testsupport.helpers import until
from testsupport.inbound.usage_rows import usage_of

pytestmark = pytest.mark.slow

USERS = {"Bearer anna-1": 41, "Bearer anna-2": 41, "Bearer ben": 42}
SECRET = "5f2b8c1d9e7a4b6c8d0e2f4a6b8c0d1e3f5a7b9c"


@pytest.fixture(autouse=True)
def _temporary_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def fast_api(provider, *, names=True, work=None):
    app = FastAPI()

    async def user(request: Request):
        found = USERS.get(request.headers.get("authorization"))
        if found is None:
            raise HTTPException(401)
        if names:
            set_customer(request, found)

    @app.get("/items", dependencies=[Depends(user)])
    async def items():
        return work and await work()

    @app.get("/signup", dependencies=[Depends(user)])
    async def sign_up(request: Request):
        await take_quota_async(request, {"signups": 1})
        set_cost(request, {"signups": 1})

    @app.get("/public")
    async def public():
        pass

    @app.middleware("http")
    async def inner(request, call_next):
        return await call_next(request)

    app.add_middleware(FairQueueMiddleware, provider=provider)
    return app


def flask_app(provider):
    app = Flask(__name__)
    FairQueue(app, provider=provider)

    @app.before_request
    def user():
        set_customer(request, USERS.get(request.headers.get("authorization")) or abort(401))

    app.get("/items")(lambda: "")

    @app.get("/signup")
    def sign_up():
        take_quota(request, {"signups": 1})
        set_cost(request, {"signups": 1})
        return ""

    return app


def requester(client):
    def get(token, path="/items"):
        response = client.get(path, headers={"authorization": f"Bearer {token}"})
        response.close()
        return response.status_code

    return get


@pytest.fixture(params=["FastAPI", "Flask"])
def serve(request):
    if request.param == "Flask":
        return lambda provider: requester(flask_app(provider).test_client())
    return lambda provider: requester(TestClient(fast_api(provider)))


def with_quota(quota, **options):
    return Provider(tiers={"default": {"quota": quota}, "pro": {"quota": "100/day"}}, **options)


def caller_of(provider, token, address):
    headers = [(b"authorization", f"Bearer {token}".encode())] if token else []
    return provider.runtime.identity.identify({"type": "http", "headers": headers, "client": (address, 1)})


def test_all_keys_of_an_account_use_one_quota(serve):
    get = serve(with_quota("3/day"))
    assert [200, 200, 200, 429, 429] == [get(key) for key in ("anna-1", "anna-2", "anna-1", "anna-2", "anna-1")]
    assert 200 == get("ben")


@pytest.mark.parametrize("names", [False, True])
def test_ineffective_keys_and_tiers_are_logged_only_if_the_app_names_no_customer(names, caplog):
    get = requester(TestClient(fast_api(with_quota("9/day", identify="bearer"), names=names)))
    assert [200] * 3 == [get("anna-1"), get("ben"), get("ben")]
    expected_warnings = ("W027", "W016", "set resolve, key_hashes or trust_keys")
    assert [not names] * 3 == [words in caplog.text for words in expected_warnings]


def test_without_named_customers_only_addresses_that_always_fail_auth_are_unverified():
    provider = Provider()
    app = fast_api(provider, names=False)
    requester(TestClient(app, client=("192.0.2.2", 1)))("ben")
    for address in ("192.0.2.2", "192.0.2.3"):
        assert {401} == {requester(TestClient(app, client=(address, 1)))(f"invented-{number}") for number in range(5)}

    assert [True, False] == [caller_of(provider, "new", f"192.0.2.{n}").verified for n in (2, 3)]


def test_new_key_queues_like_a_customer_unless_its_address_sent_an_invalid_key():
    provider = Provider()
    app = fast_api(provider)
    requester(TestClient(app, client=("192.0.2.1", 1)))("ben")
    TestClient(app, client=("192.0.2.2", 1)).get("/public")
    requester(TestClient(app, client=("192.0.2.3", 1)))("invented")

    assert "id:42" == caller_of(provider, "ben", "192.0.2.3").account
    assert [True, False] == [caller_of(provider, "new", f"192.0.2.{n}").verified for n in (2, 3)]
    assert not caller_of(provider, None, "192.0.2.2").verified


def test_take_quota_counts_once_and_blocks_no_other_route(serve):
    provider = with_quota("2 signups/day")
    get = serve(provider)
    assert [200, 200, 429, 200] == [get("ben", "/signup"), get("ben", "/signup"), get("ben", "/signup"), get("ben")]
    assert [("signups", 2, 0)] == [(one.unit, one.used, one.left) for one in provider.usage(42)]


def test_take_quota_is_shared_between_processes(store_server):
    options = {"redis_url": store_server.url, "secret": SECRET, "namespace": f"t{time.time_ns()}"}
    providers = [with_quota("3 signups/day", **options) for _ in range(2)]
    requesters = [requester(flask_app(provider).test_client()) for provider in providers]
    for get, provider in zip(requesters, providers, strict=True):
        get("ben")
        until(lambda provider=provider: not provider.sharing().alone)
    try:
        assert [200, 200, 200, 429, 429] == [requesters[number % 2]("ben", "/signup") for number in range(5)]
        until(lambda: [3] == [one.used for one in providers[1].usage(42)])
    finally:
        for provider in providers:
            provider.close()


def test_quota_alert_fires_once_at_80_percent_and_a_new_plan_applies_immediately(serve):
    provider, events = with_quota("5/day"), []
    provider.hooks.add(events.append)
    get = serve(provider)
    assert [200] * 5 + [429] == [get("ben") for _ in range(6)]
    assert [("id:42", 4)] == [(one.customer, one.used) for one in events if type(one) is QuotaNearlyUsed]
    provider.change(Customer(42, tier="pro"))
    assert 200 == get("ben")


def test_a_month_ends_on_the_billing_day_in_its_time_zone():
    [quota] = with_quota("5/month").usage(Customer(42, timezone="Asia/Tokyo", billing_day=15))
    ends = datetime.fromtimestamp(round(time.time() + quota.reset_s + 60), UTC)
    assert (14, 15) == (ends.day, ends.hour)


def test_rejection_uses_the_apps_error_format():
    app = fast_api(with_quota("1/day"))
    app.add_exception_handler(429, lambda request, error: JSONResponse({"error": error.status_code}, 429))
    client = TestClient(app, headers={"authorization": "Bearer ben"})
    client.get("/items")
    rejected = client.get("/items")
    assert ({"error": 429}, True) == (rejected.json(), "retry-after" in rejected.headers)


def test_off_switch_rejects_nothing_keeps_counting_and_persists(serve, caplog):
    provider = with_quota("1/day")
    get = serve(provider)
    assert [200, 429] == [get("ben"), get("ben")]
    assert 0 == CliRunner().invoke(main, ["off"]).exit_code
    until(lambda: 200 == get("ben"))
    assert ([2], True) == ([one.used for one in provider.usage(42)], "W035" in caplog.text)
    assert (True, False) == (Provider().runtime.current.is_off, Provider(namespace="other").runtime.current.is_off)
    assert Provider().on()
    until(lambda: 429 == get("ben"))


def test_redis_carries_the_switch_to_other_machines(store_server, tmp_path):
    options = {"redis_url": store_server.url, "secret": SECRET, "namespace": f"t{time.time_ns()}"}
    provider = with_quota("1/day", state_dir=str(tmp_path / "elsewhere"), **options)
    requester(flask_app(provider).test_client())("ben")
    try:
        for word in ("off", "on"):
            command = [word, "--redis-url", store_server.url, "--namespace", options["namespace"]]
            # The command finds the app only after its first report to Redis.
            until(lambda command=command: 0 == CliRunner().invoke(main, command).exit_code)
            until(lambda word=word: provider.runtime.current.is_off == (word == "off"))
    finally:
        provider.close()


@pytest.mark.parametrize(("enforce", "most"), [(True, 2), (["id:41"], 2), (["id:42"], 20), (["/other"], 20)])
def test_rollout_queues_only_selected_requests(enforce, most):
    running = Counter()

    async def work():
        running["now"] += 1
        running["most"] = max(running["most"], running["now"])
        for _ in range(200):
            await asyncio.sleep(0)
        running["now"] -= 1

    async def flood():
        transport = httpx.ASGITransport(fast_api(Provider(max_concurrent=2, enforce=enforce), work=work))
        headers = {"authorization": "Bearer anna-1"}
        async with httpx.AsyncClient(transport=transport, base_url="http://api", headers=headers) as client:
            await client.get("/items")
            return await asyncio.gather(*(client.get("/items") for _ in range(20)))

    assert {200} == {response.status_code for response in asyncio.run(flood())}
    assert most == running["most"]


def test_rollout_percentage_selects_the_same_customers_across_processes_and_increases():
    def chosen(share):
        provider = Provider(enforce=share)
        policy = type("Policy", (), {"in_rollout": False})
        return {
            n
            for n in range(2000)
            if provider.runtime.current.rollout.is_enforced(
                provider.runtime.identity.directory.caller_of(Customer(n)), policy
            )
        }

    few = chosen("5%")
    assert 70 <= len(few) <= 130
    assert few == chosen("5%") < chosen("20%")


@pytest.mark.parametrize("shares", [False, True])
def test_forget_deletes_one_customer_and_keeps_the_others(shares, store_server, tmp_path, monkeypatch):
    monkeypatch.setenv("EZTHROTTLE_SECRET", SECRET)
    redis = f'redis_url = "{store_server.url}"\nnamespace = "t{time.time_ns()}"\n' * shares
    config = f'[inbound]\nusage_db = "usage.db"\n{redis}[inbound.tiers.default]\nquota = "9/month"\n'
    (tmp_path / "ezthrottle.toml").write_text(config)
    earlier, running = Provider("ezthrottle.toml"), Provider("ezthrottle.toml")
    for provider in (earlier, running):
        get = requester(flask_app(provider).test_client())
        assert [200] * 4 == [get(key) for key in ("ben", "ben", "anna-1", "anna-1")]
    earlier.close()

    result = CliRunner().invoke(main, ["forget", "42"])

    assert 0 == result.exit_code, result.output
    get("anna-1")
    until(lambda: [0] == [one.used for one in running.usage(42)])  # a thread deletes it
    assert running.usage(41)[0].used >= 3
    assert {"id:41"} == {row.customer for row in usage_of(running.runtime.accounting.quotas)} - {"ip:*"}
    running.close()
