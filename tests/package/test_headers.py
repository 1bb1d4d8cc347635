"""The format of our headers, written and read."""

import math
from collections.abc import Iterable

import http_sf
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ezthrottle_provider.headers import (
    AQUEDUCT,
    AQUIFER,
    EZTHROTTLE,
    FAMILIES,
    AdvertisedRate,
    Advice,
    Policy,
    parse,
    problem,
    render,
    retry_after,
)

pytestmark = pytest.mark.unit

REASONS = (
    "max_queue",
    "max_queue_total",
    "max_wait",
    "predicted_wait",
    "quota",
    "max_streams",
    "paused",
    "draining",
    "fair_share",
)
NAMES = [name.decode() for family in (AQUEDUCT, EZTHROTTLE, AQUIFER) for name in family]


policies = st.builds(
    Policy,
    name=st.text(),
    quota=st.integers(),
    unit=st.sampled_from(["requests", "content-bytes", "concurrent-requests", "tokens"]),
    window_s=st.none() | st.integers(),
    remaining=st.none() | st.integers(),
    reset_s=st.none() | st.integers(),
    cost=st.none() | st.integers(),
)
advices = st.builds(
    Advice,
    rps=st.floats(),
    max_concurrent=st.integers(max_value=10**12),
    account_queue=st.booleans(),
    policies=st.lists(policies, max_size=4).map(tuple),
)


def advice(*policies: Policy, rps: float = 12.5, max_concurrent: int = 3, account_queue: bool = True) -> Advice:
    return Advice(rps=rps, max_concurrent=max_concurrent, account_queue=account_queue, policies=policies)


def read(*pairs: tuple[str | bytes, str | bytes]) -> AdvertisedRate:
    return parse(pairs)


# --- rendering


def test_the_ezthrottle_family_has_rate_concurrency_and_queue_mode():
    assert [
        (b"x-ezthrottle-rps", b"12.5"),
        (b"x-ezthrottle-max-concurrent", b"3"),
        (b"x-ezthrottle-account-queue", b"enabled"),
    ] == render(advice(), ("ezthrottle",))


def test_a_shared_queue_is_shown_as_disabled():
    assert (b"x-ezthrottle-account-queue", b"disabled") in render(advice(account_queue=False), ("ezthrottle",))


def test_the_aqueduct_family_has_the_same_values_under_its_own_names():
    assert [
        (b"x-aqueduct-rps", b"12.5"),
        (b"x-aqueduct-max-concurrent", b"3"),
        (b"x-aqueduct-account-queue", b"enabled"),
    ] == render(advice(), ("aqueduct",))


def test_the_ratelimit_family_is_that_of_draft_12_and_can_be_read_by_drafts_8_to_11():
    concurrent = Policy("conc", 10, unit="concurrent-requests")
    per_minute = Policy("permin", 50, window_s=60, remaining=20, reset_s=23, cost=3)
    assert [
        (b"ratelimit-policy", b'"conc";q=10;qu="concurrent-requests", "permin";q=50;w=60'),
        (b"ratelimit", b'"permin";r=20;t=23;a=20;w=23;c=3'),
    ] == render(advice(concurrent, per_minute), ("ratelimit",))


def test_a_custom_unit_is_named_in_ratelimit_and_omitted_from_x_ratelimit():
    tokens = Policy("tokens", 1_000_000, unit="tokens", window_s=86_400, remaining=900)
    assert [
        (b"ratelimit-policy", b'"tokens";q=1000000;qu="tokens";w=86400'),
        (b"ratelimit", b'"tokens";r=900;a=900'),
    ] == render(advice(tokens), ("ratelimit", "x-ratelimit"))


def test_the_x_ratelimit_family_shows_the_request_policy_with_least_left():
    per_minute = Policy("permin", 50, window_s=60, remaining=20, reset_s=23)
    per_month = Policy("month", 1_000_000, window_s=2_592_000, remaining=19, reset_s=86_400)
    slots = Policy("conc", 10, unit="concurrent-requests", remaining=1)
    assert [
        (b"x-ratelimit-limit", b"1000000"),
        (b"x-ratelimit-remaining", b"19"),
        (b"x-ratelimit-reset", b"86400"),
    ] == render(advice(per_minute, slots, per_month), ("x-ratelimit",))


