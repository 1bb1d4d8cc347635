"""Starlette's background tasks are their customer's work. Floods run in virtual time."""

import asyncio
import random
import threading
from collections import Counter
from statistics import median

import anyio.lowlevel
import anyio.to_thread
import pytest
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.responses import Response
from starlette.routing import Route

from ezthrottle_provider import ASGIFairQueue, Provider, set_customer
from ezthrottle_provider.testing import FakeClock
from testsupport.inbound.asgi_calls import Exchange, hello, turns
from testsupport.virtual_time import VirtualLoop

FLOOD_FROM_S = 2.0
MEASURED_FROM_S = 14.0
END_S = 24.0
FLOOD_GAP_S = 1 / 16
CAPACITY = 10
TRUSTED = {"trust_keys": True}


class Service:
    """A flood whose tasks ask 1.6 times too much of a resource, and a quiet customer whose handler needs it too."""

    def __init__(self, resource, options, *, has_quiet=True, is_erratic=False, has_middleware=False, off_at_s=None):
        self.resource = resource
        self.is_erratic = is_erratic
        self.random = random.Random(1)
        self.latencies = {"flood": [], "quiet": []}
        self.statuses = {"flood": Counter(), "quiet": Counter()}
        self.tasks_done = 0
        self.app = Starlette(routes=[Route("/flood", self.flood), Route("/quiet", self.quiet)])
        if has_middleware:
            self.app.add_middleware(BaseHTTPMiddleware, dispatch=lambda request, call_next: call_next(request))

        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            self.loop = runner.get_loop()
            if options is not None:
                self.provider = Provider(clock=self.loop.time, **options)
                self.app.add_middleware(ASGIFairQueue, provider=self.provider)
            if off_at_s is not None:
                self.loop.call_later(off_at_s, self.switch_off)
            runner.run(self.run(has_quiet))

    def switch_off(self):
        self.provider.is_off = True
        self.provider.configure(self.provider.config)

    async def flood(self, request):
        set_customer(request, "flood")
        return Response(background=BackgroundTask(self.task))

    async def quiet(self, request):
        set_customer(request, "quiet")
        async with self.pool:
            for _ in range(3):
                await asyncio.sleep(self.random.choice([0.001, 0.1]) if self.is_erratic else 0.001)
        return Response()

    async def task(self):
        if self.resource == "loop":
            for _ in range(20):
                self.loop.now += 0.005
                await asyncio.sleep(0)
        elif self.resource == "blocked loop":
            self.loop.now += 0.1
        elif self.resource == "nothing":
            await asyncio.sleep(self.random.expovariate(0.2))
        else:
            async with self.pool:
                await asyncio.sleep(1)
        self.tasks_done += 1

    async def run(self, has_quiet):
        threads = anyio.to_thread.current_default_thread_limiter()
        threads.total_tokens = CAPACITY
        self.pool = threads if self.resource == "threads" else asyncio.Semaphore(CAPACITY)
        async with asyncio.TaskGroup() as group:
            for number in range(int((END_S - FLOOD_FROM_S) / FLOOD_GAP_S)):
                group.create_task(self.call("flood", FLOOD_FROM_S + number * FLOOD_GAP_S))
            for number in range(int(END_S / 0.3) if has_quiet else 0):
                group.create_task(self.call("quiet", number * 0.3))
        await asyncio.sleep(20)

    async def call(self, name, at):
        async def send(message):
            if message["type"] == "http.response.start":
                self.statuses[name][message["status"]] += 1
                if at >= MEASURED_FROM_S:
                    self.latencies[name].append(self.loop.now - at)

        await asyncio.sleep(at)
        exchange = Exchange(f"/{name}", key=name.encode())
        await self.app(exchange.scope, exchange.receive, send)


@pytest.mark.parametrize("resource", ["threads", "database", "loop", "blocked loop"])
@pytest.mark.parametrize("options", [{}, {"max_concurrent": 8, **TRUSTED}], ids=["nothing set", "fixed"])
def test_flood_of_tasks_is_held_back_and_the_quiet_customer_stays_quick(resource, options, caplog):
    service = Service(resource, options)
    assert median(service.latencies["quiet"]) < 0.15
    assert {200} == set(service.statuses["quiet"])
    assert median(service.latencies["flood"]) > 1 or service.statuses["flood"][429]
    assert service.statuses["flood"][200] == service.tasks_done
    assert "W046" in caplog.text

    work = service.provider.gate.background
    assert ({}, {}) == (work.queues, work.backlogged)


