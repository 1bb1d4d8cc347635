"""Profiles whose limits are in a body, or in no response at all, for jobs and for both transports."""

import asyncio
import json
import math
from collections.abc import Callable, Iterator
from itertools import cycle, islice

import httpx
import pytest
import requests
from aiohttp import web

from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.rules.ratelimit.known_apis import known_apis
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimitInfo
from ezthrottle_provider.outbound.rules.ratelimit.llm_tokens import Estimator
from ezthrottle_provider.outbound.rules.ratelimit.signed_requests import signature_lasts_s
from ezthrottle_provider.outbound.rules.retry.classify import analyse_response
from ezthrottle_provider.outbound.rules.settings import Settings
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.outbound.fake_api import API, Handler
from testsupport.outbound.fixtures import Clients

CONTACTS = "https://api.hubapi.com/crm/v3/objects/contacts"
SHOP = "https://a.myshopify.com/admin/api/2026-10"


@pytest.fixture(params=["job", "httpx", "requests"])
def post(request: pytest.FixtureRequest, clients: Clients, like: str) -> Iterator[Callable]:
    """A function that posts to a fake API with the profile ``like``."""
    options = {"rps": 1_000, "apis": {"fake": {"hosts": ["127.0.0.1"], "like": like}}}
    if request.param == "job":
        jobs = clients(**options)
        yield lambda url: jobs.queue_and_wait(url, method="POST", timeout=30)
    elif request.param == "httpx":
        with httpx.Client(transport=EZThrottleTransport(**options), timeout=30) as client:
            yield client.post
    else:
        with requests.Session() as session:
            session.mount("http://", EZThrottleAdapter(**options))
            yield session.post


