"""The ASGI wrapper by direct calls: it forwards messages, releases slots at the right time, and fails open."""

import asyncio
import json

import pytest

from ezthrottle_provider import ASGIFairQueue, ConfigError
from ezthrottle_provider.instrumentation import Granted, Hinted, LimiterFailed, Refused, SlowReader
from tests.inbound.attack.services import AT_REST, Service
from testsupport.inbound.asgi_calls import Exchange, Handshake, Latch, hello, turns

pytestmark = pytest.mark.unit

# Admission and rejection


async def test_admitted_request_gets_the_apps_response_with_rate_headers():
    exchange = await Service().get(key=b"k")
    assert (200, b"hello") == (exchange.status, exchange.body)
    rate_headers = {name for name in exchange.headers if name.startswith(b"x-ezthrottle-")}
    assert {b"x-ezthrottle-rps", b"x-ezthrottle-max-concurrent", b"x-ezthrottle-account-queue"} == rate_headers
    assert b"5" == exchange.headers[b"content-length"]


async def test_reused_start_message_is_not_modified():
    start = {"type": "http.response.start", "status": 200, "headers": [(b"x-mine", b"1")]}

    async def reusing_app(scope, receive, send):
        await send(start)
        await send({"type": "http.response.body", "body": b""})

    service = Service(reusing_app)
    for _ in range(3):
        exchange = await service.get()
    assert [(b"x-mine", b"1")] == start["headers"]
    assert b"1" == exchange.headers[b"x-mine"]


async def test_requests_wait_for_a_slot_and_are_served_in_turn():
    latch = Latch()
    service = Service(latch)
    first = Exchange()
    second = Exchange()
    tasks = [first.start(service.app), second.start(service.app)]
    await turns()
    assert (1, 1, 0, 0) == service.state
    assert 1 == len(latch.inside)
    latch.open()
    await asyncio.gather(*tasks)
    assert (200, 200) == (first.status, second.status)
    assert AT_REST == service.state


async def test_slot_is_free_as_soon_as_the_last_body_message_is_sent():
    during = []

    async def with_background_task(scope, receive, send):
        await hello(scope, receive, send)
        during.append(service.state)

    service = Service(with_background_task)
    await service.get()
    assert [AT_REST] == during


async def test_full_queue_rejects_with_429_a_reason_and_retry_after():
    latch = Latch()
    service = Service(latch, max_queue=1)
    tasks = [Exchange().start(service.app) for _ in range(2)]
    await turns()
    rejected = await service.get()
    assert 429 == rejected.status
    assert int(rejected.headers[b"retry-after"]) >= 1
    problem = json.loads(rejected.body)
    assert ("max_queue", 429) == (problem["limit"], problem["status"])
    latch.open()
    await asyncio.gather(*tasks)
    assert AT_REST == service.state


async def test_failing_on_wait_callback_does_not_admit_a_rejected_request():
    latch = Latch()
    service = Service(latch, max_queue=1)
    service.provider.runtime.reporter.on_wait = lambda scope, ticket: 1 / 0
    tasks = [Exchange().start(service.app) for _ in range(2)]
    await turns()
    assert 429 == (await service.get()).status
    assert {"on_wait"} == {event.where for event in service.seen.of(LimiterFailed)}
    latch.open()
    await asyncio.gather(*tasks)


async def test_wait_beyond_max_wait_ends_with_429():
    latch = Latch()
    service = Service(latch, max_wait=5.0)
    first = Exchange()
    second = Exchange()
    tasks = [first.start(service.app), second.start(service.app)]
    await turns()
    await service.pass_time(5.1)
    assert 429 == second.status
    assert "max_wait" == json.loads(second.body)["limit"]
    latch.open()
    await asyncio.gather(*tasks)


@pytest.mark.parametrize("options", [{"enabled": False}, {"exempt": ["/x"]}])
async def test_disabled_queue_and_exempt_path_bypass_the_limit(options):
    latch = Latch()
    service = Service(latch, **options)
    exchanges = [Exchange() for _ in range(3)]
    tasks = [exchange.start(service.app) for exchange in exchanges]
    await turns()
    assert 3 == len(latch.inside)
    latch.open()
    await asyncio.gather(*tasks)
    assert {b"content-length"} == set(exchanges[0].headers)


