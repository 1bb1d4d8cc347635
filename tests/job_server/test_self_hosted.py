"""The API of the self-hosted servers: jobs, their events, and calls that are queued only when they must be."""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from aiohttp import web
from starlette.testclient import TestClient

from ezthrottle_provider.job_server.app import make_app
from ezthrottle_provider.job_server.proxy_api import OverloadedOrigins
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.backends.tenant_jobs import EventSequence
from ezthrottle_provider.outbound.jobs.engine.events import JobEvent
from tests.job_server.api_calls import events, job, wait_for_result
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, respond_when
from testsupport.outbound.fixtures import stores
from testsupport.outbound.job_server import AS_OPERATOR, OPERATOR_KEY, Servers
from testsupport.outbound.malformed_servers import malformed_server, raw_response, sends


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    """The operator's client of one server."""
    folder = tmp_path_factory.mktemp("server")
    app: Any = make_app(
        Keyring(FileKeyStorage(folder / "keys"), own=OPERATOR_KEY), store=f"sqlite:///{folder / 'a.db'}"
    )
    with TestClient(app, headers=AS_OPERATOR) as client:
        yield client


def test_a_job_is_done_and_its_result_goes_to_the_webhook(servers: Servers, destination: API, receiver: API) -> None:
    server = servers()
    created = server.post("/jobs", json=job(destination, receiver, body={"a": 1}))
    assert (201, "queued") == (created.status_code, created.json()["status"])
    assert "duplicate" not in created.json()
    found = wait_for_result(server, created.json()["job_id"])
    assert (200, "completed") == (found["response_status"], found["status"])
    assert (200, found["body"]) == (found["result"]["response_status"], found["result"]["body"])
    until(lambda: receiver.calls)
    delivered = json.loads(receiver.calls[0].body)
    assert {"idempotent_key": "one", "metadata": {}} == {name: delivered.pop(name) for name in delivered.keys() - found}
    assert delivered == {name: found[name] for name in delivered}


def test_a_reused_key_returns_the_same_job_or_422_for_another_request(
    servers: Servers, destination: API, receiver: API
) -> None:
    server = servers()
    first = server.post("/jobs", json=job(destination, receiver)).json()["job_id"]
    wait_for_result(server, first)
    again = server.post("/jobs", json=job(destination, receiver))
    assert (200, first, True, 200) == (
        again.status_code,
        again.json()["job_id"],
        again.json()["duplicate"],
        again.json()["response_status"],
    )
    assert 201 == server.post("/jobs", json=job(destination, receiver, user_id="u2")).status_code
    assert 422 == server.post("/jobs", json=job(destination, receiver, body="other")).status_code


@pytest.mark.parametrize("value", [None, ""])
def test_a_job_without_a_webhook_can_be_polled(servers: Servers, destination: API, receiver: API, value: Any) -> None:
    server = servers()
    created = server.post("/jobs", json=job(destination, receiver, webhook_url=value))
    assert 201 == created.status_code
    assert 200 == wait_for_result(server, created.json()["job_id"])["result"]["response_status"]


@pytest.mark.parametrize("name", ["user_id", "url", "method", "idempotent_key"])
@pytest.mark.parametrize("value", [None, ""])
def test_a_missing_required_field_is_named_in_the_400(
    operator: httpx.Client, destination: API, receiver: API, name: str, value: Any
) -> None:
    rejected = operator.post("/jobs", json=job(destination, receiver, **{name: value}))
    assert (400, {"error": f"{name} is required"}) == (rejected.status_code, rejected.json())


@stores("sqlite")
def test_invalid_oversized_and_unknown_jobs_get_400_413_and_404(
    servers: Servers, destination: API, receiver: API
) -> None:
    server = servers()
    assert 400 == server.post("/jobs", content=b"{").status_code
    assert 400 == server.post("/jobs", json=job(destination, receiver, max_retries=101)).status_code
    large = server.post("/jobs", content=b'{"body": "' + b"x" * (13 * 2**20) + b'"}')
    assert (413, 12 * 2**20) == (large.status_code, large.json()["limit_bytes"])
    missing = server.get("/jobs/0000000100000001ffffffffffffffff")
    assert (404, {"error": "job not found"}) == (missing.status_code, missing.json())


