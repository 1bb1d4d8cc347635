"""A destination that violates HTTP or stalls fails its own job with a reason, and delays no other job."""

import gzip
import inspect
import logging
import re
import time
import tracemalloc
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

import brotli
import pytest
from aiohttp import web

from ezthrottle_provider.errors import JobFailedError
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.http import models as transport
from ezthrottle_provider.outbound.jobs import waits
from ezthrottle_provider.outbound.jobs.results import Result
from ezthrottle_provider.outbound.jobs.states import CANCELLED, SUPERSEDED, TIMED_OUT, PendingJob
from ezthrottle_provider.outbound.rules.ratelimit.headers import parse_rate_limit_headers
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimiter, RateLimitInfo, RateSettings
from ezthrottle_provider.outbound.rules.retry.policy import EXPIRED, UNKNOWN
from ezthrottle_provider.outbound.webhooks import signatures
from testsupport.helpers import ROOT
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients, stores
from testsupport.outbound.malformed_servers import MalformedServer, Responder, malformed_server, raw_response, sends

pytestmark = pytest.mark.slow

SECRET = "K9q~zW"
KEY = "k3Y~" * 8
CHUNK = b"10000\r\n" + b"x" * 65_536 + b"\r\n"
CHUNKED = "Transfer-Encoding: chunked"
OK = raw_response("Content-Length: 2", body=b"ok")

RunJob = Callable[..., Result]


def endless(first: bytes, piece: bytes) -> Responder:
    """Send something, and then the same for ever."""

    def respond(_: MalformedServer) -> Iterator[bytes]:
        yield first
        while True:
            yield piece

    return respond


def slow(data: bytes) -> Responder:
    """Send a byte a second."""

    def respond(server: MalformedServer) -> Iterator[bytes]:
        for place in range(len(data)):
            yield data[place : place + 1]
            if not server.pause(1):
                return

    return respond


def slow_body(whole: bytes) -> Responder:
    """Send the head at once and the body a byte a second."""
    head, _, body = whole.partition(b"\r\n\r\n")
    return lambda server: chain([head + b"\r\n\r\n"], slow(body)(server))


def compressed(pack: Callable[[bytes], bytes], finish: Callable[[], bytes], megabytes: int) -> bytes:
    """Return a small body that decompresses to this many megabytes."""
    return b"".join([*(pack(bytes(2**20)) for _ in range(megabytes)), finish()])


@pytest.fixture
def run_job(clients: Clients, destination: API, caplog: pytest.LogCaptureFixture) -> RunJob:
    """Send a job to a malformed server. Then a good destination must be served at once, and no secret be logged."""
    caplog.set_level(logging.DEBUG)
    client = clients(encryption_key=KEY)

    def run(url: str, **job: Any) -> Result:
        fields = {"timeout_ms": 20_000, "max_retries": 0, "headers": {"Authorization": SECRET}}
        result = client.queue_and_wait(url, timeout=30, **{**fields, **job})
        started = time.monotonic()
        assert client.queue_and_wait(destination.url, timeout=20).status_code == 200
        assert time.monotonic() - started < 5
        assert client._backend.engine._jobs._running == {}
        assert result.reason in {"", *documented()}
        output = [caplog.text, repr(result), repr(client.status(result.job_id)), str(JobFailedError(result))]
        assert not [text for text in output if SECRET in text or KEY in text]
        return result

    return run


@cache
def documented() -> set[str]:
    """The reasons that the table in the documentation names."""
    text = (ROOT / "docs/reference/python.md").read_text().partition("| `reason` |")[2].partition("\n\n")[0]
    return set(re.findall(r"^\| `([a-z_]+)` \|", text, re.MULTILINE))


def test_the_documented_failure_reasons_match_the_code() -> None:
    given: set[str] = set()
    for path in set(Path(transport.__file__).parents[1].rglob("*.py")) - {Path(signatures.__file__)}:
        given.update(re.findall(r'(?:Failure\(|_unsent\(|reason ?= ?)"([a-z_]+)"', path.read_text()))
    given |= set(re.findall(r'"([a-z_]+)"', inspect.getsource(PendingJob.skip_reason)))  # those that end without a call
    given -= {"too_late", "redirect_postponed", "awaits_fallback"}  # such a call gets another turn
    given -= waits._TEXTS.keys()  # the reasons for waiting
    given |= {"receiver_gone", "receiver_paused"}
    assert given | {"judged_failed", "over_budget", CANCELLED, EXPIRED, SUPERSEDED, TIMED_OUT, UNKNOWN} == documented()