def test_of_two_policies_with_equally_little_left_the_one_that_lasts_longer_is_shown():
    per_minute = Policy("permin", 50, window_s=60, remaining=0, reset_s=23)
    per_month = Policy("month", 1_000_000, window_s=2_592_000, remaining=0, reset_s=86_400)
    headers = dict(render(advice(per_minute, per_month), ("x-ratelimit",)))
    assert b"86400" == headers[b"x-ratelimit-reset"]


@pytest.mark.parametrize("family", ["ratelimit", "x-ratelimit"])
def test_a_family_without_values_is_omitted(family: str):
    assert [] == render(advice(), (family,))


def test_families_are_rendered_in_the_configured_order():
    names = [name for name, _ in render(advice(Policy("p", 1, remaining=1)), ("ratelimit", "ezthrottle"))]
    assert [b"ratelimit-policy", b"ratelimit", *EZTHROTTLE] == names


def test_an_unknown_family_is_a_key_error():
    with pytest.raises(KeyError, match="x-rate"):
        render(advice(), ("x-rate",))


@pytest.mark.parametrize(
    ("rps", "text"),
    [
        (12.5, b"12.5"),
        (0.75, b"0.75"),
        (1250, b"1250"),
        (1250.4, b"1250"),
        (10, b"10"),
        (99.99, b"100"),
        (123.456, b"123"),
        (0.012345, b"0.0123"),
        (0.0001, b"0.001"),
        (0, b"0.001"),
        (-3, b"0.001"),
        (math.nan, b"0.001"),
        (1e12, b"1000000000000"),
        (math.inf, b"999999999999999"),
    ],
)
def test_a_rate_is_compact_and_positive_and_has_no_exponent(rps: float, text: bytes):
    assert text == render(advice(rps=rps), ("ezthrottle",))[0][1]


def test_the_advertised_concurrency_is_at_least_one():
    assert b"1" == render(advice(max_concurrent=0), ("ezthrottle",))[1][1]


@given(advices)
@settings(max_examples=settings.default.max_examples // 3)
def test_whatever_is_rendered_is_a_valid_header(given_advice: Advice):
    for name, value in render(given_advice, FAMILIES):
        assert name == name.lower()
        assert value
        assert all(0x20 <= byte < 0x7F for byte in value)
        if name.startswith(b"ratelimit"):
            http_sf.parse(value, tltype="list")


@given(advices, st.sampled_from(["ezthrottle", "aqueduct"]))
@settings(max_examples=settings.default.max_examples // 3)
def test_rendered_headers_parse_back_to_the_same_values(given_advice: Advice, family: str):
    parsed = parse(render(given_advice, (family,)))
    assert 0 == parsed.ignored
    assert max(given_advice.max_concurrent, 1) == parsed.max_concurrent
    assert given_advice.account_queue == parsed.account_queue
    assert parsed.rps is not None
    if 0.001 <= given_advice.rps <= 999_999_999_999_999:
        assert given_advice.rps == pytest.approx(parsed.rps, rel=0.005)
    else:
        assert 0 < parsed.rps < math.inf


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, b"1"),
        (-5, b"1"),
        (math.nan, b"1"),
        (1, b"1"),
        (1.0001, b"2"),
        (59.2, b"60"),
        (math.inf, b"2147483647"),
    ],
)
def test_retry_after_is_whole_seconds_rounded_up_and_at_least_one(seconds: float, text: bytes):
    assert text == retry_after(seconds)


# --- rejections


def test_a_rejection_body_has_limit_position_and_retry_after():
    body = msgspec.json.decode(problem("max_queue", retry_after_s=2.1, position=101))
    assert "max_queue" == body["limit"]
    assert 101 == body["position"]
    assert 3 == body["retry_after"]
    assert "urn:ezthrottle:problem:max_queue" == body["type"]
    assert 429 == body["status"]


def test_a_rejection_body_omits_a_missing_position():
    assert "position" not in msgspec.json.decode(problem("quota", retry_after_s=60))


def test_the_status_in_the_body_is_that_of_the_response():
    assert 503 == msgspec.json.decode(problem("draining", status=503, retry_after_s=5))["status"]


@pytest.mark.parametrize("reason", REASONS)
def test_every_rejection_reason_has_its_own_text(reason: str):
    texts = [
        (body["title"], body["detail"])
        for body in (msgspec.json.decode(problem(other, retry_after_s=1)) for other in (*REASONS, "something-new"))
    ]
    body = msgspec.json.decode(problem(reason, retry_after_s=1))
    assert 1 == texts.count((body["title"], body["detail"]))