@pytest.mark.parametrize(
    ("body", "headers", "status", "why"),
    [
        (b"", {}, 400, "it is empty"),
        (b'{"a": 1,}', {}, 400, "trailing comma in object (byte 8)"),
        ('{"a": "é"}'.encode("latin-1"), {}, 400, "UTF-8; byte 7 is not"),
        ('{"a": 1}'.encode("utf-16"), {}, 400, "looks like UTF-16"),
        (b"[" * 100_000, {}, 400, "nested too deeply"),
        (b"[]", {}, 400, "must be a JSON object"),
        (b"\x1f\x8b\x08", {"Content-Encoding": "gzip"}, 415, "compressed (Content-Encoding: gzip)"),
        (b"\xef\xbb\xbf{}", {}, 400, "user_id is required"),
    ],
)
def test_an_error_says_what_is_wrong_with_a_body(
    body: bytes, headers: dict[str, str], status: int, why: str, operator: httpx.Client
) -> None:
    rejected = operator.post("/jobs", content=body, headers=headers)
    assert (status, True) == (rejected.status_code, why in rejected.json()["error"])


def test_cors_allows_only_the_configured_origins(tmp_path: Path) -> None:
    keyring = Keyring(FileKeyStorage(tmp_path / "keys"), own="a key")
    app: Any = make_app(keyring, allow_origins=["https://app.example.com/"], store=f"sqlite:///{tmp_path / 'a.db'}")
    preflight_headers = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization"}
    with TestClient(app) as client:
        for origin, allowed in (("https://app.example.com", "https://app.example.com"), ("https://a.test", None)):
            preflight = client.options("/jobs", headers={"Origin": origin, **preflight_headers})
            assert (allowed is not None, allowed) == (
                preflight.is_success,
                preflight.headers.get("access-control-allow-origin"),
            )
            for key, status in (("a key", 200), ("none", 401)):
                headers = {"Origin": origin, "Authorization": f"Bearer {key}"}
                got = client.get("/client/jobs", headers=headers)
                assert (status, allowed) == (got.status_code, got.headers.get("access-control-allow-origin"))


def test_a_client_on_the_store_manages_jobs_and_webhooks_of_all_tenants(
    servers: Servers, destination: API, receiver: API, keyring: Keyring, store_config: dict[str, Any]
) -> None:
    server = servers(keyring.create("acme")[1])
    receiver.responses.append(web.Response(status=410))
    server.post("/jobs", json=job(destination, receiver))
    later = server.post("/jobs", json=job(destination, receiver, "later", retry_at=2**50)).json()["job_id"]
    with EZThrottle(**store_config, idle=True) as client:
        until(lambda: client.list("failed"))
        [delivery] = client.list("failed")
        assert (receiver.url, "receiver_gone") == (delivery.url.removesuffix("/hook"), delivery.reason)
        assert client.retry(delivery.job_id)
        until(lambda: 2 == len(receiver.calls))
        assert "queued" == client.status(later).status
        assert client.cancel(later)


@stores("sqlite", "redis")
def test_a_full_queue_returns_429_with_a_growing_retry_after(servers: Servers, destination: API, receiver: API) -> None:
    server = servers(max_jobs=1)
    server.post("/jobs", json=job(destination, receiver, retry_at=2**50))
    rejected = [server.post("/jobs", json=job(destination, receiver, f"more {number}")) for number in range(3)]
    assert [429] * 3 == [one.status_code for one in rejected]
    assert ["5", "10", "20"] == [one.headers["retry-after"] for one in rejected]
    assert ("user_queue", 1) == (rejected[0].json()["limit_reason"], rejected[0].json()["limit"])


def test_the_proxy_sends_a_post_once_after_a_5xx(servers: Servers, destination: API, receiver: API) -> None:
    destination.responses.append(web.Response(status=503))
    response = servers().post("/proxy", json=job(destination, receiver))
    assert (503, 1) == (response.status_code, len(destination.calls))


