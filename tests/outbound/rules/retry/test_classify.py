"""The classification of responses from real APIs, after their documentation: headers, codes and bodies."""

import gzip
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.outbound.rules.ratelimit.headers import parse_rate_limit_headers
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimitInfo
from ezthrottle_provider.outbound.rules.retry.classify import Classification, classify_response

NOW = 1_799_136_000.0  # 5 January 2027, 08:00 GMT
SERVED = Classification()
UNKNOWN = Classification("unknown", retryable=True)
LIMITED = Classification("no", retryable=True, limited=True)
NOT_SERVED = Classification("no", retryable=True)


@pytest.mark.parametrize(
    ("status", "headers", "body", "classification"),
    [
        # served
        (200, {}, b"ok", SERVED),
        (202, {"Retry-After": "10"}, b"", SERVED),
        (204, {}, b"", SERVED),
        (404, {}, b"", SERVED),
        (400, {}, b'{"error": "amount is missing"}', SERVED),
        (401, {}, b"", SERVED),
        (403, {}, b"not yours", SERVED),
        (403, {"X-RateLimit-Remaining": "57"}, b"not yours", SERVED),
        (409, {}, b"exists", SERVED),
        (200, {}, b'{"error": null, "rate": 5}', SERVED),
        (200, {}, b'{"errors": [{"extensions": {"code": "NOT_FOUND"}}]}', SERVED),
        (409, {}, b'{"error": {"code": "email_in_use"}}', SERVED),
        # refused by a rate limit
        (429, {}, b"", LIMITED),
        (529, {}, b'{"error": {"type": "overloaded_error"}}', LIMITED),
        (403, {"Retry-After": "60"}, b"secondary", LIMITED),
        (403, {"X-RateLimit-Remaining": "0"}, b"", LIMITED),
        (403, {}, b'{"message": "You have exceeded a secondary rate limit."}', LIMITED),
        (403, {}, b'{"error": {"errors": [{"reason": "userRateLimitExceeded"}]}}', LIMITED),
        (403, {}, b'[{"errorCode": "REQUEST_LIMIT_EXCEEDED"}]', LIMITED),
        (400, {"x-amzn-ErrorType": "ThrottlingException:http://internal/"}, b"{}", LIMITED),
        (400, {}, b'{"__type": "com.amazonaws#ProvisionedThroughputExceededException"}', LIMITED),
        (503, {}, b"<Error><Code>SlowDown</Code></Error>", LIMITED),
        (200, {}, b'{"ok": false, "error": "ratelimited"}', LIMITED),
        (200, {}, b'{"errors": [{"message": "Throttled", "extensions": {"code": "THROTTLED"}}]}', LIMITED),
        (200, {}, b'{"data": null, "errors": [{"type": "RATE_LIMITED"}]}', LIMITED),
        (200, {}, b'{"data": {"issue": null}, "errors": [{"type": "RATE_LIMITED"}]}', LIMITED),
        (200, {}, b'\xef\xbb\xbf\r\n {"ok": false, "error": "ratelimited"}', LIMITED),
        (200, {}, b'{"errors": [{"code": "THROTTLED", "query": "%s"}]}' % (9_000 * b"x"), LIMITED),
        (403, {}, b'{"error": {"details": [{"reason": "RATE_LIMIT_EXCEEDED"}]}}', LIMITED),
        (403, {}, b"Rate limit exceeded\n", LIMITED),
        (
            400,
            {},
            b"<ErrorResponse><Error>\n <Type>Sender</Type>\n <Code>Throttling</Code></Error></ErrorResponse>",
            LIMITED,
        ),
        (400, {}, b"<Response><Errors><Error><Code>RequestLimitExceeded</Code></Error></Errors></Response>", LIMITED),
        (429, {}, b'{"retry_after": 3.27, "global": false}', Classification("no", True, True, 3.27)),
        (429, {}, b'{"error": {"details": [{"retryDelay": "21s"}]}}', Classification("no", True, True, 21.0)),
        # refused for good: waiting does not help
        (429, {}, b'{"error": {"type": "insufficient_quota"}}', Classification("no")),
        (429, {}, b'{"error": {"details": {"error_code": "enforced_spend_limit_reached"}}}', Classification("no")),
        (429, {"x-should-retry": "false"}, b"", Classification("no", limited=True)),
        # never arrived
        (408, {}, b"", NOT_SERVED),
        # may have been served
        (500, {}, b"", UNKNOWN),
        (502, {}, b"", UNKNOWN),
        (503, {"Retry-After": "5"}, b"Backend fetch failed", UNKNOWN),
        (504, {}, b"", UNKNOWN),
        (500, {"x-should-retry": "false"}, b"", Classification("unknown")),
        (409, {"Stripe-Should-Retry": "true"}, b"lock", NOT_SERVED),
    ],
)
def test_documented_responses_are_classified(
    status: int, headers: dict[str, str], body: bytes, classification: Classification
) -> None:
    assert classification == classify_response(status, headers.items(), body)