def test_an_unknown_rejection_reason_gets_a_generic_text():
    body = msgspec.json.decode(problem("something-new", retry_after_s=1))
    assert "something-new" == body["limit"]
    assert body["title"]
    assert body["detail"]


@given(st.floats())
def test_retry_after_is_the_same_in_header_and_body(seconds: float):
    body = msgspec.json.decode(problem("quota", retry_after_s=seconds))
    assert int(retry_after(seconds)) == body["retry_after"]


# --- parsing


def test_unrelated_headers_are_ignored():
    assert AdvertisedRate() == read(("Content-Type", "text/plain"), ("X-EZTHROTTLE-Something", "1"))


@pytest.mark.parametrize("spell", [str.upper, str.lower, str.title, str.encode])
def test_names_are_read_in_any_case_as_text_or_bytes(spell):
    assert 10.0 == read((spell("x-ezthrottle-rps"), "10")).rps
    assert 10.0 == read((spell("x-ezthrottle-rps"), b" 10\t")).rps


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 2, 0)])
def test_precedence_is_aqueduct_then_ezthrottle_then_aquifer(order: Iterable[int]):
    sent = [("x-aqueduct-rps", "1"), ("x-ezthrottle-rps", "2"), ("x-aquifer-rps", "3")]
    assert 1.0 == read(*(sent[index] for index in order)).rps
    assert 2.0 == read(*(sent[index] for index in order if index != 0)).rps
    assert 3.0 == read(sent[2]).rps


def test_values_of_different_families_are_combined():
    parsed = read(
        ("x-aquifer-max-concurrent", "7"), ("x-aqueduct-rps", "3"), ("x-ezthrottle-account-queue", "Disabled")
    )
    assert AdvertisedRate(rps=3.0, max_concurrent=7, account_queue=False) == parsed


def test_an_invalid_value_falls_back_to_the_next_family():
    assert AdvertisedRate(rps=4.0, ignored=1) == read(("x-aqueduct-rps", "fast"), ("x-ezthrottle-rps", "4"))


def test_the_first_valid_value_of_a_repeated_header_wins():
    assert AdvertisedRate(rps=4.0, ignored=1) == read(
        ("x-aqueduct-rps", ""), ("x-aqueduct-rps", "4"), ("x-aqueduct-rps", "5")
    )


@pytest.mark.parametrize(("text", "rps"), [("10", 10.0), ("0.5", 0.5), (".5", 0.5), ("5.", 5.0), ("1e2", 100.0)])
def test_a_finite_positive_rate_is_read(text: str, rps: float):
    assert rps == read(("x-ezthrottle-rps", text)).rps


GARBAGE = [
    "",
    "0",
    "-1",
    "nan",
    "inf",
    "10abc",
    "abc",
    "1_0",
    "0x10",
    "10, 20",
    "१०",
    "1 0",
    "--",
    "+",
    "e5",
    "1" * 1000,
]


@pytest.mark.parametrize("value", [*GARBAGE, "1e309", "1e-400", "0.0"])
def test_an_invalid_rate_is_ignored_and_counted(value: str):
    assert AdvertisedRate(ignored=1) == read(("x-ezthrottle-rps", value))


@pytest.mark.parametrize("value", [*GARBAGE, "1.5", "1e2"])
def test_an_invalid_concurrency_is_ignored_and_counted(value: str):
    assert AdvertisedRate(ignored=1) == read(("x-ezthrottle-max-concurrent", value))


@pytest.mark.parametrize("value", [*GARBAGE, "true", "on", "enabled, disabled"])
def test_an_invalid_queue_mode_is_ignored_and_counted(value: str):
    assert AdvertisedRate(ignored=1) == read(("x-ezthrottle-account-queue", value))


texts = st.text() | st.from_regex(r"[0-9.eE+-]{0,12}") | st.sampled_from(["enabled", "disabled"])
hostile_names = st.sampled_from(NAMES) | st.text()


@given(
    st.lists(
        st.tuples(hostile_names | hostile_names.map(lambda name: name.encode("utf-8", "replace")), texts | st.binary())
    )
)
@settings(max_examples=settings.default.max_examples // 3)
def test_parsing_never_raises_and_returns_only_values_in_range(headers: list[tuple[str | bytes, str | bytes]]):
    parsed = parse(headers)
    assert parsed.rps is None or 0 < parsed.rps < math.inf
    assert parsed.max_concurrent is None or parsed.max_concurrent >= 1
    assert parsed.account_queue in (None, True, False)
    assert 0 <= parsed.ignored <= len(headers)
