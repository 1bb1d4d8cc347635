"""Which headers, paths and bodies reach the upstream, and the limits on a client."""

import asyncio
import random
from posixpath import normpath
from urllib.parse import unquote

import pytest
from aiohttp import WSServerHandshakeError, web

from ezthrottle_provider.gateway.forwarding import GatewayError, check_request
from ezthrottle_provider.gateway.paths import is_ambiguous
from ezthrottle_provider.keys.keyring import Keyring
from testsupport.helpers import soon

from .harness import GatewayHarness

TRUSTING = {"trusted_proxies": ["127.0.0.1"]}
PROXY_HEADERS = ("X-Forwarded-For: 192.0.2.7", "X-Forwarded-Proto: https", "Forwarded: for=192.0.2.7", "X-User: root")
NEVER_FORWARDED = (
    *("Connection: x-named", "X-Named: 1", "Keep-Alive: 1", "TE: trailers", "Proxy-Authorization: a", "Proxy: a"),
    *("X-EZTHROTTLE-Customer: root", "X_EZTHROTTLE_Customer: root", "X-EZTHROTTLE-Nested-Call: a"),
    *("X_Forwarded_For: 192.0.2.8", "X_User: other", "Transfer_Encoding: chunked", "Content_Length: 5"),
)


async def test_forwarding_headers_of_an_untrusted_client_are_dropped(harness: GatewayHarness) -> None:
    upstream = await harness.upstream()
    gateway = await harness.gateway(upstream.url, config={"trusted_proxies": ["192.0.2.1"]}, user_header="X-User")
    others = ("X-Real-IP: 192.0.2.7", "CF-Connecting-IP: 192.0.2.7", "X-Original-URL: /admin", "X-Forwarded-Host: a")
    assert 200 == await gateway.status("/", *PROXY_HEADERS, *NEVER_FORWARDED, *others)
    assert [upstream.url[7:].encode(), b"localhost", b"http", b"127.0.0.1"] == [*upstream.headers.values()]