QUOTED = 'Wait if its "code": "rate_limit_exceeded", or its message says: rate limit exceeded'


@pytest.mark.parametrize(
    ("status", "payload"),
    [
        (200, {"error": None, "output": [{"text": QUOTED}]}),
        (200, {"errors": [], "data": {"text": QUOTED}}),
        (200, {"error": {}, "choices": [{"message": {"content": [QUOTED, "rate_limit_exceeded"]}}]}),
        (200, {"data": {"runs": [{"id": 1, "error": {"code": "rate_limit_exceeded"}}]}}),
        (200, [{"error": {"code": "rate_limit_exceeded"}}]),
        (200, {"error": {"code": "not_found", "message": QUOTED, "param": "rate_limit_exceeded"}}),
        # These have a result beside the error, which a retry would create a second time.
        (200, {"id": "resp_1", "status": "failed", "error": {"code": "rate_limit_exceeded"}}),
        (200, {"data": {"charge": {"id": 7}, "mail": None}, "errors": [{"extensions": {"code": "THROTTLED"}}]}),
        (200, {"error": {"code": "rate_limit_exceeded"}, "log": 70_000 * "x"}),
        (201, {"error": {"code": "rate_limit_exceeded"}}),
        (400, {"error": {"code": "invalid", "message": QUOTED, "value": "rate_limit_exceeded"}}),
        (403, {"message": f"This text is not allowed: {QUOTED}", "text": "rate_limit_exceeded"}),
        (409, {"error": "order 7 is in progress", "request": "idempotency_key_in_use"}),
    ],
)
def test_response_that_quotes_an_error_code_counts_as_served(status: int, payload: object) -> None:
    assert SERVED == classify_response(status, (), json.dumps(payload).encode(), keyed=True)


@pytest.mark.parametrize(
    "body",
    [
        b'data: {"choices": [{"delta": {"content": "Hi"}}]}\n\ndata: {"error": {"code": "rate_limit_exceeded"}}\n\n',
        b'{"error": "ratelimited"}\n{"text": 1}\n',
        b'{"error": "ratelimited"',
        b"<Error><Code>SlowDown</Code></Error>",
        b'"error": "ratelimited"',
        9_000 * b'{"error":',
        gzip.compress(b'{"error": "ratelimited"}', mtime=0),
    ],
)
def test_status_200_without_a_json_object_counts_as_served(body: bytes) -> None:
    assert SERVED == classify_response(200, (), body)


def test_exhausted_credit_is_not_inferred_from_a_message() -> None:
    quoted = {"error": {"code": "rate_limit_exceeded", "message": "This is not insufficient_quota."}}
    assert LIMITED == classify_response(429, (), json.dumps(quoted).encode())


@pytest.mark.parametrize(
    ("body", "keyed", "repeated", "classification"),
    [
        (b'{"error": {"code": "idempotency_key_in_use"}}', True, False, UNKNOWN),
        (b'{"title": "A request is outstanding for this Idempotency-Key"}', True, False, UNKNOWN),
        (b"a request with this key is in progress", True, False, UNKNOWN),
        (b"conflict", True, True, UNKNOWN),
        (b"conflict", True, False, SERVED),
        (b"conflict", False, True, SERVED),
    ],
)
def test_conflict_with_an_earlier_attempt_is_retryable(
    body: bytes, keyed: bool, repeated: bool, classification: Classification
) -> None:
    assert classification == classify_response(409, (), body, keyed=keyed, repeated=repeated)