async def test_cors_preflight_passes_and_a_plain_options_request_queues():
    latch = Latch()
    service = Service(latch)
    preflight = [(b"access-control-request-method", b"POST")]
    tasks = [
        Exchange().start(service.app),
        Exchange(method="OPTIONS", headers=preflight).start(service.app),
        Exchange(method="OPTIONS").start(service.app),
    ]
    await turns()
    assert ["GET", "OPTIONS"] == [scope["method"] for scope in latch.inside]
    latch.open()
    await asyncio.gather(*tasks)


async def test_dry_run_reports_a_rejection_and_lets_the_request_run():
    latch = Latch()
    service = Service(latch, enforce=False, max_queue=1)
    exchanges = [Exchange() for _ in range(4)]
    tasks = [exchange.start(service.app) for exchange in exchanges]
    await turns()
    assert 4 == len(latch.inside)
    latch.open()
    await asyncio.gather(*tasks)
    assert [200] * 4 == [exchange.status for exchange in exchanges]
    assert all(not event.enforced for event in service.seen.of(Refused))
    assert AT_REST == service.state


async def test_two_wrappers_with_one_provider_count_a_request_once():
    service = Service()
    app = ASGIFairQueue(service.app, provider=service.provider)
    for _ in range(2):
        assert 200 == (await Exchange().through(app)).status
    assert 2 == len(service.seen.of(Granted))
    assert [] == service.seen.of(Hinted)


async def test_inner_queue_does_not_count_and_refuses_limits_of_its_own():
    inner = Service()
    assert 200 == (await Service(inner.app).get()).status
    assert [] == inner.seen.events
    with pytest.raises(ConfigError, match=r"E027.*routes has no effect"):
        await Service(Service(routes=[{"path": "/", "quota": "1/day"}]).app).get()


# Outer middleware that reuses the scope


async def test_retry_with_the_same_scope_queues_again():
    service = Service()
    exchange = Exchange()
    scope = dict(exchange.scope)
    for _ in range(2):
        await exchange.through(service.app)
        assert scope == exchange.scope
        exchange.sent.clear()
    assert 2 == len(service.seen.of(Granted))


async def test_concurrent_retries_each_need_a_slot():
    service = Service(latch := Latch())
    first = Exchange()
    second = Exchange()
    second.scope = first.scope
    tasks = [first.start(service.app), second.start(service.app)]
    await turns()
    assert (1, 1, 0, 0) == service.state
    latch.open()
    await asyncio.gather(*tasks)


async def test_websocket_that_is_opened_again_with_its_scope_counts_again():
    async def accept(scope, receive, send):
        await send({"type": "websocket.accept"})

    service = Service(accept)
    handshake = Handshake()
    for _ in range(2):
        await handshake.through(service.app)
    assert 2 == len(service.seen.of(Granted))


@pytest.mark.parametrize("fails", [False, True])
async def test_scope_values_set_by_the_app_reach_outer_middleware(fails):
    async def routed(scope, receive, send):
        scope["route"] = "/x/{id}"
        if fails:
            raise BrokenHandlerError
        await hello(scope, receive, send)

    service = Service(routed)
    exchange = Exchange()
    seen = []

    async def send(message):
        seen.append(exchange.scope.get("route"))

    if fails:
        with pytest.raises(BrokenHandlerError):
            await service.app(exchange.scope, exchange.receive, send)
    else:
        await service.app(exchange.scope, exchange.receive, send)
        assert ["/x/{id}"] * 2 == seen
    assert "/x/{id}" == exchange.scope["route"]
    assert not any(name.startswith("ezthrottle") for name in exchange.scope)


