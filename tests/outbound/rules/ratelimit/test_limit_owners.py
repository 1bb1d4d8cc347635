"""Whose limit a request counts against: a user's with any token, or that of a key in any header."""

from collections.abc import Callable
from typing import Any

import httpx
import pytest
import requests
from aiohttp import web

from ezthrottle_provider.config.outbound import DestinationEntry, OutboundConfig
from ezthrottle_provider.errors import ConfigError
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.rules.ratelimit.scopes import KeyRule, accounts_of, find_api_key, scopes_of
from ezthrottle_provider.outbound.rules.settings import Settings
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api
from testsupport.outbound.fixtures import Clients, stores
from testsupport.redis_servers import RedisServer

pytestmark = pytest.mark.usefixtures("patient_redis")

URL = "https://api.example.com/items"
TOKENS = ("first-4f9c2b7e1d8a6035c4e2", "second-4f9c2b7e1d8a6035c4e2")
BY_USER = KeyRule(follows_user=True)
ONE_A_DAY = {"127.0.0.1": {"key_scope": "user", "budget": ["1/day"], "rps": 1_000}}

KEY_HEADERS = """
X-Figma-Token X-Vault-Token Circle-Token X-TrackerToken Fastly-Key X-Postmark-Server-Token X-MBX-APIKEY xi-api-key
X-Algolia-API-Key X-CMC_PRO_API_KEY APCA-API-KEY-ID CB-ACCESS-KEY X-PagerDuty-Token X-Shopify-Storefront-Access-Token
""".split()
OTHER_HEADERS = """
Idempotency-Key X-Acme-Idempotency-Token X-CSRF-Token X-CSRFToken X-XSRF-TOKEN RequestVerificationToken X-Page-Token
X-Next-Page-Token NextToken X-Paging-Token X-Continuation-Token X-Sync-Token X-Request-Key X-Amz-Client-Token Lock-Token
Sec-WebSocket-Key X-Cache-Key x-ms-session-token X-Amz-Security-Token X-Recaptcha-Token X-Acme-Anything-Token X-Monkey
""".split()


def settings_with(**options: Any) -> Settings:
    return Settings(OutboundConfig(destinations={"api.example.com": DestinationEntry(**options)}))


def paused() -> web.Response:
    return web.Response(status=429, headers={"Retry-After": "3000"})


@pytest.mark.parametrize("name", KEY_HEADERS)
def test_a_header_named_after_the_api_holds_the_key(name: str) -> None:
    assert TOKENS[0] == find_api_key([("Idempotency-Key", TOKENS[1]), (name, TOKENS[0])], URL)


@pytest.mark.parametrize("name", OTHER_HEADERS)
def test_a_header_that_changes_with_each_request_holds_no_key(name: str) -> None:
    assert "" == find_api_key([(name, TOKENS[0])], URL)


def test_a_known_place_wins_over_a_guess() -> None:
    guessed = ("X-Figma-Token", TOKENS[0])
    assert "known" == find_api_key([guessed, ("Authorization", "known")], URL)
    assert TOKENS[1] == find_api_key([guessed], f"{URL}?key={TOKENS[1]}")


def test_the_configured_header_wins_and_ends_the_guessing() -> None:
    settings = settings_with(key_header="X-Who")
    assert "me" == settings.limit_key_of(Job(url=URL, headers=(("Authorization", "app"), ("x-who", "me"))))
    assert "" == settings.limit_key_of(Job(url=URL, headers=(("X-Figma-Token", TOKENS[0]),)))


def test_a_key_given_as_the_name_of_the_header_is_rejected_and_not_shown() -> None:
    with pytest.raises(ConfigError) as raised:
        settings_with(key_header=f"X-Who: {TOKENS[0]}")
    assert TOKENS[0] not in str(raised.value)


@pytest.mark.parametrize("limits_per", [(), ("path",)])
@pytest.mark.parametrize(("user", "count"), [("anna", 1), ("", 2)])
@pytest.mark.parametrize("place", ["Authorization", "X-Acme-Account-Key", "query"])
def test_only_a_named_user_keeps_limit_and_scopes(place: str, user: str, count: int, limits_per: Any) -> None:
    if place == "query":
        jobs = [Job(url=f"{URL}?access_token={token}", user_id=user) for token in TOKENS]
    else:
        jobs = [Job(url=URL, headers=((place, token),), user_id=user) for token in TOKENS]
    settings = settings_with(key_scope="user", limits_per=limits_per)

    assert count == len({settings.limit_key_of(job) for job in jobs})
    assert count == len({scopes_of(job, BY_USER) for job in jobs})
    assert count == len({accounts_of(job, BY_USER)[-1] for job in jobs})