async def test_a_trusted_proxy_names_the_client_and_the_user(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((upstream := await harness.upstream()).url, config=TRUSTING, user_header="X-User")
    assert 200 == await gateway.status("/", *PROXY_HEADERS, *NEVER_FORWARDED)
    assert {
        b"host": upstream.url[7:].encode(),
        b"forwarded": b"for=192.0.2.7",
        b"x-forwarded-for": b"192.0.2.7, 127.0.0.1",
        b"x-forwarded-host": b"localhost",
        b"x-forwarded-proto": b"https",
        b"x-user": b"root",
        b"x-ezthrottle-customer": b"root",
    } == upstream.headers
    for users in (["X-User: a", "X-User: b"], ["X-User: " + "a" * 300], ["X-User: \xff"]):
        assert 400 == await gateway.status("/", *users)


async def test_a_path_that_may_lead_upwards_is_rejected(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((upstream := await harness.upstream()).url)
    paths = "/health/../a /health/%2e%2E/a /health/.%2e /./a /health%2f..%2Fa /health/..;/a /health/..%3bx/a"
    paths += " /health\\..\\a /health/%5c.. /health/%252e%252e/a /a%00 *"
    assert dict.fromkeys(paths.split(), 400) == {path: await gateway.status(path) for path in paths.split()}
    assert not upstream.requests
    for path in ("/.well-known/a..b", "/a?next=//b/../c;d", "/100%25", "http://elsewhere.invalid/a"):
        assert 200 == await gateway.status(path)
    assert "/a" == upstream.requests[-1].raw_path


def test_only_an_ambiguous_path_changes_when_it_is_normalised() -> None:
    pieces = "/ / / a . .. %2e %2F %25 2e ; \\ %5c".split()
    choose = random.Random(1).choices
    accepted = 0
    for _ in range(5000):
        raw = "/" + "".join(choose(pieces, k=4)) + "a"
        scope = {"raw_path": raw.encode(), "path": unquote(raw), "query_string": b"", "headers": []}
        if is_ambiguous(scope):
            continue
        try:
            check_request(scope, 0)
        except GatewayError:
            continue
        accepted += 1
        assert raw.count("/") == normpath(unquote(unquote(raw)).replace("\\", "/").partition(";")[0]).count("/"), raw
    assert accepted > 100


async def test_changing_a_paths_case_evades_no_quota_and_gains_no_exemption(harness: GatewayHarness) -> None:
    routes = [{"path": "/free", "exempt": True}, {"path": "/getReport", "quota": "1/hour"}]
    gateway = await harness.gateway((await harness.upstream()).url, config={"routes": routes})
    assert [200, 429] == [await gateway.status(path) for path in ("/getReport", "/GETREPORT")]
    assert not any(gateway.app.provider.runtime.current.policies["GET", path].exempt for path in ("/FREE", "/HEALTH"))


async def test_a_body_cannot_become_a_second_request(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((upstream := await harness.upstream()).url)
    hidden = b"GET /hidden HTTP/1.1\r\nHost: a\r\n\r\n"
    chunked = b"%x\r\n%b\r\n0\r\n" % (len(hidden), hidden)
    length = f"Content-Length: {len(hidden)}"
    for headers, body, status in [
        (["Connection: content-length", length], hidden, 200),
        (["Transfer-Encoding: chunked"], chunked + b"X-Trailer: 1\r\n\r\n", 200),
        (["Transfer-Encoding: chunked", "Transfer-Encoding:"], chunked + b"\r\n", 400),
        (["Transfer-Encoding: chunked", "Content-Length: 0"], chunked + b"\r\n", 400),
        (["Transfer-Encoding: gzip, chunked"], chunked + b"\r\n", 400),
        (["Connection: upgrade", "Upgrade: h2c", length], hidden, 200),
    ]:
        assert status == await gateway.status("/", *headers, method="POST", body=body), headers
    assert ["/", "/", "/"] == [request.path for request in upstream.requests]
    assert not any("x-trailer" in request.headers for request in upstream.requests)


async def test_a_response_to_an_idle_connection_reaches_no_other_client(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((upstream := await harness.upstream()).url)
    await gateway.status("/")
    upstream.requests[0].protocol.transport.write(b"HTTP/1.1 418 Late\r\nContent-Length: 0\r\n\r\n")
    assert 200 == await gateway.status("/-/queue/")  # meanwhile it arrives
    assert 200 == await gateway.status("/")


async def test_the_gateways_key_never_reaches_the_upstream(harness: GatewayHarness, keys: Keyring, monkeypatch) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/socket":
            await (socket := web.WebSocketResponse(protocols=["realtime"])).prepare(request)
            return socket
        return web.Response()

    monkeypatch.setenv("EZTHROTTLE_UPSTREAM_KEY", "theirs")
    key = keys.create("anna")[1]
    gateway = await harness.gateway((upstream := await harness.upstream(handler)).url, keys=keys)
    query = f"?a=1&key={key}&b=%65{key[1:]}"
    assert 200 == await gateway.status(
        f"/{query}", f"Authorization: Bearer {key}", f"Api-Key: {key}", f"Cookie: k={key}"
    )
    assert 200 == await gateway.status("/?a=1", f"X-API-Key: {key}", "Authorization: Basic other")
    async with gateway.client.ws_connect(f"/socket{query}", protocols=["realtime", f"api-key.{key}"]) as socket:
        assert "realtime" == socket.protocol
    seen = [(one.query_string, one.headers.getall("authorization")) for one in upstream.requests]
    assert [("a=1", ["Bearer theirs"])] * 3 == seen
    assert key not in str([one.raw_headers for one in upstream.requests])


async def test_nothing_without_a_key_reaches_the_upstream(harness: GatewayHarness, keys: Keyring, caplog) -> None:
    caplog.set_level("INFO")
    (entry, revoked) = keys.create("anna")
    (_, key) = keys.create("ben")
    keys.revoke(entry.id)
    gateway = await harness.gateway((upstream := await harness.upstream()).url, keys=keys, config={"enabled": False})
    for target, *headers in [["/"], ["/health"], [f"/?key={key}"], ["/", f"X-API-Key: {revoked}"]]:
        assert 401 == await gateway.status(target, *headers)
    assert 204 == await gateway.status("/", "Access-Control-Request-Method: POST", method="OPTIONS")
    with pytest.raises(WSServerHandshakeError, match="401"):
        await gateway.client.ws_connect(f"/?key={key}")
    assert not upstream.requests
    assert key not in caplog.text


async def test_headers_and_bodies_have_limits(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((upstream := await harness.upstream()).url)
    assert 431 == await gateway.status("/", "X-Long: " + "a" * 70_000)
    # The reset of the connection may overtake the response.
    assert (await gateway.raw(b"GET / HTTP/1.1\r\nX-Endless: " + b"a" * 200_000))[:12] in (b"", b"HTTP/1.1 431")
    assert 413 == await gateway.status("/", f"Content-Length: {2**20 + 1}", method="POST")
    assert not upstream.requests
    body = b"%x\r\n" % 2**21 + bytes(2**20 + 1)
    assert 413 == await gateway.status("/", "Transfer-Encoding: chunked", method="POST", body=body)


async def test_a_client_that_stalls_is_disconnected(harness: GatewayHarness) -> None:
    async def endless(request: web.BaseRequest) -> web.StreamResponse:
        await (response := web.StreamResponse()).prepare(request)
        while True:
            await response.write(bytes(2**16))

    gateway = await harness.gateway((upstream := await harness.upstream(endless)).url)
    gateway.config.timeout_keep_alive = 0.05
    assert [b"", b""] == [await gateway.raw(start) for start in (b"", b"GET / HTTP/1.1\r\nHost")]
    gateway.config.timeout_keep_alive = 0.5
    _, writer = await asyncio.open_connection("127.0.0.1", gateway.port)
    writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    await soon(lambda: upstream.requests and not upstream.running)
    writer.transport.abort()


@pytest.mark.parametrize("path", ["/-/queue/", "/-/metrics"])
async def test_totals_are_for_this_machine_until_a_token_is_set(
    harness: GatewayHarness, path: str, monkeypatch
) -> None:
    local = await harness.gateway((upstream := await harness.upstream()).url)
    assert 200 == await local.status(path)
    assert await local.status(path, "X-Forwarded-For: 192.0.2.7") in (401, 403)
    monkeypatch.setenv("EZTHROTTLE_PAGE_TOKEN", "t" * 16)
    guarded = await harness.gateway(upstream.url)
    assert 200 != await guarded.status(path)
    assert 200 == await guarded.status(path, f"Authorization: Bearer {'t' * 16}")
    assert not upstream.requests