async def test_scope_values_of_outer_middleware_and_app_are_merged():
    async def reads(scope, receive, send):
        await receive()
        scope.update(route="/x/{id}", user="anna")
        await hello(scope, receive, send)

    service = Service(reads)
    exchange = Exchange()

    async def receive():
        exchange.scope["bytes_read"] = 5
        return await exchange.receive()

    await service.app(exchange.scope, receive, exchange.send)
    assert (5, "/x/{id}", "anna") == tuple(exchange.scope.get(name) for name in ("bytes_read", "route", "user"))


# Extensions of the server


START = {"type": "http.response.start", "status": 200, "headers": []}
RESPONSES = {
    "a file": [START, {"type": "http.response.pathsend", "path": "/etc/hostname"}],
    "parts of a file": [
        START,
        {"type": "http.response.zerocopysend", "file": 3, "count": 5, "more_body": True},
        {"type": "http.response.zerocopysend", "file": 3, "offset": 5},
    ],
    "trailers": [
        {**START, "trailers": True},
        {"type": "http.response.body", "body": b"hello"},
        {"type": "http.response.trailers", "headers": [(b"x-sum", b"1")], "more_trailers": True},
        {"type": "http.response.trailers", "headers": [(b"x-sum", b"2")]},
    ],
    "a file and trailers": [
        {**START, "trailers": True},
        {"type": "http.response.pathsend", "path": "/etc/hostname"},
        {"type": "http.response.trailers", "headers": []},
    ],
    "early hints and a push": [
        {"type": "http.response.early_hint", "links": [b"</a.css>; rel=preload"]},
        {"type": "http.response.push", "path": "/a.css", "headers": []},
        START,
        {"type": "http.response.body", "body": b"hello"},
    ],
}


@pytest.mark.parametrize("messages", RESPONSES.values(), ids=RESPONSES)
@pytest.mark.parametrize("hold", ["body", "first-byte", "none"])
async def test_response_of_any_form_holds_its_slot_until_its_last_message(messages, hold):
    held = []

    async def app(scope, receive, send):
        for message in messages:
            held.append(service.state[0])
            await send(message)
        held.append(service.state[0])
        await turns(1)  # work in the background, which needs no slot

    service = Service(app, routes=[{"path": "/x", "hold": hold}])
    exchange = await service.get()
    assert [message["type"] for message in messages] == [message["type"] for message in exchange.sent]
    assert 0 == held[-1]
    if hold == "body":
        assert [1] * len(messages) == held[:-1]
    assert AT_REST == service.state


def key_of(headers, scope):
    assert headers == scope["headers"]
    return dict(headers).get(b"x-api-key")


@pytest.mark.parametrize("name", [b"x-api-key", b"X-API-Key", b"X-Api-Key"])
@pytest.mark.parametrize("identify", ["header:x-api-key", "header:X-API-KEY", key_of])
async def test_key_header_is_case_insensitive(name, identify):
    options = {"identify": f"{__name__}:key_of"} if callable(identify) else {"identify": identify}
    service = Service(trust_keys=True, max_concurrent=9, **options)
    for value in (b"a", b"b", b"a"):
        await service.get(headers=[(b"Accept", b"*/*"), (name, value)])
    assert 2 == len({event.customer for event in service.seen.of(Granted)})


async def test_conflicting_key_headers_leave_the_caller_unverified():
    service = Service(trust_keys=True)
    await service.get(headers=[(b"X-API-Key", b"a"), (b"x-api-key", b"b")])
    assert "unverified" == service.seen.of(Granted)[0].tier


async def test_forwarded_for_header_is_case_insensitive():
    service = Service(trusted_proxies=["203.0.113.9"])
    await service.get(headers=[(b"X-Forwarded-For", b"198.51.100.7"), (b"x-forwarded-for", b"198.51.100.8")])
    assert "ip:198.51.100.8" == service.seen.of(Granted)[0].customer


@pytest.mark.parametrize("client", [None, ("", "0"), ("", 0), ["203.0.113.9", "4711"], ("unix:/run/x", None)])
async def test_every_servers_client_address_format_is_accepted(client):
    service = Service()
    assert 200 == (await service.get(client=client)).status
    assert [] == service.seen.of(LimiterFailed)


