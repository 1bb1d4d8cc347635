"""Django under ASGI, by direct calls of its handler: requests wait as tasks, and a disconnect leaks no slot."""

import asyncio
import threading
from types import SimpleNamespace

import pytest
from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path
from django.utils.decorators import sync_only_middleware

from django_ezthrottle.conf import provider
from testsupport.frameworks.django_project import FAIR_QUEUE, RATE_HEADERS, hello, serving
from testsupport.helpers import soon
from testsupport.inbound.asgi_calls import Exchange, turns

pytestmark = pytest.mark.unit


TIMEOUT_S = 10.0  # of a thread whose test has failed: nobody can stop it


class Latch:
    """A view, sync or async, whose requests stay inside until ``open``."""

    def __init__(self):
        self.inside = 0
        self._open = threading.Event()

    def view(self, request):
        self.inside += 1
        self._open.wait(TIMEOUT_S)
        self.inside -= 1
        return HttpResponse()

    async def view_async(self, request):
        self.inside += 1
        try:
            await soon(self._open.is_set)
        finally:
            self.inside -= 1
        return HttpResponse()

    def open(self):
        self._open.set()


@pytest.fixture
def latch():
    return Latch()


async def test_response_has_rate_headers_and_releases_its_slot():
    held = []

    async def view(request):
        held.append(provider().snapshot().pools[0].in_flight)
        return HttpResponse("hello")

    with serving(view) as site:
        response = await site.request_async()
        assert (200, b"hello") == (response.status_code, response.content)
        assert set(response.headers) >= RATE_HEADERS
        assert ([1], 0) == (held, site.in_flight)


async def test_requests_wait_until_a_slot_is_free(latch):
    with serving(latch.view_async) as site:
        app = ASGIHandler()
        exchanges = [Exchange("/") for _ in range(20)]
        tasks = [exchange.start(app) for exchange in exchanges]
        await soon(lambda: 19 == site.provider.runtime.gate.scheduler.backlog.count)
        assert 1 == latch.inside
        latch.open()
        await asyncio.gather(*tasks)
        assert {200} == {exchange.status for exchange in exchanges}
        assert 0 == site.in_flight


async def test_rejection_is_a_problem_response(latch):
    with serving(latch.view_async, max_wait=0.0) as site:
        app = ASGIHandler()
        first = Exchange("/").start(app)
        await soon(lambda: latch.inside)
        rejected = await Exchange("/").through(app)
        assert 429 == rejected.status
        assert b"application/problem+json" == rejected.headers[b"content-type"]
        latch.open()
        await first
        assert 0 == site.in_flight


async def test_disconnect_while_waiting_leaves_the_queue(latch):
    with serving(latch.view_async) as site:
        app = ASGIHandler()
        first = Exchange("/").start(app)
        await soon(lambda: latch.inside)
        waiting = Exchange("/")
        task = waiting.start(app)
        await soon(lambda: site.provider.runtime.gate.scheduler.backlog.count)
        waiting.disconnect()
        await task
        assert (0, None) == (site.provider.runtime.gate.scheduler.backlog.count, waiting.status)
        latch.open()
        await first
        assert 0 == site.in_flight


async def test_disconnect_during_an_async_view_releases_the_slot(latch):
    with serving(latch.view_async) as site:
        exchange = Exchange("/")
        task = exchange.start(ASGIHandler())
        await soon(lambda: latch.inside)
        exchange.disconnect()
        await task
        assert (0, 0) == (latch.inside, site.in_flight)


async def test_disconnect_during_a_sync_view_keeps_the_slot_until_it_returns(latch):
    with serving(latch.view) as site:
        app = ASGIHandler()
        exchange = Exchange("/")
        task = exchange.start(app)
        await soon(lambda: latch.inside)
        exchange.disconnect()
        await turns(100)
        assert (1, 1) == (latch.inside, site.in_flight)
        latch.open()
        await task
        assert (0, 0) == (latch.inside, site.in_flight)


@pytest.mark.parametrize(
    "middleware",
    [
        [FAIR_QUEUE, "testsupport.frameworks.django_project.slow"],
        ["testsupport.frameworks.django_project.slow", FAIR_QUEUE],
    ],
)
async def test_disconnect_before_the_view_leaks_no_slot(latch, monkeypatch, middleware):
    """A sync middleware is busy with the request, in a thread that cannot be stopped: it queues later."""
    served = []

    @sync_only_middleware
    def slow(get_response):
        def middleware(request):
            latch.view(request)
            return get_response(request)

        return middleware

    def view(request):
        served.append(provider().snapshot().pools[0].in_flight)
        return HttpResponse()

    monkeypatch.setattr("testsupport.frameworks.django_project.slow", slow, raising=False)
    with serving(view, middleware=middleware) as site:
        exchange = Exchange("/")
        task = exchange.start(ASGIHandler())
        await soon(lambda: latch.inside)
        exchange.disconnect()
        await turns(100)
        latch.open()
        await task
        assert ([1], 0) == (served, site.in_flight)


