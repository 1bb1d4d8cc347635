"""An error costs no more than it must: its limits end, it closes only what it is about, and no call gives up early."""

import asyncio
import time
from math import inf

import httpx
import pytest
import requests
from aiohttp import web
from fastapi import FastAPI, HTTPException, Request

from ezthrottle_provider import Customer, Throttle, take_quota_async
from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.inbound.quotas.labels import policy_name
from ezthrottle_provider.internal.quota_notation import parse_quota
from ezthrottle_provider.outbound.client_mode import adapters
from ezthrottle_provider.outbound.rules.ratelimit.headers import parse_rate_limit_headers
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimiter, RateLimitInfo, RateSettings
from ezthrottle_provider.outbound.rules.retry.wait_limits import WaitLimits
from ezthrottle_provider.requests import EZThrottleAdapter
from starlette_ezthrottle import FairQueueMiddleware
from testsupport.helpers import until
from testsupport.outbound.callers import KINDS, caller

pytestmark = pytest.mark.usefixtures("patient_redis")

HOST = "api.example.com"
# A fixed window would end within max_wait if a test ran shortly before the hour.
HOURLY = {"quota": "1/hour", "strategy": "moving-window"}
NEARLY_USED_UP = {"X-RateLimit-Remaining": "1", "X-RateLimit-Reset": "2"}


@pytest.mark.parametrize(
    ("headers", "ends_at"),
    [(NEARLY_USED_UP, 2), ({"X-EZTHROTTLE-RPS": "0.5", "X-EZTHROTTLE-MAX-CONCURRENT": "1", "Retry-After": "3"}, 13)],
)
def test_the_earlier_limits_return_when_temporary_ones_end(headers, ends_at):
    limiter = RateLimiter(RateSettings(rps=10))
    limiter.learn(0, RateLimitInfo(rps=40))
    limiter.learn(0, parse_rate_limit_headers(headers.items(), now=0, status=429).as_temporary())
    limiter.end_temporary(ends_at - 0.1)
    assert 0.5 == limiter.rps
    limiter.end_temporary(ends_at)
    assert (40, None) == (limiter.rps, limiter.fixed_concurrency)


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize(("status", "rps"), [(404, 100), (200, 0.5)])
def test_the_rate_of_an_error_ends_in_every_process_and_that_of_a_success_stays(store_server, shared, status, rps):
    store_server.flush()
    throttles = []
    for _ in range(2 if shared else 1):
        adapters._pacers.clear()
        throttles.append(Throttle(rps=100, redis_url=store_server.url if shared else None))

    def rate_after_call(throttle, *response):
        with throttle.turn(HOST) as turn:
            turn.report(*response)
        [key] = throttle._core.pacer._keys.values()
        return key.limiter.rps

    assert 0.5 == rate_after_call(throttles[0], status, NEARLY_USED_UP)
    reset_at = time.monotonic() + 2.1
    rate_after_call(throttles[-1], 200)
    until(lambda: time.monotonic() > reset_at)
    # Without a reset, the rate of an error would last for ten seconds.
    until(lambda: all(rps == rate_after_call(throttle, 200) for throttle in throttles), within_s=5.0)
    for throttle in throttles:
        throttle._core.pacer.close()


@pytest.mark.parametrize(("timeout_s", "max_wait_s"), [(None, 60), (5, 60), (60, None)])
def test_guessed_pauses_are_cut_so_that_the_last_attempt_starts_as_the_time_ends(timeout_s, max_wait_s):
    limits = WaitLimits(0, timeout_s=timeout_s, max_wait_s=max_wait_s)
    now = 0.0
    while limits.try_pause(now, pause_s := limits.cut_pause_s(now, 45)):
        now += pause_s
        limits.count_wait(pause_s)
    assert pytest.approx(60, abs=0.31) == now


def test_no_pause_is_cut_without_a_limit():
    assert 45 == WaitLimits(0, timeout_s=None, max_wait_s=inf).cut_pause_s(0, 45)


@pytest.mark.slow
def test_a_call_that_only_gets_bare_429s_uses_up_max_wait():
    started_at = time.monotonic()
    response = Throttle(rps=100, max_wait=2, repeatable=True).call(HOST, lambda: httpx.Response(429))
    assert (429, True) == (response.status_code, time.monotonic() - started_at > 1.9)


class ApiError(Exception):
    def __init__(self, **response):
        self.response = httpx.Response(429, **response)


async def test_a_fallback_is_not_judged_by_the_error_that_is_being_handled():
    errors = [ApiError(headers={"retry-after-ms": "1"}, json={}) for _ in range(2)]

    def busy_once():
        if errors:
            raise errors.pop()
        return "served"

    async def busy_once_async():
        errors.extend(spare[:1])
        spare.clear()
        return busy_once()

    spare = [errors.pop()]
    throttle = Throttle(rps=1_000, repeatable=True)
    try:
        raise ApiError(json={"error": {"code": "insufficient_quota"}})
    except ApiError:
        assert "served" == throttle.call(HOST, busy_once)
        assert "served" == await throttle.call_async(HOST, busy_once_async)


def client_of_api(**options):
    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, **options)

    @app.post("/login")
    async def log_in(request: Request):
        await take_quota_async(request, {"logins": 1}, key=(await request.json())["name"], quota="1/year")

    @app.post("/closed")
    async def closed():
        raise HTTPException(429, headers={"Retry-After": "3600"})

    @app.post("/{name}")
    async def other(name: str):
        return name

    transport = AsyncEZThrottleTransport(httpx.ASGITransport(app), rps=1_000, max_wait=20)
    return httpx.AsyncClient(transport=transport, base_url=f"http://{HOST}")


