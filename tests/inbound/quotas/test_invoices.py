"""What a plan bills, case by case, on each store. ``tests/ledger/invoice_judge.py`` mixes the cases at random."""

import csv
import sqlite3
from contextlib import ExitStack, closing, suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path

import pytest
from click.testing import CliRunner
from werkzeug.test import Client

from ezthrottle_provider import ConfigError, Customer, Provider, WSGIFairQueue, set_cost, set_customer, take_quota
from ezthrottle_provider.cli import main
from ezthrottle_provider.cli.common.output import escape_cell
from ezthrottle_provider.errors import IncompleteReportError
from ezthrottle_provider.inbound.quotas.invoicing import Invoicing
from ezthrottle_provider.instrumentation import QuotaNearlyUsed
from ezthrottle_provider.ledger.usage import Segment, Terms
from ezthrottle_provider.testing import FakeClock, RecordingHook
from testsupport.helpers import until

pytestmark = pytest.mark.usefixtures("patient_sync")

PRO = {"quota": "10/month", "overage": "allow", "overage_price": 0.5}


class Shop:
    """The time is noon of 8 January 2031. A request's options are the fields of its ``Customer``."""

    def __init__(self, stack, options):
        self.clock = FakeClock(datetime(2031, 1, 8, 12, tzinfo=UTC).timestamp())
        self.events = RecordingHook()
        self._stack = stack
        self._options = options

    def start(self, **config):
        self.provider = self._stack.enter_context(closing(Provider(clock=self.clock, **self._options, **config)))
        self.provider.hooks.add(self.events)
        self._client = Client(WSGIFairQueue(self._app, provider=self.provider))
        return self

    def _app(self, environ, start_response):
        customer, status, cost, taken = environ["test"]
        set_customer(environ, customer)
        if cost:
            set_cost(environ, cost)
        if taken:
            take_quota(environ, taken)
        if status is None:
            raise RuntimeError("a bug")
        start_response(f"{status} Status", [])
        return [b""]

    def served(self, times, path="/", *, status=200, cost=None, taken=None, name="acme", **fields):
        test = (Customer(name, **{"tier": "pro"} | fields), status, cost, taken)
        responses = [self._client.post(path, environ_overrides={"test": test}, buffered=True) for _ in range(times)]
        self.headers = responses[-1].headers
        return sum(response.status_code != 429 for response in responses)

    def go_to(self, month, day):
        self.clock.advance(datetime(2031, month, day, 12, tzinfo=UTC).timestamp() - self.clock())

    def billed(self, *fields, month=None):
        names = fields or ("requests", "over_quota", "amount")
        return [tuple(getattr(row, name) for name in names) for row in self.provider.report(month)]


