"""How a request is built: its URL, redirects, rate limit key, idempotency key and body."""

from uuid import UUID

import pytest

from ezthrottle_provider.errors import JobError
from ezthrottle_provider.outbound.http.models import RawResponse, Request
from ezthrottle_provider.outbound.http.redirects import build_redirect
from ezthrottle_provider.outbound.http.urls import target_of
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.parsing import parse
from ezthrottle_provider.outbound.rules.ratelimit.scopes import find_api_key, rate_limit_key

URL = "https://api.example.com/orders"


@pytest.mark.parametrize(
    ("rest", "sent"),
    [
        ("", "/"),
        ("?a=1", "/?a=1"),
        ("/a%2Fb%3Ac?next=https%3A%2F%2Fx&sig=ab%2Fcd%3D", None),
        ("/a/../b//c;v=1?x=(1),'2'&y=~*+$@!", None),
        ("/a?b=two+words&c=%e2%82%ac", None),
        ("/a#part", "/a"),
        ("/münchen?ort=köln", "/m%C3%BCnchen?ort=k%C3%B6ln"),
        ('/a?b="x"|{y}^`', "/a?b=%22x%22%7C%7By%7D%5E%60"),
        ("/100%?a=%2F", "/100%25?a=%2F"),
    ],
)
def test_a_url_is_sent_byte_for_byte_where_it_can_be(rest: str, sent: str | None) -> None:
    assert (rest if sent is None else sent) == target_of(f"https://api.example.com{rest}")


def redirected(status: int, location: str, *set_cookies: str, method: str = "POST") -> Request:
    headers = (
        ("Authorization", "Bearer secret"),
        ("Idempotency-Key", "k1"),
        ("Cko-Idempotency-Key", "k2"),
        ("Cookie", "a=1; b=2"),
        ("Content-Type", "text/plain"),
    )
    response = RawResponse(status, (("Location", location), *(("Set-Cookie", value) for value in set_cookies)), b"")
    found = build_redirect(Request(method, URL, headers, b"body", 1.0), response)
    assert found is not None
    return found


@pytest.mark.parametrize("status", [307, 308])
def test_the_idempotency_key_follows_to_another_origin_and_secrets_do_not(status: int) -> None:
    names = {name for name, _ in redirected(status, "https://other.example.com/").headers}
    assert {"Idempotency-Key", "Cko-Idempotency-Key", "Content-Type"} == names


def test_cookies_of_a_redirect_are_sent_only_to_the_same_origin() -> None:
    cookies = dict(redirected(307, "/next", "b=3; Path=/; HttpOnly", "c=4").headers)["Cookie"]
    assert "a=1; b=3; c=4" == cookies
    assert "Cookie" not in dict(redirected(307, "https://other.example.com/", "c=4").headers)


SIGNED = "AWS4-HMAC-SHA256 Credential=AKIA1/20270105/us-east-1/s3/aws4_request, SignedHeaders=host, Signature={}"


@pytest.mark.parametrize(
    ("header", "first", "second", "same"),
    [
        ("Authorization", "Bearer a", "Bearer b", False),
        ("x-goog-api-key", "a", "b", False),
        ("PRIVATE-TOKEN", "a", "b", False),
        ("X-Shopify-Access-Token", "a", "b", False),
        ("Authorization", SIGNED.format("01"), SIGNED.format("02"), True),
        ("Authorization", SIGNED.format("01"), SIGNED.format("01").replace("AKIA1", "AKIA2"), False),
        (
            "Authorization",
            'OAuth oauth_consumer_key="c", oauth_nonce="1", oauth_token="t"',
            'OAuth oauth_nonce="2", oauth_token="t", oauth_consumer_key="c"',
            True,
        ),
    ],
)
def test_the_api_key_is_found_in_each_known_header(header: str, first: str, second: str, same: bool) -> None:
    keys = [find_api_key([("Accept", "*/*"), (header, value)], URL) for value in (first, second)]
    assert all(keys)
    assert same is (keys[0] == keys[1])


def test_an_api_key_in_the_query_is_found_but_a_short_id_is_not() -> None:
    assert "AIzaSyA-1234567890" == find_api_key((), f"{URL}?alt=json&key=AIzaSyA-1234567890")
    assert "AKIA1234567890123456" == find_api_key((), f"{URL}?X-Amz-Credential=AKIA1234567890123456%2F20270105%2Fs3")
    assert "" == find_api_key((), f"{URL}?key=item17")


@pytest.mark.parametrize("name", ["execute_before", "retry_at"])
@pytest.mark.parametrize("given", [1_797_854_284, 1_797_854_284.0, "1797854284e0", 1_797_854_284_000.7])
def test_a_time_may_be_given_in_seconds(name: str, given: object) -> None:
    assert 1_797_854_284_000 == getattr(parse({"url": "https://api.example.com", name: given}), name)


