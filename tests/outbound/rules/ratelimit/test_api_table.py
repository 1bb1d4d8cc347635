"""The table of known APIs, with responses written after each API's documentation."""

import json

import pytest

from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.errors import ConfigError
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.rules.ratelimit.known_apis import known_apis, known_rows
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimiter, RateSettings
from ezthrottle_provider.outbound.rules.ratelimit.scopes import rate_limit_key
from ezthrottle_provider.outbound.rules.retry.classify import ResponseAnalysis, analyse_response
from ezthrottle_provider.outbound.rules.settings import Settings

NOW = 1_799_136_000
HOOK = "https://discord.com/api{}/webhooks/12/aB-c_9"
AMAZON = "https://sellingpartnerapi-eu.amazon.com"
SECONDARY = {"message": "You have exceeded a secondary rate limit. Please wait a few minutes before you try again."}


def analyse(url: str, status: int, body: object = None, headers: dict | None = None, apis=None) -> ResponseAnalysis:
    job = Job(url=url if "://" in url else f"https://{url}/")
    content = body.encode() if isinstance(body, str) else json.dumps(body or {}).encode()
    given = list((headers or {}).items())
    return analyse_response(
        job, status, given, content, now=NOW, apis=apis or known_apis(), judge=None, keyed=False, repeated=False
    )


def meta(code: int) -> dict:
    return {"error": {"message": "limit reached", "type": "OAuthException", "code": code}}


def graphql(code: str, **more: object) -> dict:
    return {"errors": [{"message": "no", "extensions": {"code": code, **more}}]}