@stores("sqlite", "redis")
def test_a_complete_event_stream_replaces_the_webhook(servers: Servers, destination: API, receiver: API) -> None:
    found: list[tuple[str, dict[str, Any]]] = []
    destination.responses.append(respond_when(lambda: found, 503))
    server = servers()
    job_id = server.post("/jobs", json=job(destination, receiver, execute_before=None, method="PUT")).json()["job_id"]
    with server.stream("GET", f"/jobs/{job_id}/stream") as response:
        found.extend(events(response))
    assert ("queued", {"job_id": job_id, "status": "queued"}) == found[0]
    last, payload = found[-1]
    assert ("completed", 200, job_id) == (last, payload["response_status"], payload["job_id"])
    retries = [payload for name, payload in found if name == "retrying"]
    assert [(1, 4, 503)] == [(one["attempt"], one["max_retries"], one["response_status"]) for one in retries]
    assert ["dispatching", "retrying", "dispatching"] == [name for name, _ in found[1:-1] if name != "position"]
    time.sleep(0.3)
    assert [] == receiver.calls


@stores("sqlite", "redis")
def test_a_late_subscriber_gets_all_events_in_order(servers: Servers, destination: API, receiver: API) -> None:
    busy = web.Response(status=429, headers={"Retry-After": "0"})
    destination.responses.extend([busy, web.Response(status=503, headers={"Retry-After": "0"})])
    server = servers()
    job_id = server.post("/jobs", json=job(destination, receiver, method="PUT")).json()["job_id"]
    wait_for_result(server, job_id)
    with server.stream("GET", f"/jobs/{job_id}/stream") as response:
        streamed = list(events(response))
    assert ["queued", *["dispatching", "retrying"] * 2, "dispatching", "completed"] == [name for name, _ in streamed]
    retries = [(payload["attempt"], payload["response_status"]) for name, payload in streamed if name == "retrying"]
    assert [(1, 429), (2, 503)] == retries
    again = server.get(f"/jobs/{job_id}/stream", headers={"Last-Event-ID": "3"})  # the second call was the last seen
    assert streamed[4:] == list(events(again))
    assert 204 == server.get(f"/jobs/{job_id}/stream", headers={"Last-Event-ID": "end"}).status_code


def test_replayed_and_live_events_are_not_duplicated() -> None:
    steps = EventSequence("a")

    def event(kind: Any, attempt: int) -> JobEvent:
        return JobEvent(kind=kind, job_id="a", attempt=attempt)

    notes = {1: "eu (fastest): 503 after 12 ms", 2: "timeout"}
    streamed = [*steps.catch_up(1, notes, ended=False, next_at=7), *steps.advance_to(event("retrying", 1))]
    streamed += [
        *steps.advance_to(event("dispatching", 2)),
        *steps.advance_to(event("retrying", 3)),
        *steps.catch_up(4, notes, ended=True),
    ]
    assert [("dispatching", 1), ("retrying", 1), ("dispatching", 2), ("retrying", 2), ("dispatching", 3)] == [
        (one.kind, one.attempt) for one in streamed[:5]
    ]
    assert [("retrying", 3), ("dispatching", 4)] == [(one.kind, one.attempt) for one in streamed[5:]]
    assert (503, 7) == (streamed[1].status, streamed[1].next_at)


def test_the_webhook_is_sent_if_the_event_stream_breaks(servers: Servers, destination: API, receiver: API) -> None:
    destination.responses.append(web.Response(status=429, headers={"Retry-After": "1"}))
    server = servers()
    job_id = server.post("/jobs", json=job(destination, receiver)).json()["job_id"]
    with server.stream("GET", f"/jobs/{job_id}/stream") as response:
        next(events(response))
    until(lambda: receiver.calls)
    assert job_id == json.loads(receiver.calls[0].body)["job_id"]


def test_the_event_stream_reports_the_queue_position(servers: Servers, destination: API, receiver: API) -> None:
    positions: list[int] = []
    destination.always = respond_when(lambda: positions)
    server = servers(destinations={"127.0.0.1": {"max_concurrent": 1}})
    created = [server.post("/jobs", json=job(destination, receiver, str(number))).json() for number in range(4)]
    until(lambda: destination.calls)
    with server.stream("GET", f"/jobs/{created[-1]['job_id']}/stream") as response:
        positions.extend(payload["position"] for name, payload in events(response) if name == "position")
    assert positions == sorted(positions, reverse=True)
    assert positions[0] in (3, 4), "SQLite counts the job that is being sent, Redis does not"


