"""Usage and refunds are the same from every process, and a refund that cannot be made raises."""

import json
from contextlib import ExitStack, closing
from uuid import UUID

import pytest
import redis
from click.testing import CliRunner
from flask import Flask, request

from ezthrottle_provider import Customer, Provider, set_customer, take_quota
from ezthrottle_provider.cli import main
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue
from testsupport.helpers import until, unused_port
from testsupport.marks import slow_except
from testsupport.redis_servers import redis_server

PLANS = {
    "tier": {"tier": "pro"},
    "billing day": {"tier": "pro", "billing_day": 15},
    "time zone": {"tier": "pro", "timezone": "Pacific/Kiritimati"},
    "own quota": {"quota": "5/year", "billing_day": 31, "timezone": "America/Lima"},
    "own short window": {"quota": "5/3 hours"},
}
TIERS = """
tiers.pro.quota = "5/month"
tiers.moving = {quota = "5/hour", strategy = "moving-window"}
"""


class Shop:
    """Starts workers and scripts with one config."""

    def __init__(self, stack, config):
        self.customer = Customer(7, tier="pro")
        self._stack = stack
        self._config = config

    def script(self, **options):
        return self._stack.enter_context(closing(Provider(self._config, **options)))

    def worker(self, identity="resolve", **options):
        provider = self.script(resolve=(lambda key: self.customer) if identity == "resolve" else None, **options)
        app = Flask(__name__)
        FairQueue(app, provider=provider)

        @app.get("/")
        def view():
            set_customer(request, self.customer)
            take_quota(request, {"rows": int(request.args["rows"])})
            return ""

        def serve(times, rows=0):
            responses = [
                app.test_client().get(f"/?rows={rows}", headers={"x-api-key": "key"}, buffered=True)
                for _ in range(times)
            ]
            return sum(response.status_code == 200 for response in responses)

        return provider, serve

    def use(self, times, identity="resolve"):
        provider, serve = self.worker(identity)
        with closing(provider):
            return serve(times)


@pytest.fixture(params=["redis", "file", "redis and file"])
def shop(request, store_server, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = {"secret": "s" * 32, "namespace": store_server.fresh_namespace()}
    if "redis" in request.param:
        settings["redis_url"] = store_server.url + "?socket_timeout=1"
    if "file" in request.param:
        settings["usage_db"] = "usage.db"
    lines = "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
    (tmp_path / "ezthrottle.toml").write_text(f"[inbound]\n{lines}{TIERS}")
    with ExitStack() as stack:
        yield Shop(stack, "ezthrottle.toml")


with_redis = pytest.mark.parametrize("shop", ["redis"], indirect=True)


def usage(provider, customer=7):
    return [(quota.used, quota.amount) for quota in provider.usage(customer)]


def command(*arguments):
    return CliRunner().invoke(main, ["usage", "credit", *arguments])


@pytest.mark.parametrize("identity", ["resolve", "set_customer"])
@pytest.mark.parametrize("plan", slow_except(PLANS, "own quota"))
def test_scripts_and_the_command_find_a_customers_own_plan(shop, plan, identity):
    shop.customer = Customer(7, **PLANS[plan])
    early = shop.script()
    assert 5 == shop.use(6, identity)
    assert [(5, 5)] == usage(early) == usage(shop.script())

    early.credit(7, 2)
    assert 0 == command("7", "1").exit_code
    assert [(2, 5)] == usage(early) == usage(shop.script())
    assert 3 == shop.use(3, identity)


@pytest.mark.parametrize("id_", [7, UUID(int=7)])
def test_a_customer_is_named_by_its_id_in_any_form(shop, id_):
    shop.customer = Customer(id_, tier="pro", billing_day=15)
    shop.use(5)
    script = shop.script()
    for refunded, name in enumerate([id_, f"id:{id_}", Customer(id_), Customer(id_, tier="pro"), shop.customer], 1):
        script.credit(name, 1)
        assert [(5 - refunded, 5)] == usage(script, name)


def test_the_plan_that_was_stated_last_holds(shop):
    worker, serve = shop.worker()
    serve(2)
    with closing(shop.script()) as script:
        script.change(Customer(7, quota="90/month"))
    worker.close()
    assert [(2, 90)] == usage(shop.script()) == usage(worker)


def test_a_customer_without_any_requests_left_has_a_plan_too(shop):
    shop.customer = Customer(7, quota="0/month")
    assert 0 == shop.use(1)
    assert [(0, 0)] == usage(shop.script())


@pytest.mark.parametrize(("customer", "cost"), [(8, 1), (7, {"requests": 1, "tokens": 1})])
def test_a_refund_that_has_nowhere_to_go_raises_and_changes_nothing(shop, customer, cost):
    shop.use(5)
    with pytest.raises(ValueError, match=r"nothing was refunded|no quota in tokens"):
        shop.script().credit(customer, cost)
    assert [(5, 5)] == usage(shop.script())


def test_a_script_that_reaches_no_store_cannot_refund():
    customer = Customer(7, quota="5/month")
    with pytest.raises(ValueError, match="nothing was refunded"):
        Provider().credit(customer, 1)
    with pytest.raises(ConnectionError):
        Provider(redis_url=f"redis://127.0.0.1:{unused_port()}", secret="s" * 32).credit(customer, 1)


@with_redis
def test_a_worker_refunds_its_own_counts_while_redis_is_away(shop):
    with redis_server() as server:
        worker, serve = shop.worker(redis_url=server.url)
        assert 5 == serve(6)
    worker.credit(7, 2)
    assert 2 == serve(3)
    with pytest.raises(ConnectionError):
        worker.credit(8, 2)


@with_redis
def test_counts_of_an_older_release_have_no_plan_and_are_refunded_for_a_given_one(shop, store_server):
    shop.customer = Customer(7, tier="pro", billing_day=15)
    shop.use(5)
    script = shop.script()
    with redis.Redis.from_url(store_server.url) as client:
        prefix = f"ez:{{{script.config.namespace}}}:quota:id:7/"
        assert 2 == client.delete(prefix + "plan", *client.keys(prefix + "* period"))

    with pytest.raises(ValueError, match="nothing was refunded"):
        script.credit(7, 1)
    script.credit(shop.customer, 1)
    assert [(4, 5)] == usage(script, shop.customer)


@with_redis
@pytest.mark.parametrize("identity", ["resolve", "set_customer"])
@pytest.mark.parametrize(
    ("plan", "unit"),
    [({"tier": "pro"}, "requests"), ({"tier": "moving"}, "requests"), ({"quota": "5 rows/year"}, "rows")],
)
def test_the_first_request_after_a_refund_is_served(shop, plan, unit, identity):
    shop.customer = Customer(7, **plan)
    clock = FakeClock(100.0)
    worker, serve = shop.worker(identity, clock=clock)
    assert 5 == serve(5, rows=1)
    script = shop.script()

    def is_reported():
        clock.advance(0.1)
        return usage(script) == [(5, 5)]

    until(is_reported)
    assert 0 == command("7", "1", unit).exit_code
    clock.advance(5)
    assert 1 == serve(1, rows=1)
    assert 0 == worker.usage(7)[0].left


@with_redis
def test_the_status_command_shows_a_customers_own_quota(shop):
    shop.customer = Customer(7, quota="5000/year", billing_day=15)
    _, serve = shop.worker()

    def shown():
        serve(1)
        status = json.loads(CliRunner().invoke(main, ["status", "--json"]).stdout)
        return [row["quota"] for row in status["quotas"] if row["used"]]

    until(lambda: shown() == ["5000/year"])