# Errors and cleanup


class BrokenHandlerError(Exception):
    """Raised by an app."""


@pytest.mark.parametrize("begun", [False, True])
async def test_app_exception_propagates_and_releases_the_slot(begun):
    raised = BrokenHandlerError()

    async def broken(scope, receive, send):
        if begun:
            await send({"type": "http.response.start", "status": 200, "headers": []})
        raise raised

    service = Service(broken)
    with pytest.raises(BrokenHandlerError) as caught:
        await service.get()
    assert raised is caught.value
    assert AT_REST == service.state
    assert [] == service.seen.of(LimiterFailed)


@pytest.mark.parametrize("error", [OSError("gone"), asyncio.CancelledError()])
@pytest.mark.parametrize("at", ["http.response.start", "http.response.body"])
async def test_failing_send_releases_the_slot(error, at):
    service = Service()
    exchange = Exchange()

    async def send(message):
        if message["type"] == at:
            raise error

    with pytest.raises(type(error)):
        await service.app(exchange.scope, exchange.receive, send)
    assert AT_REST == service.state


async def test_failure_to_send_a_rejection_does_not_fail_open():
    latch = Latch()
    service = Service(latch, max_streams=1, routes=[{"path": "/s", "hold": "none"}])
    task = Exchange("/s").start(service.app)
    await turns()
    rejected = Exchange("/s")

    async def send(message):
        raise RuntimeError("gone")

    refusal = asyncio.ensure_future(service.app(rejected.scope, rejected.receive, send))
    await turns()
    latch.open()
    await task
    with pytest.raises(RuntimeError, match="gone"):
        await refusal
    assert 1 == len(latch.inside)
    assert [] == service.seen.of(LimiterFailed)


@pytest.mark.parametrize(("options", "is_warned"), [({}, True), ({"max_streams": 50}, False)])
async def test_streams_beyond_a_plans_max_concurrent_are_pointed_out(options, is_warned, caplog):
    latch = Latch()
    tiers = {"default": {"max_concurrent": 1}}
    service = Service(latch, trust_keys=True, tiers=tiers, routes=[{"path": "/s", "hold": "none"}], **options)
    tasks = [Exchange("/s", key=b"acme").start(service.app) for _ in range(2)]
    await turns()
    latch.open()
    await asyncio.gather(*tasks)
    assert is_warned == ("W058" in caplog.text)


async def test_cancelled_running_request_releases_its_slot():
    service = Service(Latch())
    task = Exchange().start(service.app)
    await turns()
    assert (1, 0, 0, 0) == service.state
    task.cancel()
    await turns()
    assert task.cancelled()
    assert AT_REST == service.state


async def test_cancelled_waiting_request_leaves_the_queue():
    latch = Latch()
    service = Service(latch)
    first = Exchange().start(service.app)
    second = Exchange().start(service.app)
    await turns()
    second.cancel()
    await turns()
    assert (1, 0, 0, 0) == service.state
    latch.open()
    await first
    assert AT_REST == service.state


async def test_closed_coroutine_leaves_the_queue():
    latch = Latch()
    service = Service(latch)
    first = Exchange().start(service.app)
    await turns()
    waiting = Exchange()
    coroutine = service.app(waiting.scope, waiting.receive, waiting.send)
    coroutine.send(None)
    assert (1, 1, 0, 0) == service.state
    coroutine.close()
    assert (1, 0, 0, 0) == service.state
    latch.open()
    await first
    assert AT_REST == service.state


async def test_disconnect_while_waiting_leaves_the_queue_with_499():
    latch = Latch()
    service = Service(latch)
    first = Exchange().start(service.app)
    await turns()
    leaving = Exchange()
    task = leaving.start(service.app)
    await turns()
    assert (1, 1, 0, 0) == service.state
    leaving.disconnect()
    await service.pass_time(0.25)
    assert task.done()
    assert 499 == leaving.status
    assert (1, 0, 0, 0) == service.state
    latch.open()
    await first