@given(
    st.integers(100, 999),
    st.lists(st.tuples(st.sampled_from(["Retry-After", "x-should-retry", "X-RateLimit-Remaining", "x"]), st.text())),
    st.binary() | st.sampled_from([b'{"error": "ratelimited"}', b'{"retry_after": 99999999999}', b"SlowDown"]),
    st.booleans(),
    st.booleans(),
)
def test_any_response_has_a_consistent_classification(
    status: int, headers: list[tuple[str, str]], body: bytes, keyed: bool, repeated: bool
) -> None:
    classification = classify_response(status, headers, body, keyed=keyed, repeated=repeated)
    assert classification.served != "yes" or not classification.retryable
    assert not classification.limited or classification.served == "no"
    assert classification.wait_s is None or 0 < classification.wait_s < 32 * 86_400


def info(headers: dict[str, str], status: int | None = None) -> RateLimitInfo:
    return parse_rate_limit_headers(headers.items(), now=NOW, status=status)


@pytest.mark.parametrize(
    "headers",
    [
        {"Retry-After": "30"},
        {"Retry-After": "30.0"},
        {"Retry-After": "Tue, 05 Jan 2027 08:00:30 GMT"},
        {"Retry-After": "Tuesday, 05-Jan-27 08:00:30 GMT"},
        {"Retry-After": "Tue Jan  5 08:00:30 2027"},
        {"retry-after-ms": "30000"},
        {"x-ms-retry-after-ms": "30000"},
        {"x-amz-retry-after": "30000"},
        {"X-RateLimit-Retry-After": "30"},
        *(
            {"X-RateLimit-Remaining": "0", "X-RateLimit-Reset": reset}
            for reset in (
                "30",
                "1799136030",
                "1799136030.0",
                "1799136030000",
                "2027-01-05T08:00:30Z",
                "2027-01-05T09:00:30+01:00",
                "Tue Jan 05 2027 09:00:30 GMT+0100 (Central European Standard Time)",
                "30s",
            )
        ),
        {"X-RateLimit-Remaining": "0", "X-RateLimit-Reset-After": "30.0", "X-RateLimit-Reset": "1799136099"},
        {"X-RateLimit-Remaining": "0.0", "X-RateLimit-Reset": "30"},
        {"X-RateLimit-Remaining": "0, 499", "X-RateLimit-Reset": "30"},
        {"RateLimit-Remaining": "0;w=21600", "RateLimit-Reset": "30"},
        {"RateLimit-Remaining": "0", "RateLimit-ResetTime": "Tue, 05 Jan 2027 08:00:30 GMT"},
        {"X-Rate-Limit-Remaining": "0", "X-Rate-Limit-Reset": "1799136030"},
        {"X-Rate-Limit-Remaining": "0", "X-Rate-Limit-Reset": "30000"},
        {"anthropic-ratelimit-requests-remaining": "0", "anthropic-ratelimit-requests-reset": "2027-01-05T08:00:30Z"},
        {"anthropic-ratelimit-tokens-remaining": "0", "anthropic-ratelimit-tokens-reset": "2027-01-05T08:00:30Z"},
        {"x-ratelimit-remaining-requests": "0", "x-ratelimit-reset-requests": "30s"},
        {"x-ratelimit-remaining-tokens": "0", "x-ratelimit-reset-tokens": "30"},
        {"RateLimit": "limit=100, remaining=0, reset=30"},
        {"RateLimit": '"api";r=0;t=30'},
        {"RateLimit": "api;a=0;w=30"},
        {"RateLimit": "API;a=0;w=30", "RateLimit-Policy": '"api";q=100;w=60'},
    ],
)
def test_every_header_format_for_a_wait_is_parsed(headers: dict[str, str]) -> None:
    found = info(headers, 429)
    assert 30.0 == found.wait_s


