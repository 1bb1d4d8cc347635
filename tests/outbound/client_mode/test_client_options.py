"""Each option of the httpx and requests transports takes effect, or logs a warning that it does not."""

import asyncio
import importlib
import logging
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import httpx
import httpx2
import pytest
import requests
import trio
import urllib3
from aiohttp import web
from urllib3 import Timeout

from ezthrottle_provider.config.outbound import DestinationEntry, OutboundConfig
from ezthrottle_provider.config.schema import options_of
from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.outbound.client_mode import adapters
from ezthrottle_provider.requests import EZThrottleAdapter, _split_timeout
from testsupport.outbound.fake_api import API, api, respond_when

pytestmark = pytest.mark.slow

PUBLIC = "93.184.215.14"
Fetch = Callable[..., int]
"""Sends a POST to a URL with a client whose transport has these options; returns the status."""


def by_httpx(library: Any) -> Fetch:
    def fetch(url: str, *, client_timeout: Any = 30, **options: Any) -> int:
        transport = EZThrottleTransport(**options)
        with library.Client(transport=transport, timeout=client_timeout, follow_redirects=True) as client:
            return int(client.post(url).status_code)

    return fetch


def by_async_httpx(run: Callable[[Any], Any]) -> Fetch:
    def fetch(url: str, *, client_timeout: Any = 30, **options: Any) -> int:
        async def post() -> int:
            transport = AsyncEZThrottleTransport(**options)
            async with httpx.AsyncClient(transport=transport, timeout=client_timeout, follow_redirects=True) as client:
                return (await client.post(url)).status_code

        return int(run(post))

    return fetch


def by_requests(url: str, *, client_timeout: Any = 30, proxy: str = "", **options: Any) -> int:
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(**options))
        return session.post(url, timeout=client_timeout, proxies={"http": proxy} if proxy else None).status_code


CLIENTS: dict[str, Fetch] = {
    "httpx": by_httpx(httpx),
    "httpx2": by_httpx(httpx2),
    "asyncio": by_async_httpx(lambda post: asyncio.run(post())),
    "trio": by_async_httpx(trio.run),
    "requests": by_requests,
}
REFUSED = (httpx.ConnectError, httpx2.ConnectError, requests.ConnectionError)
TOO_SLOW = (httpx.ReadTimeout, httpx2.ReadTimeout, requests.ReadTimeout)


@pytest.fixture(params=CLIENTS)
def fetch(request: pytest.FixtureRequest) -> Fetch:
    """Each HTTP client in turn."""
    return CLIENTS[request.param]


def by_hostname(url: str) -> str:
    return url.replace("127.0.0.1", "localhost")


def test_control_private_hosts_are_allowed_by_default(fetch: Fetch, destination: API) -> None:
    assert [200, 200] == [fetch(destination.url), fetch(by_hostname(destination.url))]


@pytest.mark.parametrize(
    ("options", "allowed"),
    [
        ({"allow_hosts": ["api.example.com"]}, ()),
        ({"allow_hosts": ["localhost"]}, ("localhost",)),
        ({"deny_hosts": ["localhost"]}, ("127.0.0.1",)),
        ({"deny_hosts": ["127.0.0.1"]}, ()),  # nor by a name that leads there
        ({"allow_private": False}, ()),
        ({"config": {"outbound": {"allow_private": False}}}, ()),
    ],
)
def test_forbidden_host_receives_no_request(
    fetch: Fetch, destination: API, options: dict[str, Any], allowed: tuple[str, ...]
) -> None:
    for url in (destination.url, by_hostname(destination.url)):
        if any(host in url for host in allowed):
            assert 200 == fetch(url, **options)
        else:
            with pytest.raises(REFUSED, match=r"forbids calls to|may not be called"):
                fetch(url, **options)
    assert len(allowed) == len(destination.calls)


def test_redirect_to_forbidden_host_is_blocked(fetch: Fetch, destination: API) -> None:
    with api() as inside:
        for options in ({"deny_hosts": [inside.url]}, {"allow_hosts": [destination.url]}):
            destination.responses.append(web.Response(status=307, headers={"Location": f"{inside.url}/secret"}))
            with pytest.raises(REFUSED, match="forbids calls to"):
                fetch(destination.url, **options)
        assert (2, []) == (len(destination.calls), inside.calls)