def test_users_of_two_tenants_with_one_name_share_nothing() -> None:
    one, other = (Job(url=URL, headers=(("Authorization", name),), user_id="anna", tenant=name) for name in "ab")
    destination = settings_with(key_scope="user").for_origin(one.origin)
    assert destination.limit_name("", one.account) != destination.limit_name("", other.account)
    assert set(accounts_of(one, BY_USER)).isdisjoint(accounts_of(other, BY_USER))


@stores("sqlite", "redis", extended=("cluster",))
@pytest.mark.parametrize("limit", ["budget", "pause"])
def test_a_users_jobs_wait_after_a_restart_with_a_new_token(clients: Clients, destination: API, limit: str) -> None:
    limits = ONE_A_DAY if limit == "budget" else {"127.0.0.1": {"key_scope": "user"}}
    if limit == "pause":
        destination.responses.append(paused())

    def submit(user: str, token: str) -> str:
        return client.submit_job(url=destination.url, headers={"Authorization": token}, user_id=user)["job_id"]

    with clients(destinations=limits) as client:
        first = submit("anna", TOKENS[0])
        until(lambda: client.status(first).tries)
    with clients(destinations=limits) as client:
        submit("anna", TOKENS[1])
        assert client.wait(submit("ben", "ben's"), timeout=60).ok
    assert [TOKENS[0], "ben's"] == [call.headers["Authorization"] for call in destination.calls]


@stores("sqlite", "redis", extended=("cluster",))
@pytest.mark.parametrize("headers", [{}, {"X-Figma-Token": TOKENS[0]}])
def test_a_key_is_not_stopped_by_others(clients: Clients, destination: API, headers: dict[str, str]) -> None:
    limits = {"127.0.0.1": {"budget": ["1/day"], "rps": 1_000}}
    destination.responses.append(paused())
    with clients(destinations=limits) as client:
        first = client.submit_job(url=destination.url, headers=headers)["job_id"]
        until(lambda: client.status(first).tries)

    client = clients(destinations=limits)
    assert client.queue_and_wait(destination.url, headers={"X-Figma-Token": TOKENS[1]}, timeout=60).ok


def test_a_key_is_not_stopped_by_a_transports_keyless_requests(destination: API, store_server: RedisServer) -> None:
    destination.responses.append(paused())
    with httpx.Client(transport=EZThrottleTransport(redis_url=store_server.url, answer_429=True), timeout=60) as client:
        assert 429 == client.get(destination.url).status_code
        assert 200 == client.get(destination.url, headers={"X-Figma-Token": TOKENS[0]}).status_code


@stores("sqlite", "redis")
def test_a_key_reaches_no_store_log_or_other_host(
    clients: Clients, destination: API, dump_store: Callable[[], bytes], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "ezthrottle_provider")
    client = clients(plaintext=False, encryption_key="0123456789abcdef" * 2)
    with api() as other:
        destination.responses.append(web.Response(status=302, headers={"Location": other.url}))
        assert client.queue_and_wait(destination.url, headers={"X-Figma-Token": TOKENS[0]}, timeout=60).ok
    assert TOKENS[0] not in repr((other.calls[0].headers, dump_store(), caplog.text, client.list()))


def get_with_httpx(url: str, user: str, token: str) -> int:
    with httpx.Client(transport=EZThrottleTransport(destinations=ONE_A_DAY, answer_429=True), timeout=60) as client:
        return client.get(url, headers={"Authorization": token}, extensions={"ezthrottle_user": user}).status_code


def get_with_requests(url: str, user: str, token: str) -> int:
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(destinations=ONE_A_DAY, answer_429=True, user=lambda _: user))
        return session.get(url, headers={"Authorization": token}, timeout=60).status_code


@pytest.mark.parametrize("get", [get_with_httpx, get_with_requests])
def test_a_transport_keeps_a_users_budget_with_a_new_token(destination: API, get: Callable[..., int]) -> None:
    calls = [("anna", TOKENS[0]), ("anna", TOKENS[1]), ("ben", TOKENS[1])]
    assert [200, 429, 200] == [get(destination.url, *call) for call in calls]
