"""Quotas are written as for the package ``limits``, wherever one is accepted; ``strategy`` says how they count."""

import json
import re
from dataclasses import asdict

import limits
import pytest
from hypothesis import example, given, seed
from hypothesis import strategies as st

from ezthrottle_provider import Customer
from ezthrottle_provider.config import CustomerEntry, Route, Tier, examine, load
from ezthrottle_provider.internal.quota_notation import parse_quota, split_quotas

pytestmark = pytest.mark.unit

spaces = st.sampled_from(["", "", " ", " ", "\t", " \n", "\xa0"])
quotas = st.tuples(
    spaces,
    st.integers(0, 10**6).map(str) | st.sampled_from(["007", "10", "5"]),
    spaces,
    st.sampled_from(["/", "per", "PER"]),
    spaces,
    st.sampled_from(["", "", "0", "1", "02", "30", "3600", "86400"]),
    spaces,
    st.sampled_from(["second", "minute", "Hour", "DAY", "month", "year"]),
    st.sampled_from(["", "s", "S"]),
    spaces,
).map("".join)
valid = st.builds(str.join, st.sampled_from(",;|"), st.lists(quotas, min_size=1, max_size=4))
damage = st.sampled_from(["", ";", "/", "-", ".", "x", " ", "1", "per", "\u017f", " tokens"])
damaged = st.builds(lambda s, at, cut, new: s[:at] + new + s[at + cut :], valid, *[st.integers(0, 12)] * 2, damage)


@seed(47)
@given(valid | damaged)
@example("1/\u017fecond")
@example("10/minute;")
@example("10/minute;5/minute|100 per 86400 seconds")
def test_the_notation_is_that_of_limits_plus_units(text):
    try:
        ours = {quota[1:]: quota.amount for quota in map(parse_quota, split_quotas(text))}
    except ValueError:
        ours = None
    try:
        items = sorted(limits.parse_many(text), key=lambda item: -item.amount)  # so that the lowest wins below
    except ValueError:
        has_short_period = re.search(r"(?:[/\d\s]|per|PER)(?:[smhd]|(?i:(?:sec|min|hr|mo|yr)s?))\b", text)
        assert ours is None or has_short_period or any(unit != "requests" for unit, _, _ in ours)
        return
    expected = {("requests", item.multiples, item.GRANULARITY.name): item.amount for item in items}
    sizes = [(item.amount, item.multiples, item.GRANULARITY.name) for item in items]
    is_in_bounds = all(
        amount <= 10**15 and multiple * parse_quota(f"1/{period}").length_s <= 1000 * 365 * 86_400
        for amount, multiple, period in sizes
    )
    assert (expected if is_in_bounds else None) == ours


@pytest.mark.parametrize(
    "text",
    [
        f"{10**15 + 1}/day",
        "1/1001 years",
        "1/day:;2/hour",
        f"1{' ' * 60}/day",
        ";".join(f"1/{number} hours" for number in range(1, 12)),
    ],
)
def test_out_of_range_quotas_are_rejected_although_limits_accepts_them(text):
    assert limits.parse_many(text)
    with pytest.raises(ValueError, match="must be"):
        split_quotas(text)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("10 per minute", "10 per minute"),
        (["10/minute"], ("10/minute",)),
        ("10/minute; 100/hour", ("10/minute", "100/hour")),
        (["10/minute|100/hour", "5/minute"], ("5/minute", "100/hour")),
        (limits.RateLimitItemPerMinute(10, 2), "10/2 minute"),
        ([limits.parse("1/second"), "9/day"], ("1/1 second", "9/day")),
    ],
)
def test_tiers_customers_and_routes_accept_the_quota_notation(value, expected):
    tables = Tier(quota=value), CustomerEntry(quota=value), Route(path="/", quota=value)
    assert [expected] * 3 == [table.quota for table in tables]
    assert ((expected,) if isinstance(expected, str) else expected) == Customer("a", quota=value).quota


@pytest.mark.parametrize(
    ("short", "long"),
    [
        ("9/min", "9/minute"),
        ("9/5m", "9/5 minutes"),
        ("9 per 2 Hrs", "9/2 hours"),
        ("9/s", "9/second"),
        ("9/mo", "9/month"),
        ("9 rows/2 weeks", "9 rows/14 days"),
    ],
)
def test_periods_may_be_abbreviated(short, long):
    assert parse_quota(long) == parse_quota(short) is not None


@pytest.mark.parametrize("text", ["9/ms", "9/M", "9/mi"])
def test_an_ambiguous_period_is_invalid(text):
    assert parse_quota(text) is None


def test_environment_variables_accept_the_quota_notation():
    config = load(environ={"EZTHROTTLE_TIERS__PRO__QUOTA": "1/second, 9/hour;20/day"})
    assert ("1/second", "9/hour", "20/day") == config.tiers["pro"].quota


@pytest.mark.parametrize("quota", [None, "", [], "1/second;9/day"])
def test_a_customer_survives_json(quota):
    customer = Customer("a", quota=quota)
    assert {customer} == {Customer(**json.loads(json.dumps(asdict(customer))))}


@pytest.mark.parametrize("quota", ["sk-secret", ["1/day", "sk-secret"], 0, {"sk-secret": 1}, [["sk-secret"]]])
def test_an_invalid_quota_of_a_customer_is_not_quoted(quota):
    with pytest.raises(ValueError, match=r"a customer's quota .*must be") as caught:
        Customer("a", quota=quota)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("quota", "expected"),
    [
        ("9/day;5 tokens/hour", ["customers", "tiers"]),
        ("9/day;5/24 hours", []),
        (None, []),  # they may be meant for Customer(quota=...)
    ],
)
def test_a_strategy_without_effect_is_a_warning(quota, expected):
    table = {"quota": quota, "strategy": "moving-window"}
    found = examine(tiers={"pro": table}, customers={"a": table}, environ={})
    assert expected == sorted(warning.path[1] for warning in found.warnings if warning.path[-1] == "strategy")


def test_the_name_of_a_cookie_keeps_its_case():
    assert "cookie:__Host-Id" == load(identify="cookie:__Host-Id").identify
    assert ["E006"] == [problem.id for problem in examine(identify="cookie:a b").problems]