# The API's name, a URL, the response (status, body, headers), and the expected scope and wait.
RATE_LIMIT_RESPONSES = [
    (
        "openai",
        "api.openai.com",
        429,
        {"error": {"code": "rate_limit_exceeded"}},
        {"retry-after-ms": "250"},
        "key",
        0.25,
    ),
    ("azure-openai", "a.openai.azure.com", 429, None, {"Retry-After": "2"}, "key", 2),
    ("anthropic", "api.anthropic.com", 529, {"error": {"type": "overloaded_error"}}, {}, "key", None),
    (
        "gemini",
        "generativelanguage.googleapis.com",
        429,
        {"error": {"details": [{"retryDelay": "21s"}]}},
        {},
        "key",
        21,
    ),
    ("groq", "api.groq.com", 429, None, {"retry-after": "2"}, "key", 2),
    ("google", "www.googleapis.com", 403, {"error": {"errors": [{"reason": "rateLimitExceeded"}]}}, {}, "key", None),
    ("google-maps", "maps.googleapis.com", 200, {"results": [], "status": "OVER_QUERY_LIMIT"}, {}, "key", None),
    ("mediawiki", "en.wikipedia.org", 200, {"error": {"code": "maxlag"}}, {"Retry-After": "7"}, "key", 7),
    ("mediawiki", "en.wikipedia.org", 200, '<api><error code="maxlag"/></api>', {"X-Database-Lag": "9"}, "key", 5),
    ("binance", "api.binance.com", 418, {"code": -1003}, {"Retry-After": "600"}, "key", 600),
    ("binance", "api3.binance.com", 418, None, {}, "key", 120),
    ("hubspot", "api.hubapi.com", 429, {"policyName": "DAILY"}, {}, "account", None),
    ("bedrock", "bedrock-runtime.us-east-1.amazonaws.com", 429, None, {}, "key", None),
    ("aws", "a.amazonaws.com", 400, {"__type": "com.amazonaws.v1#TransactionInProgressException"}, {}, "job", None),
    ("aws", "a.amazonaws.com", 400, "<Error><Code>PriorRequestNotComplete</Code></Error>", {}, "job", None),
    ("aws", "a.amazonaws.com", 502, None, {"x-amzn-ErrorType": "EC2ThrottledException"}, "key", None),
    ("aws", "a.amazonaws.com", 509, "<Error><Code>BandwidthLimitExceeded</Code></Error>", {}, "key", None),
    ("aws", "a.amazonaws.com", 400, "<Error><Code>KMS.ThrottlingException</Code></Error>", {}, "key", None),
    ("aws", "a.amazonaws.com", 400, {"__type": "KMSThrottlingException"}, {}, "key", None),
    ("aws", "a.amazonaws.com", 400, None, {"x-amzn-query-error": "RequestThrottled;Sender"}, "key", None),
    ("amazon-selling-partner", AMAZON, 429, {"errors": [{"code": "QuotaExceeded"}]}, {}, "key", None),
    ("github", "api.github.com", 403, SECONDARY, {}, "key", 60),
    ("github", "ghe.example", 200, {"errors": [SECONDARY]}, {}, "key", 60),
    ("github", "api.github.com", 403, SECONDARY, {"Retry-After": "90"}, "key", 90),
    (
        "github",
        "api.github.com",
        200,
        {"errors": [{"type": "RATE_LIMIT", "code": "graphql_rate_limit"}]},
        {"x-ratelimit-remaining": "0", "x-ratelimit-reset": str(NOW + 700)},
        "key",
        700,
    ),
    ("gitlab", "gitlab.com", 429, "Retry later", {"Retry-After": "30"}, "key", 30),
    ("stripe", "api.stripe.com", 429, {"error": {"code": "lock_timeout"}}, {}, "job", None),
    ("shopify", "a.myshopify.com", 430, "", {}, "account", None),
    ("shopify", "a.myshopify.com", 200, graphql("THROTTLED"), {}, "key", None),
    ("slack-webhooks", "hooks.slack.com", 429, "rate_limited", {"Retry-After": "1"}, "key", 1),
    ("slack", "slack.com", 200, {"ok": False, "error": "ratelimited"}, {"Retry-After": "30"}, "unknown", 30),
    ("discord", HOOK.format(""), 429, {"retry_after": 1_850}, {"Retry-After": "1850"}, "key", 1.85),
    ("discord", HOOK.format(""), 429, {"retry_after": 0.4}, {"Retry-After": "400"}, "key", 0.4),
    ("discord", HOOK.format(""), 429, "<html>banned", {"Retry-After": "1850"}, "key", 1_850),
    ("discord", HOOK.format("/v10"), 429, {"retry_after": 1_336.5}, {"Retry-After": "1337"}, "key", 1_337),
    ("telegram", "api.telegram.org", 429, {"error_code": 429, "parameters": {"retry_after": 35}}, {}, "unknown", 35),
    ("meta", "graph.facebook.com", 400, meta(4), {}, "key", None),
    ("meta", "graph.facebook.com", 400, meta(17), {}, "key", None),
    ("meta", "graph.facebook.com", 400, meta(131_056), {}, "recipient", None),
    (
        "meta",
        "graph.facebook.com",
        400,
        meta(80_004),
        {"X-Business-Use-Case-Usage": '{"1": [{"estimated_time_to_regain_access": 19}]}'},
        "unknown",
        1_140,
    ),
    ("monday", "api.monday.com", 200, graphql("COMPLEXITY_BUDGET_EXHAUSTED", retry_in_seconds=9), {}, "key", 9),
    (
        "monday",
        "api.monday.com",
        200,
        {"error_code": "ComplexityException", "errors": ["Complexity budget exhausted, reset in 13 seconds"]},
        {},
        "key",
        13,
    ),
    ("x", "api.x.com", 429, None, {"x-rate-limit-remaining": "0", "x-rate-limit-reset": str(NOW + 80)}, "key", 80),
    ("okta", "a.okta.com", 429, None, {"X-Rate-Limit-Remaining": "0", "X-Rate-Limit-Reset": str(NOW + 9)}, "key", 9),
    ("twilio", "verify.twilio.com", 429, {"code": 60_203, "status": 429}, {}, "recipient", None),
    ("aws", "a.amazonaws.com", 400, {"__type": "LimitExceededException", "message": "Rate exceeded"}, {}, "key", None),
    ("discord", "discord.com", 429, {"retry_after": 2.5}, {"X-RateLimit-Scope": "global"}, "account", 2.5),
    ("sendgrid", "api.sendgrid.com", 429, None, {}, "key", None),
    ("hubspot", "api.hubapi.com", 477, None, {"Retry-After": "600"}, "account", 600),
    ("salesforce", "a.my.salesforce.com", 403, [{"errorCode": "REQUEST_LIMIT_EXCEEDED"}], {}, "key", None),
    ("jira", "a.atlassian.net", 429, None, {"RateLimit-Reason": "jira-per-issue-on-write"}, "recipient", None),
    ("xero", "api.xero.com", 429, None, {"Retry-After": "12"}, "key", 12),
    ("notion", "api.notion.com", 429, {"code": "rate_limited"}, {"Retry-After": "3"}, "key", 3),
    ("airtable", "api.airtable.com", 429, None, {}, "unknown", 30),
    ("reddit", "oauth.reddit.com", 429, None, {"X-Ratelimit-Remaining": "0.0", "X-Ratelimit-Reset": "41"}, "key", 41),
    ("spotify", "api.spotify.com", 429, None, {"Retry-After": "79200"}, "key", 79_200),
    ("", "api.example.com", 429, None, {"Retry-After": "5"}, "unknown", 5),
]