@pytest.mark.parametrize("given", [True, "soon", float("nan"), float("inf"), -1, 2**60, [1]])
def test_an_invalid_time_is_rejected_with_its_field_name(given: object) -> None:
    with pytest.raises(JobError, match="retry_at"):
        parse({"url": "https://api.example.com", "fallback_job": {"url": "https://a.test", "retry_at": given}})


@pytest.mark.parametrize(
    ("host", "first", "second", "same"),
    [
        ("api.openai.com", ("/v1/responses", b'{"model": "a"}'), ("/v1/chat/completions", b'{"model": "a"}'), True),
        (
            "api.openai.com",
            ("/v1/responses", b'{"input": ""model": 1", "model": "a"}'),
            ("/", b'{"model": "b"}'),
            False,
        ),
        ("x.openai.azure.com", ("/openai/deployments/a/x", b""), ("/openai/deployments/b/x", b""), False),
        ("generativelanguage.googleapis.com", ("/v1/models/a:go", b""), ("/v1/models/b:go", b""), False),
        ("api.github.com", ("/search/issues", b""), ("/repos/a/b", b""), False),
        ("api.github.com", ("/user", b""), ("/repos/a/b", b""), True),
        ("slack.com", ("/api/chat.postMessage", b""), ("/api/users.list", b""), False),
        ("discord.com", ("/api/v10/channels/1/messages/5", b""), ("/api/v10/channels/1/messages/6", b""), True),
        ("discord.com", ("/api/v10/channels/1/messages", b""), ("/api/v10/channels/2/messages", b""), False),
        ("api.x.com", ("/2/users/17/tweets", b""), ("/2/users/18/tweets", b""), True),
        ("api.x.com", ("/2/users/17/tweets", b""), ("/2/users/17/likes", b""), False),
        ("api.example.com", ("/a", b'{"model": "a"}'), ("/b", b'{"model": "b"}'), True),
    ],
)
def test_known_apis_have_their_own_rate_limit_scopes(
    host: str, first: tuple[str, bytes], second: tuple[str, bytes], same: bool
) -> None:
    key = [("Authorization", "Bearer k")]
    one, other = (rate_limit_key("GET", f"https://{host}{path}", key, body) for path, body in (first, second))
    assert same is (one == other)


def test_the_config_sets_the_rate_limit_scopes_of_other_apis() -> None:
    def limit(method: str, path: str, body: bytes, *per: str) -> str:
        return rate_limit_key(method, f"https://api.example.com{path}", [("Authorization", "k")], body, per)

    assert limit("GET", "/orders/17", b"", "path") == limit("POST", "/orders/99", b"", "path")
    assert limit("GET", "/orders/17", b"", "method", "path") != limit("POST", "/orders/17", b"", "method", "path")
    assert limit("GET", "/orders", b"", "path") != limit("GET", "/items", b"", "path")
    assert limit("POST", "/", b'{"model": "a"}', "model") != limit("POST", "/", b'{"model": "b"}', "model")
    assert limit("POST", "/", b"[1]", "model") == limit("POST", "/", b"\xff", "model")


def sent_key(**fields: object) -> str:
    return dict(Job(url=URL, method="POST", **fields).with_idempotency_header().headers)["Idempotency-Key"]


def test_the_idempotency_header_is_stable_and_differs_between_users() -> None:
    assert "order-17" == sent_key(idempotent_key="order-17")
    assert sent_key(idempotent_key="a", user_id="eve") == sent_key(idempotent_key="a", user_id="eve")
    assert sent_key(idempotent_key="a", user_id="eve") != sent_key(idempotent_key="a", user_id="bob")
    assert "mine" == sent_key(idempotent_key="a", headers=(("Idempotency-Key", "mine"),))


def test_a_generated_idempotency_key_is_a_uuid() -> None:
    for key in (sent_key(), sent_key(idempotent_key="ü"), sent_key(idempotent_key="a", tenant="t")):
        assert 4 == UUID(key).version
        assert key == str(UUID(key))
    assert sent_key() != sent_key()


@pytest.mark.parametrize(
    ("body", "sent"),
    [
        ({"token": "a b&c", "n": 5, "on": True, "none": None}, "token=a+b%26c&n=5&on=true"),
        ({"to": ["1", "2"], "items": [{"price": "é"}]}, "to=1&to=2&items%5B0%5D%5Bprice%5D=%C3%A9"),
        ([("a", 1), ("a", 2)], "a=1&a=2"),
        ("as=it&is", "as=it&is"),
    ],
)
def test_a_form_body_is_url_encoded(body: object, sent: str) -> None:
    headers = {"content-type": "Application/x-www-form-urlencoded; charset=utf-8"}
    assert sent.encode() == parse({"url": "https://a.example", "headers": headers, "body": body}).body