@pytest.mark.parametrize("resource", ["threads", "database", "loop", "blocked loop"])
def test_control_without_the_queue_the_quiet_customer_is_slow(resource):
    assert median(Service(resource, None).latencies["quiet"]) > 1


def test_tasks_are_found_behind_middleware_that_runs_the_app_in_another_task():
    assert median(Service("threads", TRUSTED, has_middleware=True).latencies["quiet"]) < 0.15


def test_customer_in_the_same_shared_queue_is_protected():
    service = Service("threads", {"tiers": {"default": {"shared_queue": True}}, **TRUSTED})
    assert median(service.latencies["quiet"]) < 0.15


@pytest.mark.parametrize("options", [{}, {"max_concurrent": 4, "tiers": {"default": {"max_concurrent": 1}}, **TRUSTED}])
def test_tasks_that_only_wait_block_nobody_even_if_others_are_slow(options, caplog):
    service = Service("nothing", options, is_erratic=True)
    assert max(service.latencies["flood"]) < 0.01
    assert "W046" not in caplog.text


@pytest.mark.parametrize(
    ("options", "scenario"),
    [({}, {"has_quiet": False}), ({"enforce": False}, {}), ({}, {"off_at_s": 10})],
    ids=["alone", "dry run", "switched off"],
)
def test_flood_is_not_held_back(options, scenario):
    service = Service("threads", {**TRUSTED, **options}, **scenario)
    assert {200} == set(service.statuses["flood"])
    assert max(service.latencies["flood"]) < 0.01


def test_held_requests_keep_to_max_wait():
    service = Service("threads", {"max_wait": 0.5, **TRUSTED})
    assert service.statuses["flood"][429]
    assert max(service.latencies["flood"]) < 0.51


def has_tasks(app):
    return any(queue.running or queue.waiting for queue in app.provider.gate.background.queues.values())


def queue_with(task, **options):
    return ASGIFairQueue(Response(background=task), **TRUSTED, **options)


async def test_task_is_charged_for_computing_but_not_for_waiting():
    clock = FakeClock()

    async def work():
        clock.advance(0.5)
        asyncio.get_running_loop().call_soon(clock.advance, 1.0)
        await turns()

    app = queue_with(BackgroundTask(work), clock=clock)
    await Exchange(key=b"acme").through(app)
    ((_, flow),) = app.provider.gate.scheduler.customers()
    assert pytest.approx(0.5, abs=0.01) == flow.served


async def test_backlog_of_sync_tasks_is_not_ahead_of_a_handler_that_needs_a_thread():
    anyio.to_thread.current_default_thread_limiter().total_tokens = 1
    order = []
    may_end = threading.Event()

    def work(name):
        may_end.wait()
        order.append(name)

    app = queue_with(BackgroundTask(work, name="task"))
    requests = [Exchange(key=b"flood").start(app) for _ in range(4)]
    await turns()
    handler = asyncio.create_task(anyio.to_thread.run_sync(work, "handler"))
    await turns()
    requests.pop().cancel()
    may_end.set()
    await asyncio.gather(handler, *requests)
    assert ["task", "handler", "task", "task"] == order
    assert not has_tasks(app)


async def test_task_sees_its_cancellation_and_its_error_reaches_the_server():
    async def work():
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await turns()
            raise LookupError from None

    app = queue_with(BackgroundTask(work))
    request = Exchange().start(app)
    await turns()
    request.cancel()
    with pytest.raises(LookupError):
        await request
    assert not has_tasks(app)


def test_tasks_run_on_trio():
    done = []

    async def work():
        await anyio.lowlevel.checkpoint()
        done.append("async")

    for task in (BackgroundTask(work), BackgroundTask(done.append, "sync")):
        anyio.run(Exchange().through, queue_with(task), backend="trio")
    assert ["async", "sync"] == done


async def test_task_outside_the_queue_runs_unchanged():
    ASGIFairQueue(hello)
    done = []
    await Exchange().through(Response(background=BackgroundTask(done.append, 1)))
    assert [1] == done