@pytest.mark.parametrize(("row", "url", "status", "body", "headers", "about", "wait_s"), RATE_LIMIT_RESPONSES)
def test_rate_limit_response_yields_its_scope_and_wait(row, url, status, body, headers, about, wait_s):
    found = analyse(url, status, body, headers)
    assert (True, about, wait_s) == (found.classification.limited, found.classification.scope, found.info.wait_s)


def test_each_known_api_has_a_source_and_a_test_case() -> None:
    assert all(row.source and row.hosts for row in known_rows().values())
    assert set(known_rows()) == {case[0] for case in RATE_LIMIT_RESPONSES} - {""}


@pytest.mark.parametrize(
    ("url", "status", "body"),
    [
        ("graph.facebook.com", 400, meta(190)),
        ("api.example.com", 400, {"error": {"type": "invalid", "code": 4}}),
        ("api.monday.com", 200, {"errors": [{"message": "Query has complexity of 6000000, which exceeds max"}]}),
        ("api.github.com", 200, {"data": {"viewer": 1}, "errors": [{"type": "RATE_LIMIT"}]}),
        ("api.github.com", 403, {"message": "Resource not accessible by integration"}),
        ("api.example.com", 477, None),
        ("api.example.com", 418, None),
        ("maps.googleapis.com", 200, {"error_message": "No billing", "status": "OVER_DAILY_LIMIT"}),
        ("maps.googleapis.com", 200, {"results": ['"status": "OVER_QUERY_LIMIT"'], "status": "OK"}),
        ("en.wikipedia.org", 200, {"query": {"pages": [{"title": "maxlag"}]}}),
        ("verify.twilio.com", 429, {"code": 60_202, "status": 429}),
        ("a.amazonaws.com", 400, {"__type": "LimitExceededException", "message": "Attempt limit exceeded"}),
    ],
)
def test_errors_that_resemble_rate_limits_are_not_retried(url: str, status: int, body: object) -> None:
    assert not analyse(url, status, body).classification.retryable


def learnt_rps(found: ResponseAnalysis, rps: float | None) -> float:
    limits = RateLimiter(RateSettings(rps=rps))
    limits.learn(0.0, found.info)
    return limits.rps


@pytest.mark.parametrize(("left", "rps"), [(4_900, 20.0), (600, 10.0), (60, 1.0)])
def test_long_window_lowers_the_rate_only_when_nearly_exhausted(left: int, rps: float) -> None:
    headers = {"X-RateLimit-Remaining": str(left), "X-RateLimit-Reset": str(NOW + 3_500)}
    assert rps == learnt_rps(analyse("api.github.com", 200, None, headers), 20.0)


@pytest.mark.parametrize(
    ("limit", "reset", "is_daily"),
    [(14_400, "6s", True), (500_000, "172.8ms", True), (14_400, "4ms", False), (14_400, "1", False)],
)
def test_daily_request_limit_does_not_raise_the_rate(limit: int, reset: str, is_daily: bool) -> None:
    values = {"limit": str(limit), "remaining": str(limit - 1), "reset": reset}
    headers = {f"x-ratelimit-{name}-requests": value for name, value in values.items()}
    assert is_daily == (10.0 == learnt_rps(analyse("api.example.com", 200, None, headers), 10.0))


@pytest.mark.parametrize("family", ["X-RateLimit", "X-Rate-Limit"])
@pytest.mark.parametrize(("reset", "wait_s"), [(60, 60), (3_600, 3_600), (240_000, 240), ((NOW + 9) * 1000, 9)])
def test_unit_of_reset_header_is_inferred_from_its_size(family: str, reset: int, wait_s: int) -> None:
    headers = {f"{family}-Remaining": "0", f"{family}-Reset": str(reset)}
    assert wait_s == analyse("api.example.com", 429, None, headers).info.wait_s


def test_monthly_reset_in_seconds_does_not_raise_the_rate() -> None:
    headers = {"X-RateLimit-Remaining": "900000", "X-RateLimit-Reset": "2000000"}
    assert 2.0 == learnt_rps(analyse("api.example.com", 200, None, headers), 2.0)


@pytest.mark.parametrize(("entry", "count"), [({}, 2), ({"max_rps": 5}, 1), ({"budget": ["5/minute"]}, 1)])
def test_the_parts_of_a_known_api_do_not_multiply_a_configured_bound(entry: dict, count: int) -> None:
    settings = Settings(load_outbound(destinations={"discord.com": entry}))
    urls = [f"https://discord.com/api/v10/channels/{number}/messages" for number in (1, 2)]
    assert count == len({settings.limit_key_of(Job(url=url, headers=(("Authorization", "Bot k"),))) for url in urls})