def test_the_proxy_relays_a_healthy_destinations_response_unchanged(
    servers: Servers, destination: API, receiver: API
) -> None:
    kind = {"Content-Type": "application/problem+json"}  # as the rejections of the server's own fair queue
    destination.responses.append(web.Response(status=418, headers={"X-Own": "yes", **kind}, body=b"tea"))
    response = servers().post("/proxy", json=job(destination, receiver, body="x", headers={"X-Theirs": "1"}))
    assert (418, "yes", "tea") == (response.status_code, response.headers["x-own"], response.text)
    assert kind["Content-Type"] == response.headers["content-type"]
    call = destination.calls[0]
    assert ("POST", b"x", "1") == (call.method, call.body, call.headers["X-Theirs"])
    assert call.headers["Idempotency-Key"]


def test_the_proxy_falls_back_to_events_for_an_overloaded_destination(
    servers: Servers, destination: API, receiver: API
) -> None:
    destination.responses.append(web.Response(status=503))
    server = servers(destinations={"127.0.0.1": {"idempotent": True}})
    with server.stream("POST", "/proxy", json=job(destination, receiver)) as response:
        found = list(events(response))
    assert ("proxy_fallback", "upstream_overloaded", 503) == (
        found[0][0],
        found[0][1]["reason"],
        found[0][1]["upstream_status"],
    )
    assert "completed" == found[-1][0]
    with server.stream("POST", "/proxy", json=job(destination, receiver, "two")) as response:
        assert "domain_degraded" == next(events(response))[1]["reason"]
    tried, queued, *_ = (call.headers["Idempotency-Key"] for call in destination.calls)
    assert tried == queued


def test_the_proxy_cooldown_is_three_times_retry_after_and_at_least_5_s() -> None:
    origins = OverloadedOrigins()
    assert not origins.is_overloaded(0.0, "a")
    origins.mark(0.0, "a", 10.0)
    assert origins.is_overloaded(29.0, "a") and not origins.is_overloaded(29.0, "b")
    assert not origins.is_overloaded(30.0, "a")
    origins.mark(31.0, "a")
    assert origins.is_overloaded(35.9, "a") and not origins.is_overloaded(36.0, "a")


@pytest.mark.slow
def test_health_and_readiness_need_no_key(servers: Servers) -> None:
    server = servers()
    assert {"active": 0, "backlog": 0} == server.get("/health").json()["queues"]
    assert 200 == server.get("/ready").status_code


def test_a_proxy_request_behind_its_order_key_gets_events_at_once(
    servers: Servers, destination: API, receiver: API
) -> None:
    destination.responses.append(web.Response(status=400))
    server = servers()
    wait_for_result(
        server, server.post("/jobs", json=job(destination, receiver, order_key="k", order_stops=True)).json()["job_id"]
    )
    with server.stream("POST", "/proxy", json=job(destination, receiver, "two", order_key="k"), timeout=5) as response:
        assert "queued" == next(events(response))[0]
    assert 1 == len(destination.calls)


def test_the_proxy_drops_malformed_response_headers(servers: Servers, destination: API, receiver: API) -> None:
    controls = [f"X-Odd: a{chr(code)}b" for code in (*range(1, 9), 11, 12, *range(14, 32), 127)]
    valid = ["X-Padded: a \t", "X-Folded: a\r\n b", "X-Empty:", "X-Latin: \xe9", "X-Twice: 1", "X-Twice: 2"]
    with malformed_server(sends(raw_response(*controls, *valid, "Content-Length: 4", body=b"done"))) as odd:
        response = servers().post("/proxy", json=job(destination, receiver, url=odd.url))
    assert (200, "done") == (response.status_code, response.text)
    kept = {name: response.headers.get(f"x-{name}") for name in ("odd", "padded", "folded", "empty", "latin", "twice")}
    assert {"odd": None, "padded": "a", "folded": "a b", "empty": "", "latin": "\xe9", "twice": "1, 2"} == kept


@stores("sqlite")
def test_an_oversized_body_gets_413_with_the_limit(servers: Servers, destination: API, receiver: API) -> None:
    response = servers().post("/jobs", json=job(destination, receiver, body="x" * (11 * 1024 * 1024)))
    assert (413, 10 * 1024 * 1024) == (response.status_code, response.json()["limit_bytes"])