async def test_client_that_disconnects_during_a_short_wait_is_not_served():
    latch = Latch()
    service = Service(latch, tiers={"unverified": {"quota": "9/day"}}, headers=["ratelimit"])
    first = Exchange().start(service.app)
    await turns()
    leaving = [Exchange("/left") for _ in range(3)]
    staying = Exchange("/stays")
    tasks = [exchange.start(service.app) for exchange in [*leaving, staying]]
    await turns()
    for exchange in leaving:
        exchange.disconnect()
    latch.open()
    await asyncio.gather(first, *tasks)
    assert ["/x", "/stays"] == [scope["path"] for scope in latch.inside]
    assert 200 == staying.status
    assert b"r=6;" in (await service.get()).headers[b"ratelimit"], "three requests were served of 9"
    assert AT_REST == service.state


@pytest.mark.parametrize("wait_s", [0.1, 2.0])
@pytest.mark.parametrize("wrapped", [False, True], ids=["outermost", "behind other middleware"])
async def test_receive_is_not_called_while_a_request_waits(wait_s, wrapped):
    latch = Latch()
    service = Service(latch)
    first = Exchange().start(service.app)
    await turns()
    waiting = Exchange(body=(b"part one", b"part two"))
    receive = waiting.receive

    async def pass_on():
        return await receive()

    if wrapped:
        waiting.receive = pass_on
    task = waiting.start(service.app)
    await turns()
    for _ in range(4):
        await service.pass_time(wait_s / 4.0)
    latch.open()
    await asyncio.gather(first, task)
    assert 200 == waiting.status
    assert 0 == waiting.received
    assert AT_REST == service.state


async def test_request_stays_queued_if_disconnects_cannot_be_detected():
    latch = Latch()
    service = Service(latch)
    first = Exchange().start(service.app)
    await turns()
    leaving = Exchange()
    leaving.receive = lambda: None  # of other middleware
    task = leaving.start(service.app)
    await turns()
    leaving.disconnect()
    await service.pass_time(1.0)
    latch.open()
    await asyncio.gather(first, task)
    assert 200 == leaving.status


async def test_rate_headers_are_sent_after_a_long_idle_period():
    latch = Latch()
    service = Service(latch, max_concurrent=3)
    first = Exchange(key=b"k")
    stream = Exchange(key=b"k")
    tasks = [first.start(service.app)]
    await turns()
    latch.open()
    await asyncio.gather(*tasks)
    tasks = [stream.start(service.app), Exchange(key=b"other").start(service.app)]
    service.clock.advance(2_000.0)
    await asyncio.gather(*tasks)
    assert b"x-ezthrottle-rps" in stream.headers
    assert [] == service.seen.of(LimiterFailed)


async def test_stalled_upload_loses_its_slot_after_max_hold():
    async def reads(scope, receive, send):
        while (await receive()).get("more_body"):
            pass
        await hello(scope, receive, send)

    service = Service(reads, max_hold=5.0)
    slow = Exchange(key=b"slow", method="POST", body=(b"a", b"b"))
    slow._incoming[1]["more_body"] = True  # and then nothing
    task = slow.start(service.app)
    await turns()
    assert 1 == service.state[0]
    await service.pass_time(5.1)
    assert 0 == service.state[0]
    assert 200 == (await service.get(key=b"other")).status
    slow.disconnect()
    await task
    assert AT_REST == service.state


async def test_long_steady_upload_is_not_reported_as_slow():
    async def reads(scope, receive, send):
        while (await receive())["more_body"]:
            service.clock.advance(1.0)  # while the next part is on its way
        await hello(scope, receive, send)

    service = Service(reads, max_hold=5.0)
    upload = Exchange(method="POST", body=(b"x" * 100_000,) * 20)
    receive = upload.receive

    async def slowly():
        service.clock.advance(1.0)
        service.provider.runtime.gate.ticks.tick()
        return await receive()

    await service.app(upload.scope, slowly, upload.send)
    assert 200 == upload.status
    assert [] == service.seen.of(SlowReader)
    assert AT_REST == service.state
