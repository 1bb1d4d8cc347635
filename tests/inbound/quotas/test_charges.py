"""``provider.charge``, prices without a quota, and credits for a past month."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from decimal import Decimal

import anyio
import pytest
from werkzeug.test import Client

from ezthrottle_provider import ConfigError, Customer, Provider, WSGIFairQueue, set_cost, set_customer
from ezthrottle_provider.testing import FakeClock
from tests.ledger.histories import _one_calendar, options
from tests.ledger.judge import Faulty

__all__ = ["_one_calendar", "options"]

pytestmark = pytest.mark.usefixtures("patient_sync")

DAY_S = 86_400
PRICED = {"overage": "allow", "overage_price": {"tokens": 0.5}}
TIERS = {"pro": {"quota": "100 tokens/month", "max_overage": {"tokens": 50}, **PRICED}, "free": {"quota": "9/day"}}
ACME = Customer("acme", tier="pro")


@pytest.fixture
def clock():
    return FakeClock(datetime(2031, 1, 20, 9, tzinfo=UTC).timestamp())


@pytest.fixture
def start(options, clock):
    with ExitStack() as stack:
        yield lambda tiers=TIERS: stack.enter_context(closing(Provider(tiers=tiers, clock=clock, **options)))


def ask(provider, customer=ACME, tokens=0):
    def app(environ, start_response):
        set_customer(environ, customer)
        set_cost(environ, {"tokens": tokens})
        start_response("200 OK", [])
        return []

    return Client(WSGIFairQueue(app, provider=provider)).get(headers={"x-api-key": "key"}, buffered=True).status_code


def invoices(provider):
    return [(row.month, row.tier, row.tokens, row.amount) for row in provider.report()]


def test_a_charge_adds_tells_what_is_left_and_never_refuses(start):
    task, web = start(), start()
    assert [40] == [quota.left for quota in task.charge(ACME, {"tokens": 60})]
    assert [(260, 0)] == [(quota.used, quota.left) for quota in task.charge(ACME, {"tokens": 200})]
    assert [("2031-01", "pro", 260, 25)] == invoices(web)
    assert [260] == [quota.used for quota in web.usage(ACME)]


def test_a_bare_id_is_charged_under_the_plan_that_a_request_has_stated(start):
    web = start()
    ask(web, tokens=100)
    web.close()
    start().charge("acme", {"tokens": 2.5})
    assert [("2031-01", "pro", Decimal("102.5"), Decimal("1.25"))] == invoices(web)


def test_a_key_counts_once_for_its_customer_in_all_processes_and_months(start, clock):
    tasks = [start() for _ in range(3)]
    clock.advance(10 * DAY_S)
    with ThreadPoolExecutor(3) as pool:
        left = pool.map(lambda task: task.charge(ACME, {"tokens": 7}, idempotent_key="job 1")[0].left, tasks * 3)
    assert {93} == set(left)

    clock.advance(3 * DAY_S)
    tasks[0].charge(ACME, {"tokens": 7}, idempotent_key="job 1")
    tasks[0].charge(Customer("globex", tier="pro"), {"tokens": 1}, idempotent_key="job 1")
    assert [("2031-01", "pro", 7, 0), ("2031-02", "pro", 1, 0)] == invoices(tasks[0])


@pytest.mark.parametrize("key", ["job 1", None])
def test_a_charge_that_has_failed_counts_once_when_it_is_repeated(start, options, key):
    first, second = start(), start()
    first.charge(ACME, {"tokens": 1})
    ledger = first.runtime.accounting.quotas.ledger
    ledger.read_plan = lambda account: None
    store = Faulty(ledger.store)
    store.fault = "lost reply" if "redis_url" in options else "down"
    with pytest.raises(ConnectionError):
        first.charge(ACME, {"tokens": 10}, idempotent_key=key)

    second.charge(ACME, {"tokens": 10}, idempotent_key=key)
    store.fault = ""
    assert [("2031-01", "pro", 11, 0)] == invoices(first)


async def test_the_charge_of_a_stream_that_is_cancelled_is_stored(start):
    provider = start()
    with anyio.CancelScope() as scope:
        scope.cancel()
        await provider.charge_async(ACME, {"tokens": 5})
    await asyncio.get_running_loop().shutdown_default_executor()
    assert [("2031-01", "pro", 5, 0)] == invoices(provider)


@pytest.mark.parametrize("cost", [{}, {"tokens": -1}, {"tokens": float("nan")}, {"a b": 1}, {"tokens": "1"}, 0.5])
def test_an_invalid_charge_is_an_error(cost):
    with pytest.raises(ValueError, match="a charge"):
        Provider().charge("acme", cost)


@pytest.mark.slow
def test_a_script_that_finds_no_store_does_not_pretend_to_charge(tmp_path):
    program = "from ezthrottle_provider import Provider; Provider().charge('acme', {'tokens': 1})"
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "ConnectionError: this process finds no store of the app" in done.stderr


@pytest.mark.parametrize(
    ("tier", "amount"),
    [
        ({"overage": "allow", "overage_price": 2}, 6),
        ({"overage_price": {"tokens": 0.5}}, 15),
        ({"quota": "5/month", **PRICED}, 15),
        ({"quota": "1 calls/month", "overage": "allow", "overage_price": {"calls": 2}}, 4),
    ],
)
def test_a_price_applies_from_the_first_unit_that_no_quota_includes(start, tier, amount):
    provider = start({"pro": tier})
    assert [200] * 3 == [ask(provider, tokens=10) for _ in range(3)]
    assert [("2031-01", "pro", 30, amount)] == invoices(provider)


def test_a_price_whose_unit_is_misspelt_is_an_error():
    with pytest.raises(ConfigError, match="is for token,"):
        Provider(tiers={"pro": {"quota": "5 tokens/month", "overage": "allow", "overage_price": {"token": 1}}})


def test_a_customers_own_quota_leaves_the_other_units_of_its_tier(start):
    provider = start()
    own = Customer("acme", tier="pro", quota="1000/month")
    assert [200, 200, 429] == [ask(provider, own, tokens=75) for _ in range(3)]
    assert [("2031-01", "pro", 150, 25)] == invoices(provider)


def test_a_credit_corrects_a_past_month_and_leaves_the_present_one(start, clock):
    provider = start()
    ask(provider, tokens=120)
    clock.advance(15 * DAY_S)
    ask(provider, tokens=110)

    provider.credit(ACME, {"tokens": 8}, month="2031-01")
    assert [("2031-01", "pro", 120, 6), ("2031-02", "pro", 110, 5)] == invoices(provider)
    assert [110] == [quota.used for quota in provider.usage(ACME)]
    provider.credit(ACME, {"tokens": 2}, month="2031-02")
    assert [6, 4] == [amount for *_, amount in invoices(provider)]
    assert [108] == [quota.used for quota in provider.usage(ACME)]


@pytest.mark.parametrize(
    ("customer", "tokens", "month"),
    [(ACME, 1, "2030-12"), (ACME, 1, "2031-03"), (ACME, 121, "2031-01"), (Customer("ben", tier="free"), 1, None)],
)
def test_a_credit_that_has_nothing_to_take_back_is_an_error(start, clock, customer, tokens, month):
    provider = start()
    ask(provider, customer, tokens=120)
    clock.advance(15 * DAY_S)
    with pytest.raises(ValueError, match="nothing was refunded"):
        provider.credit(customer, {"tokens": tokens}, month=month)
