"""Operators' changes reach all processes, and do not slow requests down however many customers there are."""

import random
import subprocess
import sys
import threading
import time
from contextlib import closing
from uuid import UUID, uuid4

import pytest
import redis
from click.testing import CliRunner
from flask import Flask, request

from ezthrottle_provider import Customer, Provider, set_customer
from ezthrottle_provider.cli import main
from ezthrottle_provider.ledger.patience import Patience
from ezthrottle_provider.loops.steps import run_blocking
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.sharing.control_messages import FORGET, PLAN, ControlMessages, account_digest
from ezthrottle_provider.sharing.control_store import ControlStore
from flask_ezthrottle import FairQueue
from testsupport.helpers import lines_run_by, until, unused_port


@pytest.fixture(autouse=True)
def _temporary_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def names(store_server):
    return KeyNames(store_server.fresh_namespace())


@pytest.fixture
def client(store_server, names):
    with closing(RedisClient(store_server.url + "?socket_timeout=1", None, names=names)) as client:
        yield client


def stored(server, names):
    with redis.Redis.from_url(server.url, decode_responses=True) as connection:
        return connection.hgetall(names.key("changes"))


def scope_with(key):
    return {"type": "http", "headers": [(b"x-api-key", key.encode())], "client": ("192.0.2.1", 1)}


def caller_with(provider, key):
    return provider.runtime.identity.identify(scope_with(key)) or provider.runtime.identity.resolve_blocking(
        scope_with(key)
    )


def test_full_control_store_skips_only_changes_that_do_not_fit(store_server, names, client, caplog):
    store = ControlStore(names)
    for number in range(1_002):
        store.pause(f"id:{number}", True)
    store.limit("acme", {"rps": 1})
    store.pause("id:acme", False)
    store.sync(client)
    store.pause("id:0", False)
    store.pause("id:late", True)
    store.sync(client)

    found = stored(store_server, names)
    assert 1_000 == sum(name.startswith("pause/") for name in found)
    assert {"limits/acme", "pause/id:late"} == found.keys() & {"limits/acme", "pause/id:late", "pause/id:0"}
    assert ["Redis has no room for 2 pauses"] == [message[:30] for message in caplog.messages]


def limits_of_a_later_worker(names, client):
    time.sleep(0.01)  # revisions are milliseconds
    provider = Provider()
    ControlStore(names, limits=provider.runtime.controls.overrides.limits).sync(client)
    return {name: (entry.rps, entry.weight) for name, entry in provider.config.customers.items()}


@pytest.mark.parametrize("end", [Provider.reload, lambda provider: provider.limit("acme")], ids=["reload", "removal"])
def test_limit_overrides_reach_new_workers_until_removed(end, store_server, names, client):
    options = {"redis_url": store_server.url, "secret": "s" * 32, "namespace": names.namespace}
    with closing(Provider(**options)) as first, closing(Provider(**options)) as second:
        first.limit("acme", rps=5)
        second.limit("acme", weight=2)
        assert {"acme": (5, 2)} == limits_of_a_later_worker(names, client)

        end(second)
        second.runtime.redis.sync_changes()
        assert {} == limits_of_a_later_worker(names, client)


def test_off_and_forget_are_delivered_when_the_store_is_full(store_server, names, client):
    full = {f"pause/id:{number}": "1 1" for number in range(1_000)}
    full |= {f"notice/plan/{number}": "1 9e9 {}" for number in range(1_000)}
    with redis.Redis.from_url(store_server.url) as connection:
        connection.hset(names.key("changes"), mapping=full)
    sender, receiver = ControlStore(names), ControlStore(names)
    sender.messages.publish("switch", "off")
    sender.messages.publish(FORGET + "abc", "1")

    sender.sync(client)
    receiver.sync(client)

    assert receiver.messages.is_off
    assert FORGET + "abc" in receiver.messages.entries


def test_many_plan_changes_do_not_evict_a_forget_message():
    messages = ControlMessages()
    for name in (FORGET + "abc", *(f"{PLAN}{number}" for number in range(200))):
        messages.publish(name, "1")
    assert FORGET + "abc" in messages.entries


def test_changes_arrive_again_after_a_malformed_reply(store_server, caplog):
    namespace = store_server.fresh_namespace()
    key = KeyNames(namespace).key("changes")
    provider = Provider(redis_url=store_server.url, namespace=namespace, secret="s" * 32)
    with redis.Redis.from_url(store_server.url) as connection, closing(provider):
        connection.hset(key, "pause/id:acme", "malformed")
        provider.runtime.lifecycle.start_blocking()
        until(lambda: "cannot read the operators' changes" in caplog.text)
        assert not provider.off()
        connection.hset(key, "pause/id:acme", "1 1")
        until(lambda: {"id:acme"} == provider.runtime.current.paused)


