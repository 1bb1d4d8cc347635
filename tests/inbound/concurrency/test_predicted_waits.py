"""A predicted wait follows from the requests that are queued, not from other requests that ran before."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from ezthrottle_provider import ASGIFairQueue, Provider
from ezthrottle_provider.scheduling import Limits, State
from ezthrottle_provider.testing import FakeClock
from tests.inbound.middleware.wsgi_harness import AppHarness
from testsupport.helpers import soon, until
from testsupport.inbound.scheduler_harness import SchedulerHarness, caller

LONG_S = 30.0
SHORT_S = 0.05
CHAT = ("anna", "chat", LONG_S)
EMBEDDING = ("anna", "embed", SHORT_S)
HISTORIES = {
    "one chat": [CHAT],
    "many chats": [CHAT] * 20,
    "embeddings, then chats": [EMBEDDING] * 3 + [CHAT] * 3,
    "one long request to the same route": [("anna", "embed", LONG_S)],
    "one long request among short ones": [EMBEDDING] * 3 + [("anna", "embed", LONG_S)],
    "long requests of another customer": [("ben", "embed", LONG_S)] * 3,
}
# After two long chats, ten requests come at once. Two may always wait.
BURSTS = pytest.mark.parametrize(("path", "served"), [("/embed", 10), ("/chat", 2)], ids=["batch", "control: flood"])


def scheduler_after(history, **options):
    harness = SchedulerHarness(**options)
    for name, route, seconds in history:
        ticket = harness.submit(name, route=route)
        harness.now += seconds
        harness.finish(ticket)
    return harness


@pytest.mark.parametrize("unit", ["seconds", "requests"])
@pytest.mark.parametrize("max_concurrent", [None, 1])
@pytest.mark.parametrize("history", HISTORIES)
def test_a_batch_of_short_requests_is_served_after_long_ones(history, max_concurrent, unit):
    harness = scheduler_after(HISTORIES[history], unit=unit)
    anna = caller("anna", limits=Limits(max_concurrent=max_concurrent))
    batch = [harness.submit(anna, route="embed") for _ in range(80)]

    # More requests come while the first ones are measured.
    for index in range(100):
        assert State.GRANTED is batch[index].state
        harness.now += SHORT_S
        harness.finish(batch[index])
        batch.append(harness.submit(anna, route="embed"))


def test_a_long_request_may_wait_behind_a_batch_of_short_ones():
    harness = scheduler_after([CHAT] * 3 + [EMBEDDING] * 3)
    for _ in range(50):
        harness.submit("anna", route="embed")
    assert State.WAITING is harness.submit("anna", route="chat").state


def test_a_short_request_behind_long_ones_is_rejected():
    harness = scheduler_after([CHAT] * 2 + [EMBEDDING] * 200)
    for _ in range(3):
        harness.submit("anna", route="chat")
    assert "predicted_wait" == harness.submit("anna", route="embed").reason


def test_a_full_queue_of_short_requests_asks_for_a_short_wait():
    harness = scheduler_after([EMBEDDING] * 3 + [CHAT] * 3, max_queue=100)
    *_, last = [harness.submit("anna", route="embed") for _ in range(102)]
    assert "max_queue" == last.reason
    assert 100 * SHORT_S == pytest.approx(last.predicted_s, rel=0.05)


def test_a_flood_with_a_new_route_for_each_request_is_rejected_on_arrival():
    harness = scheduler_after([("anna", f"old {number}", LONG_S) for number in range(18)])
    *_, last = [harness.submit("anna", route=f"new {number}") for number in range(4)]
    assert "predicted_wait" == last.reason


def test_the_routes_of_requests_that_left_the_queue_are_forgotten():
    harness = SchedulerHarness()
    running, *_ = [harness.submit(caller(key=name), route=name) for name in "abcd"]
    assert {"b": 1, "c": 1, "d": 1} == running.flow.customer.waiting_by_route
    harness.serve(of=[running])
    assert running.flow.customer.waiting_by_route is None


def decided(provider, calls):
    """Return how many of these calls are queued or answered."""
    return provider.runtime.gate.scheduler.backlog.count + sum(call.done() for call in calls)


@BURSTS
async def test_the_asgi_middleware_predicts_by_route(path, served):
    async def app(scope, receive, send):
        if scope["query_string"] == b"long":
            clock.advance(LONG_S)
        else:
            await may_answer.wait()
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body"})

    clock = FakeClock(100.0)
    may_answer = asyncio.Event()
    provider = Provider(clock=clock, max_concurrent=1, trust_keys=True)
    transport = httpx.ASGITransport(ASGIFairQueue(app, provider=provider))
    async with httpx.AsyncClient(transport=transport, base_url="http://app", headers={"X-API-Key": "anna"}) as client:
        for _ in range(2):
            await client.get("/chat?long")

        running = asyncio.create_task(client.get(path))
        await soon(lambda: provider.snapshot().pools[0].in_flight)
        calls = [asyncio.create_task(client.get(path)) for _ in range(10)]
        await soon(lambda: decided(provider, calls) == 10)
        may_answer.set()
        await running
        assert served == sum(response.is_success for response in await asyncio.gather(*calls))


@BURSTS
def test_the_wsgi_middleware_predicts_by_route(path, served):
    def request(path):
        return harness.request(path, "anna", **{"wsgi.multithread": True})

    def app(environ, start_response):
        start_response("200 OK", [])
        yield b"done"

    harness = AppHarness(app)
    for _ in range(2):
        chat = request("/chat")
        harness.clock.advance(LONG_S)
        chat.read()

    running = request(path)
    with ThreadPoolExecutor(10) as threads:
        calls = [threads.submit(lambda: request(path).read()) for _ in range(10)]
        try:
            until(lambda: decided(harness.provider, calls) == 10)
        finally:
            running.read()
    assert served == [call.result() for call in calls].count(b"done")