async def status_of(client, path, name="ada"):
    try:
        return (await client.post(path, json={"name": name})).status_code
    except httpx.PoolTimeout:
        return "not sent"


@pytest.mark.slow  # the client repeats the rejected request until its max_wait is over
async def test_the_429_for_one_key_of_take_quota_stops_no_other_request():
    async with client_of_api() as client:
        assert [200, 429, 200] == [await status_of(client, "/login", name) for name in ("ada", "ada", "bob")]


async def test_an_apps_own_429_stops_no_other_route():
    async with client_of_api() as client:
        assert [429, 200] == [await status_of(client, path) for path in ("/closed", "/other")]


@pytest.mark.parametrize("families", [["ezthrottle", "ratelimit"], ["ratelimit", "x-ratelimit"], ["ezthrottle"]])
async def test_the_quota_of_a_route_stops_only_that_route(families):
    async with client_of_api(routes=[{"path": "/export", **HOURLY}], headers=families) as client:
        statuses = [await status_of(client, path) for path in ("/export", "/export", "/export", "/a", "/b")]
    assert ["not sent", 200, 200] == statuses[2:]


@pytest.mark.parametrize("name", ["100/minute", "api/v2", "https://example.com/limits/daily", "10 req/s per-user"])
def test_a_used_up_policy_of_another_server_stops_the_whole_key_whatever_its_name(name):
    info = parse_rate_limit_headers([("RateLimit", f'"{name}";r=0;t=30')], now=0, status=200)
    assert (30, 0) == (info.wait_s, info.route_wait_s)


@pytest.mark.parametrize("path", ["/export", "/api/*", "*/export", "/users/{id}/a b"])
@pytest.mark.parametrize(("quota", "statuses"), [("1/hour", ()), ("5/15 minutes", (401, 403))])
def test_a_used_up_policy_that_the_middleware_has_named_for_a_route_stops_only_that_route(path, quota, statuses):
    name = policy_name(parse_quota(quota), path, statuses)
    info = parse_rate_limit_headers([("RateLimit", f'"{name}";r=0;t=30')], now=0, status=200)
    assert (None, 30) == (info.wait_s, info.route_wait_s)


async def test_the_quota_of_a_customer_stops_all_its_requests():
    async with client_of_api(resolve=lambda key: Customer("acme", tier="small"), tiers={"small": HOURLY}) as client:
        client.headers["X-API-Key"] = "key-of-acme"
        assert [200, "not sent"] == [await status_of(client, path) for path in ("/a", "/b")]


@pytest.mark.parametrize(("code", "should_retry"), [("insufficient_quota", False), ("rate_limit", True)])
def test_a_report_reads_a_parsed_body(code, should_retry):
    with Throttle().turn(HOST) as turn:
        turn.report(429, {"Retry-After": "1"}, {"error": {"code": code}})
    assert should_retry == turn.should_retry


@pytest.mark.parametrize("used", [None, {"tokens": None}])
def test_an_unknown_usage_is_no_error(used):
    throttle = Throttle(destinations={HOST: {"budget": ["100 tokens/minute"]}})
    with throttle.turn(HOST, cost={"tokens": 10}) as turn:
        turn.report(200, None, [{"id": 1}])
        turn.record_usage(used)


def post_with_httpx(url, headers, options):
    with httpx.Client(transport=EZThrottleTransport(**options), timeout=1) as client:
        return client.post(url, headers=headers).status_code


def post_with_requests(url, headers, options):
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(**options))
        return session.post(url, headers=headers, timeout=1).status_code


async def never_respond(_):
    await asyncio.Event().wait()


@pytest.mark.slow
@pytest.mark.parametrize("post", [post_with_httpx, post_with_requests])
def test_a_timeout_is_repeated_with_the_same_key_only_if_the_transport_has_generated_it(destination, post):
    options = {"rps": 100, "max_wait": 30, "destinations": {"127.0.0.1": {"idempotent": True}}}
    destination.responses.extend([never_respond] * 2)
    assert 200 == post(destination.url, {}, options)
    assert 1 == len({call.headers["Idempotency-Key"] for call in destination.calls})

    destination.responses.append(never_respond)
    with pytest.raises((httpx.ReadTimeout, requests.ReadTimeout)):
        post(destination.url, {"Idempotency-Key": "own"}, options)


@pytest.mark.slow
def test_a_repeat_that_gets_no_turn_raises_the_timeout_and_does_not_claim_that_nothing_was_sent(destination):
    options = {"rps": 0.01, "max_wait": 2, "answer_429": True, "destinations": {"127.0.0.1": {"idempotent": True}}}
    destination.responses.append(never_respond)
    with pytest.raises(httpx.ReadTimeout):
        post_with_httpx(destination.url, {}, options)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("headers", "calls"), [({"Retry-After": "1"}, 2), ({}, 1)])
def test_a_stream_that_azure_rejects_with_a_200_is_repeated(kind, headers, calls, destination, short_backoff):
    started = b'event: response.created\ndata: {"type": "response.created"}\n\n'
    destination.responses.append(web.Response(body=started, content_type="text/event-stream", headers=headers))
    caller(kind, rps=1_000, apis={"own": {"hosts": ["127.0.0.1"], "like": "azure-openai"}})(destination.url)
    assert calls == len(destination.calls)