def in_two_chunks(body: str, status: int = 200, headers: dict | None = None) -> Handler:
    async def respond(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(status=status, headers=headers)
        response.content_type = "text/xml" if body.startswith("<") else "application/json"
        await response.prepare(request)
        await response.write(body[:16].encode())
        await asyncio.sleep(0.01)
        await response.write(body[16:].encode())
        return response

    return respond


def query_result(cost: object, available: object, rate: object = 100, data: object = None) -> str:
    bucket = {"maximumAvailable": 2_000, "currentlyAvailable": available, "restoreRate": rate}
    costs = {"requestedQueryCost": cost, "actualQueryCost": cost, "throttleStatus": bucket}
    return json.dumps({"data": data, "extensions": {"cost": costs}})


def info_of(url: str, body: str = "", headers: tuple = ()) -> RateLimitInfo:
    job = Job(url=url, method="POST")
    options = {"now": 0.0, "apis": known_apis(), "judge": None, "keyed": False, "repeated": False}
    return analyse_response(job, 200, headers, body.encode(), **options).info


def limit_of(url: str, key: str = "secret") -> str:
    return Settings(load_outbound()).limit_key_of(Job(url=url, method="POST", headers=(("Authorization", key),)))


@pytest.mark.parametrize(
    ("like", "status", "body", "headers"),
    [
        ("google-maps", 200, '{"results": [], "status" : "OVER_QUERY_LIMIT"}', {}),
        ("google-maps", 200, "<GeocodeResponse><status>OVER_QUERY_LIMIT</status></GeocodeResponse>", {}),
        ("mediawiki", 200, '<api><error code="maxlag"/></api>', {"X-Database-Lag": "6"}),
        ("", 200, '{"error": {"code": "maxlag", "lag": 6}}', {}),
        ("binance", 418, '{"code": -1003, "msg": "banned"}', {}),
        ("hubspot", 423, '{"status": "error", "message": "locked"}', {}),
        ("", 200, '{"error_message": "You have exceeded your rate-limit.", "status": "OVER_QUERY_LIMIT"}', {}),
    ],
)
def test_a_refusal_is_retried(post: Callable, destination: API, status: int, body: str, headers: dict) -> None:
    destination.responses.append(in_two_chunks(body, status, {"Retry-After": "0.01", **headers}))
    assert {"ok": True, "path": "/"} == post(destination.url).json()


@pytest.mark.parametrize("like", ["shopify"])
def test_the_cost_behind_a_long_result_delays_the_next_query(post: Callable, destination: API) -> None:
    orders = ["order"] * 50_000
    destination.always = in_two_chunks(query_result(1, available=980, data=orders))
    for _ in range(2):
        assert orders == post(f"{destination.url}/admin/api/2026-10/graphql.json").json()["data"]
    assert destination.calls[1].at - destination.calls[0].at >= 0.19


@pytest.mark.parametrize("costs", [[10], [300], [1_000], [10] * 50 + [900]])
def test_queries_use_the_refill_and_never_exceed_the_bucket(costs: list[int]) -> None:
    queries = list(islice(cycle(costs), 1_000))
    available = 2_000.0
    total_s = 0.0
    for cost in queries:
        assert cost <= available
        info = info_of(f"{SHOP}/graphql.json", query_result(cost, available - cost))
        gap_s = max(1 / info.rps, info.wait_s or 0.0)
        available = min(2_000.0, available - cost + 100 * gap_s)
        total_s += gap_s
    assert sum(queries) / total_s >= 95


@pytest.mark.parametrize(
    "body", ["[]", "<html>", query_result(1, 1, rate=0), query_result("1", 1), query_result(5_000, 1)]
)
def test_an_implausible_cost_is_ignored(body: str) -> None:
    assert RateLimitInfo() == info_of(f"{SHOP}/graphql.json", body)


def test_shopify_limits_rest_apart_from_graphql_and_by_the_size_of_its_bucket() -> None:
    assert limit_of(f"{SHOP}/orders.json") != limit_of(f"{SHOP}/graphql.json")
    assert 20 == info_of(f"{SHOP}/orders.json", headers=(("X-Shopify-Shop-Api-Call-Limit", "3/400"),)).rps


def test_hubspot_searches_share_a_rate_of_their_own() -> None:
    search = f"{CONTACTS}/search"
    assert limit_of(search.replace("contacts", "deals")) == limit_of(search) != limit_of(CONTACTS)
    assert (4.5, None) == (info_of(search).rps, info_of(CONTACTS).rps)


def test_all_keys_share_binances_limit() -> None:
    assert limit_of("https://api.binance.com/api/v3/order", "a") == limit_of("https://api.binance.com/api/v3/time", "b")


@pytest.mark.parametrize("like", ["google-maps", ""])
@pytest.mark.parametrize("message", ["Enable Billing on the project.", "You have exceeded your daily request quota."])
def test_googles_errors_that_waiting_does_not_end_are_results(post: Callable, destination: API, message: str) -> None:
    body = {"error_message": message, "results": [], "status": "OVER_QUERY_LIMIT"}
    destination.responses.append(web.json_response(body))
    assert body == post(destination.url).json()


SIGNED = "symbol=X&timestamp=1798500000000&signature=ab12"
BINANCE_KEY = {"X-MBX-APIKEY": "k"}


@pytest.mark.parametrize(
    ("query", "body", "headers", "expected_s"),
    [
        (SIGNED, "", BINANCE_KEY, 4.0),
        ("recvWindow=60000", SIGNED, BINANCE_KEY, 59.0),
        (f"recvWindow=soon&{SIGNED}", "", BINANCE_KEY, 4.0),
        ("symbol=X", "", BINANCE_KEY, math.inf),
        (SIGNED, "", {}, math.inf),
    ],
)
def test_how_long_a_signature_lasts(query: str, body: str, headers: dict, expected_s: float) -> None:
    job = Job(url=f"https://api.binance.com/order?{query}", headers=tuple(headers.items()), body=body.encode())
    assert expected_s == signature_lasts_s(job)


def test_a_signed_request_that_would_expire_fails_unsent(clients: Clients, destination: API) -> None:
    url = f"{destination.url}/?recvWindow=1000&{SIGNED}"
    with httpx.Client(transport=EZThrottleTransport(rps=0.5, max_wait=60), headers=BINANCE_KEY) as client:
        client.get(url)
        with pytest.raises(httpx.PoolTimeout, match="its signature would expire"):
            client.get(url)

    jobs = clients(rps=0.7)
    _, second = jobs.submit_many([{"url": url, "headers": BINANCE_KEY}] * 2)
    assert "execution_deadline_exceeded" == jobs.wait(second["job_id"], timeout=20).reason
    assert len(destination.calls) <= 2


@pytest.mark.parametrize(
    "part",
    [
        {"type": "input_audio", "input_audio": {"data": "A" * 640_000, "format": "mp3"}},
        {"type": "audio_url", "audio_url": {"url": "data:audio/mpeg;base64," + "A" * 640_000}},
        {"inline_data": {"mime_type": "audio/mp3", "data": "A" * 640_000}},
    ],
    ids=["OpenAI", "vLLM", "Gemini"],
)
def test_half_a_minute_of_audio_is_estimated_at_10_to_32_tokens_a_second(part: dict) -> None:
    body = json.dumps({"messages": [{"role": "user", "content": [part]}]}).encode()
    assert 300 <= Estimator().estimate("/v1/chat/completions", body).prompt <= 960