def test_amazon_rate_header_may_go_below_the_usual_floor() -> None:
    assert 0.0167 == learnt_rps(analyse(AMAZON, 200, None, {"x-amzn-RateLimit-Limit": "0.0167"}), None)


def limits(*urls: str, key: bool = True) -> int:
    return len({rate_limit_key("GET", url, [("Authorization", "Bearer k")] * key, b"") for url in urls})


@pytest.mark.parametrize(
    ("before", "ids", "after"),
    [
        (f"{AMAZON}/catalog/2022-04-01/items/", "B07N4M94KL BOOKXYZABC 0316769487", ""),
        (f"{AMAZON}/listings/2021-08-01/items/", "A2SELLER/RED-M A2SELLER/blue A3OTHER/4711", ""),
        (f"{AMAZON}/products/pricing/v0/listings/", "RED-M blue", "/offers"),
        (f"{AMAZON}/orders/v0/orders/", "902-3159896-1390916 S01-1234567-7654321", "/orderItems"),
        ("https://api.x.com/2/users/by/username/", "ada bob_99", ""),
        ("https://a.okta.com/api/v1/users/", "ada ada@a.test 00ub0oNGTSWTBKOLGLNR", "/groups"),
        ("https://api.sendgrid.com/v3/suppression/bounces/", "ada@a.test bob%40a.test", ""),
    ],
)
def test_paths_that_differ_only_in_ids_share_a_rate_limit(before: str, ids: str, after: str) -> None:
    urls = [before + one + after for one in ids.split()]
    assert (1, 2) == (limits(*urls), limits(*urls, before.removesuffix("/")))


@pytest.mark.parametrize(
    "url",
    [
        "https://api.telegram.org/bot12:{}/sendMessage",
        "https://discord.com/api/webhooks/12/{}",
        "https://hooks.slack.com/services/T1/B1/{}",
    ],
)
def test_each_api_key_in_a_path_has_its_own_rate_limit(url: str) -> None:
    assert 2 == limits(url.format("one"), url.format("one") + "?wait=true", url.format("two"), key=False)


@pytest.mark.parametrize(
    "url",
    [
        "https://a.openai.azure.com/openai/v1/chat/completions",
        "https://generativelanguage.googleapis.com/v1beta/openai/chat/completions",
        "https://api.groq.com/openai/v1/chat/completions",
    ],
)
def test_each_model_in_a_body_has_its_own_rate_limit(url: str) -> None:
    bodies = [json.dumps({"model": model, "input": text}).encode() for model in "ab" for text in "xy"]
    assert 2 == len({rate_limit_key("POST", url, [("api-key", "k")], body) for body in bodies})


def test_configured_api_is_added_to_the_table() -> None:
    refusal = {"status": [409], "code": "SLOW", "about": "recipient", "pause": 20}
    row = {"hosts": ["*.example.com"], "limits_per": ["header:X-Shop"], "refusals": [refusal]}
    settings = Settings(load_outbound(apis={"ours": row, "ghe": {"hosts": ["ghe.example"], "like": "github"}}))
    found = analyse("api.example.com", 409, {"code": "SLOW"}, apis=settings.apis)
    assert ("recipient", 20) == (found.classification.scope, found.info.wait_s)
    assert not analyse("api.example.org", 409, {"code": "SLOW"}, apis=settings.apis).classification.limited
    assert 60 == analyse("ghe.example", 429, apis=settings.apis).info.wait_s
    jobs = [Job(url="https://api.example.com/", headers=(("x-api-key", "k"), ("x-shop", shop))) for shop in "aab"]
    assert 2 == len(set(map(settings.limit_key_of, jobs)))


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"like": "github"}, "hosts.* is missing"),
        ({"hosts": ["a.example"], "like": "githup"}, 'did you mean "github"'),
        ({"hosts": ["a.example"], "parts": ["/a/.*"]}, "a regular expression with a group"),
        ({"hosts": ["a.example"], "refusals": [{"code": "("}]}, "a regular expression"),
        ({"hosts": ["a.example"], "refusals": [{"pause": 5}]}, "name a status, a code"),
        ({"hosts": ["a.example"], "limits_per": ["headers:x"]}, "header:NAME"),
    ],
)
def test_invalid_api_entry_raises_a_descriptive_error(row: dict, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Settings(load_outbound(apis={"ours": row}))