@pytest.mark.parametrize("name", ["acme", "ip:192.0.2.7"])
def test_forget_restores_the_configured_limits_of_one_customer(name):
    provider = Provider(resolve=Customer, customers={name: {"rps": 9}})
    for customer in (name, "other"):
        provider.limit(customer, rps=1)
        provider.pause(customer)

    CliRunner().invoke(main, ["forget", name])
    provider.runtime.controls.files.poll(provider.runtime.gate.clock() + 1)

    until(lambda: {"id:other"} == provider.runtime.current.paused)
    assert ["other"] == list(provider.runtime.controls.overrides.descriptions)
    assert {name: 9, "other": 1} == {id_: entry.rps for id_, entry in provider.config.customers.items()}


def test_plan_change_and_forget_do_not_scan_all_callers():
    plans = {}
    provider = Provider(resolve=lambda key: Customer(key, tier=plans.get(key, "")), tiers={"pro": {"weight": 2}})
    for number in range(1_000):
        caller_with(provider, str(number))
    kept, plans["7"] = caller_with(provider, "8"), "pro"
    message = FORGET + account_digest("id:9", provider.config)

    assert lines_run_by(lambda: provider.change(Customer("7", tier="pro"))) < 500
    assert lines_run_by(lambda: provider.runtime.controls.messages.publish(message, "1")) < 500
    assert lines_run_by(lambda: provider.runtime.identity.directory.forget(lambda account: False)) > 1_000, (
        "the control"
    )

    until(lambda: "ezthrottle-forget" not in [thread.name for thread in threading.enumerate()])
    assert "pro" == caller_with(provider, "7").tier
    assert kept is caller_with(provider, "8")
    assert (None, False) == (
        provider.runtime.identity.identify(scope_with("9")),
        provider.runtime.identity.directory.is_known("id:9"),
    )


def test_forget_searches_without_the_locks_that_requests_need():
    provider = Provider(resolve=Customer, tiers={"default": {"quota": "9/day"}})
    quotas, held = provider.runtime.accounting.quotas, []
    run_blocking(quotas.charge(quotas.find(caller_with(provider, "acme"), None, None), Patience()))

    def matches(account):
        held.append(quotas.ledger._lock._is_owned() or provider.runtime.identity.directory._lock.locked())
        return True

    quotas.forget(matches)
    provider.runtime.identity.directory.forget(matches)

    assert {False} == set(held)
    assert [0] == [quota.used for quota in provider.usage("acme")]


@pytest.mark.parametrize("options", [{}, {"tiers": {"default": {"quota": "9/day"}}}, {"enforce": False}])
def test_a_paused_customer_is_rejected_when_the_app_names_it(options):
    app, provider, served = Flask(__name__), Provider(**options), []
    FairQueue(app, provider=provider)

    @app.post("/<name>")
    def handler(name):
        set_customer(request, name)
        served.append(name)
        return ""

    def request_as(name):
        with app.test_client().post(f"/{name}", headers={"authorization": f"Bearer {uuid4()}"}) as response:
            return response.status_code, "paused" in response.text

    provider.pause("acme")
    assert [(429, True) if provider.runtime.current.enforce else (200, False), (200, False)] == [
        request_as("acme"),
        request_as("other"),
    ]
    assert provider.runtime.current.enforce != ("acme" in served)
    provider.off()
    assert (200, False) == request_as("acme")


def test_changes_from_a_script_that_serves_no_request_reach_the_workers(store_server):
    options = {"redis_url": store_server.url, "namespace": store_server.fresh_namespace(), "secret": "s" * 32}
    with closing(Provider(**options)) as worker:
        worker.runtime.redis.thread.ensure_awake()
        with closing(Provider(**options)) as script:
            script.pause("anna")
            script.limit("ben", rps=5)
            script.change(Customer("cleo", weight=2))
        until(lambda: PLAN + "cleo" in worker.runtime.controls.messages.entries)
        until(
            lambda: (
                ({"id:anna"}, ["ben"])
                == (worker.runtime.current.paused, list(worker.runtime.controls.overrides.descriptions))
            )
        )