@pytest.mark.parametrize("asynchronous", [True, False])
async def test_failing_view_releases_its_slot(asynchronous):
    def view(request):
        raise LookupError("app error")

    async def view_async(request):
        raise LookupError("app error")

    with serving(view_async if asynchronous else view) as site:
        assert 500 == (await site.request_async()).status_code
        assert 0 == site.in_flight


# Streaming


def chunks(*sizes):
    async def view(request):
        async def body():
            for size in sizes:
                yield b"x" * size

        return StreamingHttpResponse(body())

    return view


async def test_stream_releases_its_slot_as_the_routes_hold_specifies():
    routes = [{"path": "/first*", "hold": "first-byte"}, {"path": "/none*", "hold": "none"}]
    patterns = [path(name, chunks(0, 5, 5)) for name in ("body", "first", "none")]
    with serving(*patterns, routes=routes) as site:
        for name, held in (("/body", [1, 1, 1]), ("/first", [1, 0, 0]), ("/none", [0, 0, 0])):
            response = await site.request_async(name)
            assert held == [site.in_flight async for _ in response], name
            assert (0, 0) == (site.in_flight, site.provider.runtime.streams.total()), name


async def test_sync_stream_keeps_its_slot_until_it_is_buffered():
    """Django reads it to the end before it sends a byte of it, so a slow reader keeps nothing."""
    with serving(lambda request: StreamingHttpResponse(iter([b"x"] * 3))) as site:
        held = []

        class Sending(Exchange):
            async def send(self, message):
                held.append(site.in_flight)
                await super().send(message)

        with pytest.warns(Warning, match="must consume synchronous iterators"):
            exchange = await Sending("/").through(ASGIHandler())
        assert b"xxx" == exchange.body
        assert [1, 0, 0, 0, 0] == held


async def test_disconnect_during_a_stream_releases_the_slot():
    class Stuck(Exchange):
        async def send(self, message):
            await super().send(message)
            if message.get("body"):
                await self._gone.wait()

    with serving(chunks(5, 5)) as site:
        exchange = Stuck("/")
        task = exchange.start(ASGIHandler())
        await soon(lambda: exchange.body)
        assert 1 == site.in_flight
        exchange.disconnect()
        await task
        assert 0 == site.in_flight


async def test_slow_download_lends_its_slot():
    reading = asyncio.Event()

    class Slow(Exchange):
        async def send(self, message):
            await super().send(message)
            if message.get("body"):
                await reading.wait()

    with serving(chunks(100_000, 100_000), max_wait=0.0) as site:
        exchange = Slow("/")
        task = exchange.start(ASGIHandler())
        await soon(lambda: exchange.body)
        site.clock.advance(1.0)
        assert 200_000 == len(b"".join([part async for part in await site.request_async()]))
        reading.set()
        await task
        assert 200_000 == len(exchange.body)
        assert (0, 0) == (site.in_flight, site.provider.snapshot().pools[0].streams)


# Modes


def test_process_view_is_async_only_under_asgi():
    for handler, asynchronous in ((ASGIHandler, True), (WSGIHandler, False)):
        with serving():
            (admit,) = handler()._view_middleware
            assert asynchronous == iscoroutinefunction(admit)
            assert "FairQueueMiddleware" in admit.__qualname__  # itself, and no adapter around it


def test_async_only_middleware_works_under_wsgi(monkeypatch):
    class AsyncOnly:
        sync_capable = False
        async_capable = True

        def __init__(self, get_response):
            markcoroutinefunction(self)
            self.get_response = get_response

        async def __call__(self, request):
            return await self.get_response(request)

    monkeypatch.setattr("testsupport.frameworks.django_project.AsyncOnly", AsyncOnly, raising=False)
    with serving(middleware=[FAIR_QUEUE, "testsupport.frameworks.django_project.AsyncOnly"]) as site:
        response = site.request()
        assert (200, 0) == (response.status_code, site.in_flight)
        assert set(response.headers) >= RATE_HEADERS
        assert not site.provider.runtime.gate.loops.is_ticking  # threads keep the time, no event loop that is gone


async def test_sync_view_under_asgi_is_served_like_any_other():
    with serving(hello) as site:
        response = await site.request_async()
        assert (b"hello", 0) == (response.content, site.in_flight)


# Identifying the caller


async def test_user_is_found_without_a_query_in_the_event_loop(monkeypatch):
    from django.utils.functional import SimpleLazyObject

    def authenticating(get_response):
        async def middleware(request):
            async def auser():
                return SimpleNamespace(is_authenticated=True, pk=7)

            request.user = SimpleLazyObject(lambda: pytest.fail("the user was loaded in the event loop"))
            request.auser = auser
            return await get_response(request)

        return middleware

    authenticating.async_capable = True
    authenticating.sync_capable = False
    monkeypatch.setattr("testsupport.frameworks.django_project.authenticating", authenticating, raising=False)
    with serving(
        middleware=["testsupport.frameworks.django_project.authenticating", FAIR_QUEUE],
        identify="user",
        trust_keys=False,
    ) as site:
        await site.request_async()
        (customer,) = site.customers
        assert customer.startswith("user:")