@pytest.fixture(params=["memory", "file", "Redis"])
def shop(request, tmp_path, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.inbound.accounting.calendar_clock", lambda clock: clock)
    monkeypatch.chdir(tmp_path)
    options = {} if request.param == "memory" else {"usage_db": "usage.db"}
    if request.param == "Redis":
        server = request.getfixturevalue("store_server")
        options |= {"redis_url": server.url, "namespace": server.fresh_namespace(), "secret": "s" * 32}
    with ExitStack() as stack:
        yield Shop(stack, options)


on_file = pytest.mark.parametrize("shop", ["file"], indirect=True)


# Overage


def test_only_the_longest_quota_allows_overage(shop):
    shop.start(tiers={"pro": PRO | {"quota": "12/day;10/month"}})
    assert 12 == shop.served(20)
    assert [(12, 2, 1)] == shop.billed()


def test_a_unit_without_a_price_stays_a_limit(shop):
    shop.start(tiers={"pro": PRO | {"quota": "3/month;500 tokens/month"}})
    assert 5 == shop.served(9, cost={"tokens": 100})
    assert [(5, 500, 1)] == shop.billed("requests", "tokens", "amount")


def test_each_unit_has_its_price_and_amounts_are_exact(shop):
    prices = {"requests": 0.1, "dollars": 1.07}
    shop.start(tiers={"pro": PRO | {"quota": "1/month;0 dollars/month", "overage_price": prices}})
    shop.served(4, cost={"dollars": 0.1})
    [row] = shop.provider.report()
    assert ["requests 4 3 0.3", "dollars 0.4 0.4 0.428"] == [
        f"{line.unit} {line.used} {line.over_quota} {line.amount}" for line in row.lines
    ]
    assert Decimal("0.728") == row.amount


def test_a_unit_is_reported_without_a_quota_in_it(shop):
    shop.start(tiers={"pro": PRO})
    shop.served(2, cost={"tokens": 7}, taken={"exports": 2})
    assert {"requests": 2, "exports": 4, "tokens": 14} == {
        one.unit: one.used for one in shop.provider.report()[0].lines
    }


def test_the_cap_rejects_and_bounds_the_amount_also_while_the_queue_is_off(shop):
    shop.start(tiers={"pro": PRO | {"max_overage": 3}})
    assert (11, False) == (shop.served(11), "r=0" in shop.headers.get("ratelimit", ""))
    assert (2, True) == (shop.served(5), "r=0" in shop.headers["ratelimit"])
    shop.provider.off()
    assert 5 == shop.served(5)
    assert [(18, 3, Decimal("1.5"))] == shop.billed()


@pytest.mark.parametrize("switch", [Provider.off, lambda provider: provider.update(enforce=False)], ids=["off", "dry"])
def test_limits_that_are_not_enforced_bill_nothing(shop, switch):
    tiers = {"pro": PRO | {"quota": "2/minute;10/month"}, "hard": {"quota": "3/month", "overage_price": 9}}
    switch(shop.start(tiers=tiers, routes=[{"path": "/search", "quota": "1/minute"}]).provider)
    assert 16 == shop.served(8, "/search") + shop.served(8, name="hard", tier="hard")
    assert [(8, 0, 0), (8, 5, 0)] == shop.billed()


def test_overage_of_a_short_quota_is_billed(shop):
    tier = PRO | {"quota": "3/hour;10 tokens/hour", "overage_price": {"requests": 1, "tokens": 0.01}}
    shop.start(tiers={"pro": tier | {"free_statuses": [500]}})
    shop.served(5, cost={"tokens": 3})
    shop.served(2, cost={"tokens": 3}, status=500)
    assert [(5, 2, Decimal("2.05"))] == shop.billed()
    shop.provider.credit(Customer("acme", tier="pro"), 1)
    assert [(5, 1, Decimal("1.05"))] == shop.billed()


def test_a_yearly_quota_is_billed_in_the_month_that_goes_over(shop):
    shop.start(tiers={"pro": PRO | {"quota": "10/year"}})
    shop.served(7)
    shop.go_to(9, 1)
    shop.served(7)
    assert [[(7, 0, 0)], [(7, 4, 2)]] == [shop.billed(month=month) for month in ("2031-01", "2031-09")]


@pytest.mark.parametrize(
    ("tier", "advice"),
    [
        (PRO | {"quota": "9 tokens/month"}, "overage_price = { tokens = ... }"),
        (PRO | {"overage_price": {"request": 1}}, "is for request, in which the tier has no quota"),
        (PRO | {"overage": "reject", "max_overage": 1}, 'set overage = "allow"'),
        (PRO | {"overage_price": {"requests": -1}}, "overage_price.requests"),
        (PRO | {"free_statuses": ["5XXX"]}, "free_statuses"),
    ],
)
def test_a_tier_that_would_bill_wrongly_is_an_error(tier, advice):
    with pytest.raises(ConfigError) as caught:
        Provider(tiers={"pro": tier})
    assert advice in str(caught.value)


# Changes


def test_a_new_price_or_name_changes_nothing_that_has_happened(shop):
    shop.start(tiers={"pro": PRO})
    for price in (2, 0.5, 3):
        shop.served(6)
        shop.provider.update(tiers={"pro": {"overage_price": price}})
    assert [(18, 8, 2 * 2 + 6 * Decimal("0.5"))] == shop.billed()
    shop.provider.update(tiers={"business": PRO})
    shop.served(1, tier="business")
    assert [("business", Decimal("0.5")), ("pro", 7)] == shop.billed("tier", "amount")


def test_after_a_change_of_plan_the_total_goes_on(shop):
    shop.start(tiers={"pro": PRO, "scale": PRO | {"quota": "20/month"}})
    for times, tier in [(12, "pro"), (6, "scale"), (1, "pro"), (3, "scale")]:
        shop.served(times, tier=tier)
    assert [("pro", 3), ("scale", 2)] == shop.billed("tier", "over_quota")


def test_a_refund_takes_back_overage_at_the_price_that_it_had(shop):
    shop.start(tiers={"pro": PRO}).served(14)
    shop.provider.update(tiers={"pro": {"overage_price": 100}})
    shop.provider.credit(Customer("acme", tier="pro"), 3)
    assert [(14, 1, Decimal("0.5"))] == shop.billed()
    assert 3 == sum(line.refunded for line in shop.provider.report()[0].lines)


# Periods


def test_a_row_is_the_customers_own_month_and_day(shop):
    shop.start(tiers={"pro": PRO})
    own = {"billing_day": 15, "timezone": "Pacific/Kiritimati"}
    for month, day in [(1, 13), (1, 14), (2, 13)]:
        shop.go_to(month, day)
        shop.served(6, **own)
    assert [
        ("2030-12", date(2030, 12, 15), date(2031, 1, 14), 0),
        ("2031-01", date(2031, 1, 15), date(2031, 2, 14), 2),
    ] == shop.billed("month", "first_day", "last_day", "over_quota")
    assert [("01-15", 0), ("02-14", 2)] == [
        (f"{row.day:%m-%d}", row.over_quota) for row in shop.provider.report("2031-01", days=True)
    ]


@pytest.mark.parametrize("quota", ["10/month", "10/year"])
@pytest.mark.parametrize(("old", "new"), [(1, 8), (1, 9), (9, 8), (8, 1), (15, 1), (31, 5)])
def test_a_new_billing_day_renews_no_quota(shop, quota, old, new):
    shop.go_to(2, 8)
    assert 8 == shop.start(tiers={"pro": {"quota": quota}}).served(8, billing_day=old)
    assert 2 == shop.served(5, billing_day=new)
    assert [10] == [one.used for one in shop.provider.usage(Customer("acme", tier="pro", billing_day=new))]
    assert (0, [(10,)]) == (shop.served(1, billing_day=old), shop.billed("requests"))


def test_the_running_month_goes_on_until_the_new_billing_day(shop):
    shop.start(tiers={"pro": {"quota": "10/month"}}).served(10)
    served = []
    for month, day in [(1, 20), (2, 19), (2, 20), (3, 19), (3, 20)]:
        shop.go_to(month, day)
        served.append(shop.served(12, billing_day=20))
    assert [0, 0, 10, 0, 10] == served
    assert [date(2031, month, 19) for month in (2, 3, 4)] == [last for (last,) in shop.billed("last_day")]


def test_a_billing_day_that_is_first_seen_after_the_month_makes_the_next_one_longer(shop):
    shop.start(tiers={"pro": PRO}).served(11)
    for month, day in [(2, 3), (3, 4), (3, 5)]:
        shop.go_to(month, day)
        shop.served(6, billing_day=5)
    assert [(date(2031, 1, 31), 1), (date(2031, 3, 4), 2), (date(2031, 4, 4), 0)] == shop.billed(
        "last_day", "over_quota"
    )


@pytest.mark.parametrize("shop", ["file", "Redis"], indirect=True)
def test_a_restart_with_another_billing_day_renews_no_quota(shop):
    tiers = {"pro": {"quota": "10/month"}}
    assert [6, 4, 0] == [shop.start(tiers=tiers, billing_day=day).served(6) for day in (1, 8, 20)]


# Free statuses and alerts


def test_a_free_status_uses_nothing_of_the_plan(shop):
    tier = {"quota": "3/month;9 tokens/month;9 exports/month", "free_statuses": ["5xx", 404]}
    shop.start(tiers={"pro": tier}, routes=[{"path": "/guarded", "quota": "2/minute"}])
    work = {"cost": {"tokens": 3}, "taken": {"exports": 3}}
    assert [5, 5, 2] == [
        shop.served(5, path, status=status, **work) for path, status in [("/", 503), ("/", 404), ("/guarded", 500)]
    ]
    for _ in range(5):
        with suppress(RuntimeError):
            shop.served(1, status=None, **work)
    assert [] == shop.billed()
    assert 3 == shop.served(5, status=400, **work)


def test_each_alert_comes_once_in_a_period(shop):
    shop.start(tiers={"pro": PRO | {"quota": "10 tokens/month", "overage_price": 0, "quota_alerts": [100, 50, 80]}})
    for month in (2, 3):
        for tokens in (5, 6, 1):
            shop.served(1, cost={"tokens": tokens})
        shop.provider.credit(Customer("acme", tier="pro"), {"tokens": 9})
        shop.served(1, cost={"tokens": 9})
        shop.go_to(month, 8)
    alerts = shop.events.of(QuotaNearlyUsed)
    assert [(50, 5), (80, 11), (100, 11)] * 2 == [(one.percent, one.used) for one in alerts]
    assert 23.5 * 86_400 == alerts[0].reset_s


# The command


@on_file
def test_further_columns_follow_the_first_seven(shop):
    tier = PRO | {"quota": "1/month;0 exports/month", "overage_price": {"requests": 0.5, "exports": 2}}
    shop.start(tiers={"pro": tier}).served(3, cost={"tokens": 5}, taken={"exports": 1}, billing_day=5)
    shop.provider.credit(Customer("acme", tier="pro"), 1)
    shop.provider.close()
    assert [
        "month,customer,tier,requests,over_quota,amount,tokens,first_day,last_day,day,refunded,exports,exports_amount,"
        "exports_over_quota",
        "2031-01,id:acme,pro,3,1,6.5,15,2031-01-05,2031-02-04,2031-01-08,1,3,6.0,3",
    ] == CliRunner().invoke(main, ["usage", "--db", "usage.db", "--csv", "--days"]).stdout.splitlines()


@on_file
@pytest.mark.parametrize("has_ended", [False, True])
def test_usage_that_a_worker_could_not_save_makes_the_report_fail(shop, monkeypatch, has_ended):
    monkeypatch.setattr("ezthrottle_provider.ledger.ledger._LAST_TIMEOUT_S", 0.0)
    monkeypatch.setattr("ezthrottle_provider.ledger.ledger._TIMEOUT_S", 0.0)

    def exit_code(*options):
        return CliRunner().invoke(main, ["usage", "--db", "usage.db", *options]).exit_code

    shop.start(tiers={"pro": PRO}).served(1)
    with closing(sqlite3.connect("usage.db")) as other:
        other.execute("BEGIN IMMEDIATE")
        assert 2 == shop.served(2)
        until(lambda: exit_code() == 1)
        if has_ended:
            shop.provider.close()
            shop.provider.runtime.accounting.quotas.ledger._start_anew()
    if not has_ended:
        shop.provider.runtime.accounting.quotas.ledger.flush()
    assert (int(has_ended), 0) == (exit_code(), exit_code("--month", "2031-02"))


def test_a_script_that_finds_no_usage_gets_an_error_and_no_empty_report(tmp_path, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.inbound.quotas.storage.is_test_process", lambda: False)
    monkeypatch.setattr("ezthrottle_provider.inbound.quotas.storage.running_test", lambda: None)
    with pytest.raises(IncompleteReportError, match="no usage on this machine"):
        Provider(usage_db=tmp_path / "usage.db").report()
    assert not Path(tmp_path / "usage.db").exists()


@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
@pytest.mark.parametrize("text", ["a;=1+1;b", 'a;"=1+1"', "a; +1", "=1", " @a", "a\t-1", "a\n=1", "a;;=1,=2"])
def test_no_spreadsheet_finds_a_formula_in_a_cell(text, delimiter):
    line = 'x,"' + escape_cell(text).replace('"', '""') + '",1'
    cells = [cell for row in csv.reader(line.splitlines(keepends=True), delimiter=delimiter) for cell in row]
    assert [] == [cell for cell in cells if cell.lstrip(' "').startswith(tuple("=+-@"))]
    assert "a-b;c" == escape_cell("a-b;c")


def test_two_stores_that_begin_in_one_second_do_not_count_the_first_twice():
    terms = Terms("pro", is_monthly=True, spans=("1 month",), included=10, span="1 month", price="1")
    later, earlier = (Segment(1_900_000_000, "requests", terms, 5, 0, before) for before in (5, 0))
    [line] = Invoicing([], (), by_day=False).lines_of([later, earlier]).values()
    assert (10, 0) == (line.used, line.over)