def test_repeated_ratelimit_fields_are_joined() -> None:
    lines = [("RateLimit", '"minute";r=50;t=60'), ("ratelimit", '"second";r=0;t=30')]
    assert 30.0 == parse_rate_limit_headers(lines, now=NOW).wait_s


def test_reset_time_is_relative_to_the_date_header() -> None:
    behind = {"Date": "Tue, 05 Jan 2027 07:00:00 GMT", "X-RateLimit-Remaining": "0", "X-RateLimit-Reset": "1799132430"}
    assert 30.0 == info(behind).wait_s


@pytest.mark.parametrize(
    "headers", [{"Retry-After": "0"}, {"X-RateLimit-Remaining": "0", "X-RateLimit-Reset": "1799135990"}]
)
def test_elapsed_wait_is_ignored(headers: dict[str, str]) -> None:
    assert RateLimitInfo() == info(headers, 429)


def test_bucket_reset_yields_the_refill_rate() -> None:
    names = ("limit", "remaining", "reset")
    full = info(dict(zip((f"x-ratelimit-{name}-requests" for name in names), ("60", "59", "1s"), strict=True)))
    empty = info(dict(zip((f"x-ratelimit-{name}-requests" for name in names), ("60", "0", "60s"), strict=True)))
    assert (pytest.approx(1 + 59 / 60), None) == (full.rps, full.wait_s)
    assert (1.0, 1.0) == (empty.rps, empty.wait_s)


def test_retry_after_on_success_delays_no_other_request() -> None:
    assert RateLimitInfo() == info({"Retry-After": "10"}, 202)


@pytest.mark.parametrize(
    "headers",
    [
        {"X-RateLimit-Remaining": "-1", "X-RateLimit-Reset": "0"},  # unknown
        {"X-RateLimit-Remaining": "0", "X-RateLimit-Reset": "30", "Age": "50"},  # from a cache
        {"X-RateLimit-Limit": "5000"},
    ],
)
def test_unknown_cached_or_incomplete_limits_are_ignored(headers: dict[str, str]) -> None:
    assert RateLimitInfo() == info(headers)


def test_judge_overrides_classification_unless_its_verdict_is_invalid() -> None:
    seen = []

    def judge(status: int, headers: object, body: bytes) -> str | None:
        seen.append((status, headers, body))
        return {b"busy": "limited", b"no": "failed", b"odd": "sure"}.get(body)

    classifications = [
        classify_response(200, [("X-A", "1")], body, judge=judge) for body in (b"busy", b"no", b"odd", b"")
    ]
    assert [LIMITED, Classification(failed=True), SERVED, SERVED] == classifications
    assert (200, {"x-a": "1"}, b"busy") == seen[0]


def test_exception_message_of_a_judge_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    def judge(status: int, headers: object, body: bytes) -> str:
        raise ValueError(body.decode())

    assert SERVED == classify_response(200, (), b"secret", judge=judge)
    assert "ValueError at test_classify.py" in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    "body",
    [
        b'data: {"error": {"code": "rate_limit_exceeded"}}\n\n',
        b'event: error\ndata: {"type": "error", "error": {"type": "rate_limit_error", "code": "ratelimited"}}\n\n',
        b'data: {"type": "response.created"}\n\ndata: {"type": "error", "code": "rate_limit_exceeded"}\n\n',
    ],
)
def test_a_stream_that_is_rejected_before_any_output_is_limited(body: bytes) -> None:
    assert classify_response(200, (), body).limited


@pytest.mark.parametrize(
    "error",
    [
        {"code": "insufficient_quota"},
        {"type": "insufficient_credits"},
        {"code": "credit_balance_exhausted"},
        {"code": "organization_spend_limit_exceeded"},
        {"code": "billing_not_active"},
        {"code": 429, "message": "Your prepayment credits are depleted."},
        {"code": 429, "message": "Your project has exceeded its monthly spending cap."},
    ],
)
def test_spent_credit_is_not_retried(error: dict) -> None:
    assert not classify_response(429, (), json.dumps({"error": error}).encode()).retryable