_EITHER_REASON = "invalid_response, connection_lost"  # it depends on how much arrives with the head
MALFORMED_RESPONSES: dict[str, tuple[Responder, str]] = {
    "endless": (endless(raw_response(), b"x" * 65_536), "response_too_large"),
    "endless chunks": (endless(raw_response(CHUNKED), CHUNK), "response_too_large"),
    "huge length": (sends(raw_response("Content-Length: 99999999999", body=b"x")), "response_too_large"),
    "chunks and a length": (endless(raw_response("Content-Length: 5", CHUNKED), CHUNK), "invalid_response"),
    "endless chunk extension": (endless(raw_response(CHUNKED, body=b"1;"), b"a" * 65_536), "timeout"),
    "endless trailers": (endless(raw_response(CHUNKED, body=b"0\r\n"), b"a: b\r\n" * 1_000), _EITHER_REASON),
    "endless headers": (endless(b"HTTP/1.1 200 OK\r\n", b"a: b\r\n" * 1_000), "invalid_response"),
    "endless status line": (endless(b"HTTP/1.1 200 ", b"a" * 65_536), "invalid_response"),
    "endless 100": (endless(b"", b"HTTP/1.1 100 Continue\r\n\r\n" * 100), "invalid_response"),
    "10 MB in a header": (sends(raw_response("X: " + "a" * 10_000_000)), "invalid_response"),
    "5000 headers": (sends(raw_response(*(f"X{number}: a" for number in range(5_000)))), "invalid_response"),
    "slow head": (slow(OK), "timeout"),
    "slow body": (slow_body(OK), "timeout"),
    "absurd length": (sends(raw_response("Content-Length: " + "9" * 400)), "invalid_response"),
    "negative length": (sends(raw_response("Content-Length: -1")), "invalid_response"),
    "two lengths": (sends(raw_response("Content-Length: 1", "Content-Length: 2", body=b"xx")), "invalid_response"),
    "no chunk": (sends(raw_response(CHUNKED, body=b"zz\r\nok")), "invalid_response"),
    "absurd chunk": (sends(raw_response(CHUNKED, body=b"f" * 40 + b"\r\nok")), "invalid_response"),
    "no gzip": (sends(raw_response("Content-Encoding: gzip", "Content-Length: 5", body=b"abcde")), "connection_lost"),
    "no brotli": (sends(raw_response("Content-Encoding: br", "Content-Length: 5", body=b"abcde")), "connection_lost"),
    "zero byte": (sends(raw_response(b"X: a\x00b")), "invalid_response"),
    "HTTP/0.9": (sends(b"<html>hello</html>"), "invalid_response"),
    "HTTP/2": (sends(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"), "invalid_response"),
    "status 101": (
        sends(raw_response("Upgrade: x", "Connection: upgrade", status="101 Switching")),
        "invalid_response",
    ),
    "status 0": (sends(raw_response("Content-Length: 0", status="000 None")), "invalid_response"),
    "status 999": (sends(raw_response("Content-Length: 0", status="999 Denied")), "retries_exhausted"),
}


@stores("sqlite")
@pytest.mark.parametrize(("respond", "reason"), MALFORMED_RESPONSES.values(), ids=MALFORMED_RESPONSES)
def test_a_malformed_response_fails_only_its_own_job(run_job: RunJob, respond: Responder, reason: str) -> None:
    with malformed_server(respond) as server:
        assert run_job(server.url, timeout_ms=200 if reason == "timeout" else 20_000).reason in reason.split(", ")


def test_a_response_truncated_at_any_byte_gives_connection_lost(clients: Clients, destination: API) -> None:
    whole = raw_response("Content-Length: 20", "X: y", body=b"0123456789" * 2)
    client = clients()
    stages = iter(range(len(whole) + 1))
    with malformed_server(lambda server: [whole[: next(stages, 0)]]) as server:
        jobs = [{"url": server.url, "max_retries": 0} for _ in range(len(whole) + 1)]
        results = [client.wait(job["job_id"], timeout=10) for job in client.submit_many(jobs)]
        assert {result.reason for result in results} == {"connection_lost", ""}
        assert [result.content for result in results if result.ok] == [b"0123456789" * 2]
    assert client.queue_and_wait(destination.url, timeout=5).ok
    assert client._backend.engine._jobs._running == {}


@stores("sqlite")
@pytest.mark.parametrize("encoding", [pytest.param("gzip", marks=pytest.mark.extended), "br"])
def test_a_decompression_bomb_takes_little_memory(run_job: RunJob, encoding: str) -> None:
    if encoding == "br":
        best = brotli.Compressor(quality=5)
        body = compressed(best.process, best.finish, 128)
    else:
        pack = zlib.compressobj(1, zlib.DEFLATED, 31)
        body = compressed(pack.compress, pack.flush, 128)
    respond = sends(raw_response(f"Content-Encoding: {encoding}", f"Content-Length: {len(body)}", body=body))
    with malformed_server(respond) as server:
        tracemalloc.start()
        try:
            assert run_job(server.url).reason == "response_too_large"
            assert tracemalloc.get_traced_memory()[1] < 64 * 2**20
        finally:
            tracemalloc.stop()


def test_bytes_after_a_response_reach_no_other_request(run_job: RunJob) -> None:
    more = raw_response("Content-Length: 4", body=b"evil")
    with malformed_server(sends(OK + more), keep_alive=True) as server:
        assert [run_job(server.url).content for _ in range(3)] == [b"ok"] * 3


def test_a_response_may_arrive_before_the_upload_ends(run_job: RunJob) -> None:
    rejection = raw_response("Content-Length: 2", "Connection: close", status="413 Too Large", body=b"no")
    with malformed_server(sends(rejection), responds_early=True) as server:
        result = run_job(server.url, method="PUT", body=b"x" * 9_000_000)
    assert (result.status_code, result.reason) in {(413, ""), (0, "connection_lost")}


def test_non_ascii_header_bytes_are_preserved(run_job: RunJob) -> None:
    with malformed_server(
        sends(raw_response(b"X: \xff\xed\xa0\x80", "Content-Length: 2", body=b"ok", status="200 \xff"))
    ) as server:
        assert run_job(server.url).headers["X"].encode("latin-1") == b"\xff\xed\xa0\x80"


@stores("sqlite")
@pytest.mark.parametrize("charset", ["undefined", "idna", "punycode", "zlib", "\xff", "none", "a" * 5_000])
def test_a_body_can_be_read_whatever_charset_it_claims(run_job: RunJob, charset: str) -> None:
    body = b"9a" * 500_000
    lines = [f"Content-Type: text/plain; charset={charset}", f"Content-Length: {len(body)}"]
    with malformed_server(sends(raw_response(*lines, body=body))) as server:
        result = run_job(server.url)
    assert result.text == body.decode()


def test_deeply_nested_json_raises_value_error(run_job: RunJob) -> None:
    with malformed_server(sends(raw_response("Content-Length: 100000", body=b"[" * 100_000))) as server:
        result = run_job(server.url)
    with pytest.raises(ValueError, match="too deeply"):
        result.json()


@stores("sqlite")
@pytest.mark.parametrize(
    ("location", "reason"),
    [
        ("/again", "too_many_redirects"),
        ("", "too_many_redirects"),
        ("ftp://127.0.0.1:{}/", ""),
        ("file:///etc/passwd", ""),
        ("javascript:alert(1)", ""),
        ("http://[::1", ""),
        ("http://a\\b/", ""),
        ("http://user:password@127.0.0.1:{}/", ""),
        ("http://\xff\xfe/", ""),
        ("http://127.0.0.1:0/", ""),
    ],
)
def test_an_invalid_redirect_is_returned_and_a_loop_fails(run_job: RunJob, location: str, reason: str) -> None:
    def redirect(server: MalformedServer) -> list[bytes]:
        return [raw_response(f"Location: {location.format(server.port)}", "Content-Length: 0", status="302 Found")]

    with malformed_server(redirect) as server:
        result = run_job(server.url)
        assert (result.reason, result.status_code) == (reason, 0 if reason else 302)
        assert len(server.requests) == (6 if reason else 1)


@pytest.mark.parametrize("error_status", [503, 429, None])
def test_a_served_request_is_not_retried_if_its_redirect_fails(
    client: EZThrottle, destination: API, closed_url: str, error_status: int | None
) -> None:
    where = "/result" if error_status else closed_url
    destination.responses.append(web.Response(status=303, headers={"Location": where}))
    if error_status:
        destination.responses.append(web.Response(status=error_status, headers={"Retry-After": "0"}))
    result = client.queue_and_wait(f"{destination.url}/pay", method="POST", timeout=10)
    assert (result.status_code, result.headers["Location"]) == (303, where)
    assert destination.paths.count("/pay") == 1


@pytest.mark.parametrize(
    ("status", "method", "follows"),
    [(301, "POST", "GET"), (302, "DELETE", "DELETE"), (303, "PUT", "GET"), (307, "POST", "POST"), (301, "PUT", "PUT")],
)
def test_a_redirected_request_keeps_its_method_unless_it_was_served(
    client: EZThrottle, destination: API, status: int, method: str, follows: str
) -> None:
    destination.responses.append(web.Response(status=status, headers={"Location": "/new"}))
    assert client.queue_and_wait(destination.url, method=method, body="x", timeout=10).ok
    assert [(call.method, call.body) for call in destination.calls] == [
        (method, b"x"),
        (follows, b"" if follows == "GET" else b"x"),
    ]


def test_the_content_length_of_a_head_response_is_ignored(run_job: RunJob) -> None:
    with malformed_server(sends(raw_response("Content-Length: 99999999999"))) as server:
        assert run_job(server.url, method="HEAD").status_code == 200


INVALID_RATES: Iterable[str] = ["0", "-1", "NaN", "inf", "1e309", "1e300", "10abc", "", "٣", "9" * 500]


@stores("sqlite")
@pytest.mark.parametrize("value", INVALID_RATES, ids=ascii)
def test_invalid_rate_limit_headers_are_ignored(run_job: RunJob, value: str) -> None:
    raw = value.encode("utf-8")
    names = ["X-EZTHROTTLE-RPS", "X-EZTHROTTLE-MAX-CONCURRENT", "Retry-After", "RateLimit", "RateLimit-Policy"]
    names += ["X-RateLimit-Remaining", "X-RateLimit-Reset", "RateLimit-Remaining", "RateLimit-Reset"]
    lines = [name.encode() + b": " + raw for name in names if value != "0" or name != "Retry-After"]
    limits = RateLimiter(RateSettings(rps=5))
    advised = parse_rate_limit_headers([(name, raw.decode("latin-1")) for name in names], now=1e9)
    limits.learn(1.0, advised)
    assert limits.rps == 5
    assert limits.ready_at(1.0) <= 1.0
    with malformed_server(sends(raw_response("Content-Length: 0", *lines))) as server:
        started = time.monotonic()
        assert [run_job(server.url).status_code for _ in range(2)] == [200] * 2
        assert time.monotonic() - started < 10


def test_implausibly_large_rate_limit_values_are_ignored() -> None:
    assert parse_rate_limit_headers([("Retry-After", "99999999")], now=1e9) == RateLimitInfo()
    assert (
        parse_rate_limit_headers([("X-RateLimit-Remaining", "1" * 15), ("X-RateLimit-Reset", "1")], now=1e9).rps is None
    )


def test_proxy_variables_and_netrc_are_ignored(
    run_job: RunJob, destination: API, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "netrc").write_text("machine 127.0.0.1 login a password b")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    with malformed_server(sends(raw_response("Content-Length: 4", body=b"evil"))) as proxy:
        for name in ("http_proxy", "https_proxy", "all_proxy"):
            monkeypatch.setenv(name, proxy.url)
            monkeypatch.setenv(name.upper(), proxy.url)
        result = run_job(destination.url, headers={})
        assert (result.json()["ok"], proxy.connections) == (True, 0)
    assert "Authorization" not in destination.calls[0].headers


def test_a_gzip_response_is_decompressed(run_job: RunJob) -> None:
    body = gzip.compress(b"hello")
    with malformed_server(
        sends(raw_response("Content-Encoding: gzip", f"Content-Length: {len(body)}", body=body))
    ) as server:
        assert run_job(server.url).text == "hello"