@pytest.mark.slow
def test_a_refund_from_a_script_is_sent_before_it_exits(store_server):
    options = {"redis_url": store_server.url, "namespace": store_server.fresh_namespace(), "secret": "s" * 32}
    options["tiers"] = {"default": {"quota": "10/day"}}
    script = f"from ezthrottle_provider import Provider; provider = Provider(**{options}); provider.credit('acme', 2)"
    app = Flask(__name__)
    app.get("/")(lambda: "")
    with closing(FairQueue(app, resolve=lambda key: Customer("acme"), **options).provider_of(app)) as worker:
        for _ in range(6):
            app.test_client().get("/", headers={"x-api-key": "key"}).close()
        worker.runtime.redis.thread.stop()  # sends the counts
        assert "" == subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stderr
        assert 4 == worker.usage("acme")[0].used


def test_script_logs_a_warning_if_its_change_cannot_be_sent(caplog):
    with closing(Provider(redis_url=f"redis://127.0.0.1:{unused_port()}", secret="s" * 32)) as script:
        script.pause("anna")
    assert "the change has not reached the other processes" in caplog.text


def test_an_operators_weight_wins_over_the_customers_own_until_it_ends():
    provider = Provider(resolve=lambda key: Customer(key, weight=8), customers={"acme": {"weight": 2}})
    queued = caller_with(provider, "acme")
    for limits, expected in [({"rps": 1}, 8), ({"weight": 2}, 2), ({"rps": 3}, 2), ({}, 8)]:
        provider.limit("acme", **limits)
        assert expected == queued.limits.weight == caller_with(provider, "acme").limits.weight


@pytest.mark.parametrize("name", ["acme", "id:acme"])
def test_a_limit_and_an_update_do_not_undo_each_other(name):
    provider = Provider(resolve=Customer)
    provider.limit("acme", rps=1)
    provider.update(customers={name: {"rps": 9, "max_concurrent": 3}})
    limits = caller_with(provider, "acme").limits
    assert (1, 3) == (limits.rps, limits.max_concurrent)

    provider.limit("acme")
    assert (9, 3) == (limits.rps, limits.max_concurrent)


@pytest.mark.parametrize(("customer", "id_"), [(7, "7"), (UUID(int=7), str(UUID(int=7))), (Customer("acme"), "acme")])
def test_controls_take_any_kind_of_id(customer, id_):
    provider = Provider(resolve=Customer)
    provider.limit(customer, rps=1)
    provider.pause(customer)
    assert (1, {"id:" + id_}) == (caller_with(provider, id_).limits.rps, provider.runtime.current.paused)

    provider.resume(customer)
    assert set() == provider.runtime.current.paused


@pytest.mark.parametrize("seed", range(10))
def test_workers_agree_on_the_limits_whenever_they_sync(seed, names, client):
    rng = random.Random(seed)
    stores = [ControlStore(names) for _ in range(3)]
    for _ in range(60):
        keys = rng.sample(["weight", "rps", "max_concurrent"], rng.randint(0, 2))
        rng.choice(stores).limit(rng.choice("abc"), {key: rng.choice([1, 2, None]) for key in keys})
        rng.choice(stores).sync(client)

    late = ControlStore(names)
    for store in (*stores, *stores, late):
        store.sync(client)
    assert [late.limits.current] * 3 == [store.limits.current for store in stores]


def test_simultaneous_limits_of_two_workers_add_up(names, client):
    first, second = ControlStore(names), ControlStore(names)
    first.limit("acme", {"max_concurrent": 1})
    first.limit("acme", {"weight": 0.5})
    second.limit("acme", {"rps": None})
    for store in (first, second, first):
        store.sync(client)
    assert {"acme": {"max_concurrent": 1, "weight": 0.5, "rps": None}} == first.limits.current == second.limits.current


def test_a_limit_outlasts_a_loss_of_data(names, client):
    first, second = ControlStore(names), ControlStore(names)
    first.limit("acme", {"rps": 1})
    first.sync(client)
    client.delete([names.key("changes")])
    first.sync(client)
    assert {"acme": {"rps": 1}} == first.limits.current

    first.limit("acme", {"weight": 2})
    first.sync(client)
    second.sync(client)
    assert {"acme": {"rps": 1, "weight": 2}} == second.limits.current


def test_an_invalid_limit_in_redis_leaves_the_others_in_force(names, client):
    store = ControlStore(names)
    for customer, limits in {"acme": {"rps": 1}, "newer": {"of_a_later_release": 5}, "x" * 300: {"rps": 1}}.items():
        store.limit(customer, limits)
    store.sync(client)
    assert {"acme": (1, None)} == limits_of_a_later_worker(names, client)
