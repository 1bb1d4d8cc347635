"""A quota in "calls" counts requests unless the config lists calls, and a unit that nothing reports is warned of."""

from contextlib import contextmanager

import pytest
from flask import Flask, request

from ezthrottle_provider import Provider, set_cost, set_customer, take_quota
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue


@contextmanager
def serving(quota=None, *, strategy="fixed-window", report=set_cost, unit="calls", **options):
    """Serve an app whose path /dial reports one unit. Each request takes a second."""
    clock = FakeClock(100.0)
    provider = Provider(tiers={"default": {"quota": quota, "strategy": strategy}}, clock=clock, **options)
    app = Flask("example")
    FairQueue(app, provider=provider)

    def view():
        name = request.path[1:]
        set_customer(request, "anna")
        if name == "dial":
            report(request, {unit: 1})
        return "", 401 if name == "wrong" else 200

    for name in ("a", "b", "dial", "wrong"):
        app.add_url_rule(f"/{name}", name, view)

    def get(*names):
        responses = []
        for name in names:
            clock.advance(1)
            responses.append(app.test_client().get(f"/{name}", headers={"x-api-key": "key"}, buffered=True))
        return responses

    try:
        yield provider, get
    finally:
        provider.close()


def statuses(responses):
    return [response.status_code for response in responses]


@pytest.mark.parametrize("unit", ["calls", "call", "req", "request", "hits", "api_calls"])
@pytest.mark.parametrize(("period", "strategy"), [("year", "fixed-window"), ("hour", "moving-window")])
def test_word_for_requests_behaves_like_no_unit(unit, period, strategy):
    def outcome(quota):
        with serving(quota, strategy=strategy, timezone="Asia/Tokyo") as (provider, get):
            responses = get("a", "b", "a")
            remaining = [response.headers["ratelimit"].partition(";t=")[0] for response in responses]
            used = [(one.unit, one.used) for one in provider.usage("anna")]
            provider.credit("anna", 1)
            return statuses(responses + get("a", "a")), remaining, used

    found = outcome(f"2 {unit}/{period}")
    assert [200, 200, 429, 200, 429] == found[0]
    assert outcome(f"2/{period}") == found


def test_route_quota_in_attempts_counts_its_statuses():
    with serving(routes=[{"path": "/*", "quota": "2 attempts/hour", "quota_statuses": [401]}]) as (_, get):
        assert [200, 200, 200, 401, 401, 429] == statuses(get(*"aaa", *["wrong"] * 3))


@pytest.mark.parametrize("report", [set_cost, take_quota])
def test_listed_calls_are_not_mixed_with_requests(report):
    with serving("2 calls/year", report=report, reported_units=["calls"]) as (provider, get):
        assert [200] * 5 + [429, 200] == statuses(get("a", "dial", "a", "a", "dial", "dial", "a"))
        assert [("calls", 2)] == [(one.unit, one.used) for one in provider.usage("anna")]


@pytest.mark.parametrize("report", [set_cost, take_quota])
def test_calls_that_are_not_listed_stay_requests_when_the_app_reports_them(report, caplog):
    with serving("2 calls/year", report=report) as (provider, get):
        assert [200, 200, 429, 429] == statuses(get("dial", "a", "a", "dial"))
        assert [("requests", 2)] == [(one.unit, one.used) for one in provider.usage("anna")]
    assert 1 == caplog.text.count("list it in reported_units")


@pytest.mark.parametrize("options", [{"reported_units": ["calls"]}, {"cost": "calls"}])
def test_declared_unit_never_counts_requests(options):
    with serving("2 calls/year", **options) as (_, get):
        assert [200] * 4 == statuses(get(*"aaaa"))


@pytest.mark.parametrize(("listed", "expected"), [([], ("requests", 2)), (["calls"], ("calls", 1))])
def test_other_process_reads_the_right_count(store_server, listed, expected):
    options = {"redis_url": store_server.url, "secret": "s" * 32, "namespace": store_server.fresh_namespace()}
    with serving("5 calls/year", reported_units=listed, **options) as (_, get):
        get("a", "dial")
    with serving("5 calls/year", reported_units=listed, **options) as (provider, _):
        assert [expected] == [(one.unit, one.used) for one in provider.usage("anna")]


@pytest.mark.parametrize(("first", "declared", "expected"), [("a", [], 1), ("dial", [], 0), ("a", ["rows"], 0)])
@pytest.mark.slow
def test_unit_that_nothing_reports_is_warned_of_once(first, declared, expected, caplog):
    with serving("2 rows/year", unit="rows", reported_units=declared) as (_, get):
        get(first, *"a" * 110)
    assert expected == caplog.text.count("W039")