def test_dns_rebinding_is_blocked(fetch: Fetch, destination: API, monkeypatch: pytest.MonkeyPatch) -> None:
    resolve, lookups = socket.getaddrinfo, []

    def rebind(host: Any, *arguments: Any, **more: Any) -> Any:
        if host != "api.example.com":
            return resolve(host, *arguments, **more)
        lookups.append(host)
        return resolve(PUBLIC if len(lookups) == 1 else "127.0.0.1", *arguments, **more)

    monkeypatch.setattr(socket, "getaddrinfo", rebind)
    with pytest.raises(REFUSED, match="forbids calls to the address of"):
        fetch(destination.url.replace("127.0.0.1", "api.example.com"), allow_private=False)
    assert 200 == fetch(f"{destination.url}/control")
    assert (2, ["/control"]) == (len(lookups), destination.paths)


def test_private_proxy_is_allowed_but_private_target_is_blocked(
    fetch: Fetch, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = socket.getaddrinfo

    def find(host: Any, *arguments: Any, **more: Any) -> Any:
        hosts = {"api.example.com": [PUBLIC], "mixed.example.com": [PUBLIC, "127.0.0.1"]}.get(host, [host])
        return [address for one in hosts for address in resolve(one, *arguments, **more)]

    monkeypatch.setattr(socket, "getaddrinfo", find)
    options = {"allow_private": False, "proxy": destination.url}
    assert 200 == fetch("http://api.example.com/", **options)
    for host in ("127.0.0.1:9", "localhost:9", "only-the-proxy-knows.invalid", "mixed.example.com"):
        with pytest.raises(REFUSED, match="forbids calls to the address of"):
            fetch(f"http://{host}/", **options)
    assert ["api.example.com"] == [call.headers["Host"] for call in destination.calls]


def test_custom_transport_is_guarded(destination: API) -> None:
    def respond(request: httpx.Request) -> httpx.Response:
        return httpx.Response(204)

    fetch = CLIENTS["httpx"]
    assert 204 == fetch("http://api.invalid", transport=httpx.MockTransport(respond), allow_private=False)
    for inner in (httpx.MockTransport(respond), httpx.HTTPTransport(retries=1)):
        with pytest.raises(REFUSED, match="forbids calls to"):
            fetch(by_hostname(destination.url), transport=inner, allow_private=False)
    assert [] == destination.calls


def hide_the_hook(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make httpcore and urllib3 behave like versions that have renamed the hooks of the guard, or dropped them."""
    for library in ("httpcore", "httpcore2"):
        trace = importlib.import_module(f"{library}._trace").Trace

        def init(
            self: Any, name: str, logger: Any, request: Any = None, *more: Any, real: Any = trace.__init__
        ) -> None:
            real(self, name.replace("connect_tcp", "dial"), logger, request if how == "renamed" else None, *more)

        monkeypatch.setattr(trace, "__init__", init)
    plain = urllib3.connection.HTTPConnection
    if how == "renamed":
        monkeypatch.setattr(plain, "connect", lambda self: setattr(self, "sock", plain._new_conn(self)))
    else:
        ignored = property(lambda _: urllib3.poolmanager.pool_classes_by_scheme, lambda *_: None)
        monkeypatch.setattr(urllib3.PoolManager, "pool_classes_by_scheme", ignored, raising=False)


@pytest.mark.parametrize("how", ["renamed", "dropped"])
def test_the_guard_fails_closed_without_its_hook(
    fetch: Fetch, destination: API, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    hide_the_hook(how, monkeypatch)
    with pytest.raises(REFUSED, match=r"forbids calls to|cannot check"):
        fetch(by_hostname(destination.url), allow_private=False)
    assert [] == destination.calls
    with pytest.raises(REFUSED, match="cannot check the connections of"):
        fetch(destination.url, deny_hosts=["api.example.com"])
    assert 200 == fetch(destination.url)  # the control: without a guard, no hook is needed


def test_transport_is_blocked_after_an_unchecked_connection(destination: API, monkeypatch: pytest.MonkeyPatch) -> None:
    hide_the_hook("dropped", monkeypatch)
    with httpx.Client(transport=EZThrottleTransport(deny_hosts=["api.example.com"])) as client:
        for _ in range(2):
            with pytest.raises(httpx.ConnectError, match="cannot check"):
                client.get(destination.url)
    assert 1 == len(destination.calls)


def test_application_trace_callback_is_still_called(destination: API) -> None:
    events: list[str] = []
    with httpx.Client(transport=EZThrottleTransport(deny_hosts=["api.example.com"])) as client:
        client.get(destination.url, extensions={"trace": lambda event, info: events.append(event)})
    assert {"connection.connect_tcp.started", "connection.connect_tcp.complete"} <= set(events)


@pytest.mark.parametrize(
    "options",
    [{"timeout": 0.2}, {"destinations": {"127.0.0.1": {"timeout": 0.2}}}, {"timeout": 50, "client_timeout": 0.2}],
)
def test_shorter_of_configured_and_client_timeout_applies(
    fetch: Fetch, destination: API, options: dict[str, Any]
) -> None:
    destination.always = respond_when(lambda: False)
    with pytest.raises(TOO_SLOW):
        fetch(destination.url, **options)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (None, [None, None]),
        (60, [60, 60]),
        ((60, None), [60, None]),
        (Timeout(60), [60, 60]),
        (Timeout(connect=0.2, read=60), [0.2, 60]),
    ],
)
def test_every_form_of_requests_timeout_is_parsed(given: Any, expected: list[float | None]) -> None:
    assert expected == _split_timeout(given)


def test_max_concurrent_total_applies_across_keys(destination: API) -> None:
    now = most = 0

    async def count(_: web.Request) -> web.Response:
        nonlocal now, most
        now += 1
        most = max(most, now)
        await asyncio.sleep(0.02)
        now -= 1
        return web.Response()

    destination.always = count
    limits = {"127.0.0.1": {"max_concurrent_total": 2}}
    with ExitStack() as stack, ThreadPoolExecutor(12) as pool:
        transport = EZThrottleTransport(rps=1_000, destinations=limits)
        client = stack.enter_context(httpx.Client(transport=transport, timeout=60))
        keys = [{"Authorization": f"Bearer {number % 6}"} for number in range(24)]
        done = list(pool.map(lambda key: client.get(destination.url, headers=key).status_code, keys))
    assert ([200] * 24, 2) == (done, most)


@pytest.mark.parametrize("scope", ["key", "user"])
def test_key_scope_user_gives_each_user_its_own_rate(destination: API, scope: str) -> None:
    limits = {"127.0.0.1": {"key_scope": scope, "rps": 0.01, "strict": True}}
    with httpx.Client(transport=EZThrottleTransport(destinations=limits, answer_429=True), timeout=1) as client:
        users = [{"ezthrottle_user": name} for name in ("anna", "ben", "anna")]
        done = [client.get(destination.url, extensions=user).status_code for user in users]
    assert done == ([200, 200, 429] if scope == "user" else [200, 429, 429])


def test_engine_only_options_log_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    EZThrottleTransport(keep=5, rps=5, destinations={"api.example.com": {"hedge": True, "rps": 5}})
    [message] = [record.getMessage() for record in caplog.records]
    assert message.startswith("destinations.api.example.com.hedge, keep: only applies to jobs")


def test_restrictions_from_the_environment_do_not_apply_to_transports(
    fetch: Fetch, destination: API, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name, value in {"ALLOW_HOSTS": "api.example.com", "ALLOW_PRIVATE": "false", "TIMEOUT": "0.001"}.items():
        monkeypatch.setenv(f"EZTHROTTLE_OUTBOUND_{name}", value)
    assert 200 == fetch(destination.url)
    [warned] = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert warned.startswith("allow_hosts is set for jobs; to apply it to this HTTP client too")


def test_every_option_is_either_supported_or_engine_only() -> None:
    """A new option must be listed as engine-only, or here with a test of its effect."""
    supported = set("rps burst timeout allow_private allow_hosts deny_hosts destinations apis namespace".split())
    assert supported | adapters._ENGINE_ONLY_KEYS == set(options_of(OutboundConfig))
    supported = set("rps max_rps budget cost max_concurrent max_concurrent_total key_scope limits_per judge".split())
    supported |= {"burst", "idempotent", "key_header", "strict", "timeout", "rps_total", "budget_total"}
    assert supported | adapters._ENGINE_ONLY_DESTINATION_KEYS == set(options_of(DestinationEntry))
