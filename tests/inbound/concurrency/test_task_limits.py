"""Background tasks keep to the ``max_concurrent`` of their customer's plan. Long runs are in virtual time."""

import asyncio
import random
from collections import Counter, defaultdict

import anyio.lowlevel
import pytest
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.responses import Response
from starlette.routing import Route

from ezthrottle_provider import ASGIFairQueue, Customer, Provider
from ezthrottle_provider.inbound.concurrency.task_limits import MAX_BACKLOG
from testsupport.inbound.asgi_calls import Exchange, hello, turns
from testsupport.virtual_time import VirtualLoop

PLACES = 5
SUBMIT = "POST /imports"
POLL = "GET /imports"
READ = "GET /items"
TIERS = {"small": {"max_concurrent": 3}, "pro": {}}


def calls(key, route, *, start, gap, count):
    return [(start + number * gap, key.format(number), route) for number in range(count)]


QUIET = calls("pro-quiet", READ, start=0, gap=0.2, count=400)


async def customer_of(key):
    tier = key.partition("-")[0]
    return Customer(key, tier=tier, name=f"{key.upper()} Ltd") if tier in TIERS else None


class Imports:
    """An app whose imports run after their responses. They hold one of the places that reads need."""

    def __init__(self, schedule, *, task_s=2.0, off_at_s=None, **options):
        self.task_s = task_s
        self.answers = defaultdict(list)  # by key and route: when it was sent, its seconds, its status
        self.task_waits = defaultdict(list)  # by key: when it was submitted, and the seconds until it began
        self.running = Counter()
        self.most_running = Counter()
        self.app = Starlette(
            routes=[
                Route("/imports", self.submit, methods=["POST"]),
                Route("/imports", Response()),
                Route("/items", self.read),
                Route("/nested", Response(background=BackgroundTask(self.call, 0, "small-a", SUBMIT))),
            ]
        )
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            self.loop = runner.get_loop()
            self.provider = Provider(clock=self.loop.time, resolve=customer_of, tiers=TIERS, **options)
            self.app.add_middleware(ASGIFairQueue, provider=self.provider)
            if off_at_s is not None:
                self.loop.call_later(off_at_s, self.switch_off)
            runner.run(self.run(schedule))

    def switch_off(self):
        self.provider.runtime.current.is_off = True
        self.provider.runtime.configure(self.provider.config)

    async def run(self, schedule):
        self.places = asyncio.Semaphore(PLACES)
        async with asyncio.timeout(2_000):
            await asyncio.gather(*(self.call(*one) for one in schedule))

    async def submit(self, request):
        return Response(background=BackgroundTask(self.task, request.headers["x-api-key"], self.loop.now))

    async def read(self, request):
        async with self.places:
            await asyncio.sleep(0.02)
        return Response()

    async def task(self, key, submitted_at):
        self.task_waits[key].append((submitted_at, self.loop.now - submitted_at))
        self.running[key] += 1
        self.most_running |= self.running
        async with self.places:
            await asyncio.sleep(self.task_s)
        self.running[key] -= 1

    async def call(self, at, key, route):
        async def send(message):
            if message["type"] == "http.response.start":
                self.answers[key, route].append((at, self.loop.now - at, message["status"]))

        await asyncio.sleep(at)
        method, path = route.split()
        exchange = Exchange(path, key=key.encode())
        address = ".".join(map(str, random.Random(key).randbytes(3)))
        await self.app({**exchange.scope, "method": method, "client": (f"127.{address}", 1)}, exchange.receive, send)

    def seconds(self, key, route, *, since=0):
        return [seconds for at, seconds, _ in self.answers[key, route] if at >= since]

    def statuses(self, key, route):
        return Counter(status for _, _, status in self.answers[key, route])


@pytest.mark.parametrize(
    ("key", "enforce", "expected"), [("small-a", True, 3), ("small-a", False, 30), ("pro-a", True, 30)]
)
def test_plan_bounds_running_tasks_but_not_their_requests(key, enforce, expected):
    app = Imports(QUIET + calls(key, SUBMIT, start=10, gap=0.001, count=30), enforce=enforce)
    assert expected == app.most_running[key]
    assert 30 == len(app.task_waits[key])
    assert max(app.seconds(key, SUBMIT)) < 0.01
    assert (expected < PLACES) == (max(app.seconds("pro-quiet", READ)) < 0.05)


@pytest.mark.slow
def test_full_backlog_refuses_further_submissions_and_drops_no_task(caplog):
    schedule = calls("small-a", SUBMIT, start=0, gap=0.0001, count=MAX_BACKLOG + 20)
    app = Imports([*schedule, (0.2, "small-a", POLL)], task_s=0.5, max_wait=0.1)
    assert {200: MAX_BACKLOG + 3, 429: 17} == app.statuses("small-a", SUBMIT)
    assert MAX_BACKLOG + 3 == len(app.task_waits["small-a"])
    assert {200: 1} == app.statuses("small-a", POLL)
    assert "W046: too many background tasks of SMALL-A Ltd" in caplog.text


def test_tasks_that_call_their_own_app_do_not_wait_for_themselves():
    app = Imports(calls("small-a", "GET /nested", start=0, gap=0, count=9))
    assert 9 == len(app.task_waits["small-a"])


def test_switching_off_starts_the_waiting_tasks():
    app = Imports(calls("small-a", SUBMIT, start=0, gap=0, count=30), off_at_s=1)
    assert 1 == pytest.approx(max(seconds for _, seconds in app.task_waits["small-a"]), abs=0.01)


def limited(task):
    return ASGIFairQueue(Response(background=task), trust_keys=True, tiers={"default": {"max_concurrent": 1}})


async def test_a_cancelled_task_gives_its_turn_to_the_next_and_its_error_reaches_the_server():
    began = []

    async def work():
        began.append(None)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise LookupError from None

    app = limited(BackgroundTask(work))
    running, waiting, last = (Exchange(key=b"acme").start(app) for _ in range(3))
    await turns()
    waiting.cancel()
    await turns()
    assert 1 == len(began)

    for count, request in ((1, running), (2, last)):
        assert count == len(began)
        request.cancel()
        with pytest.raises(LookupError):
            await request
        await turns()
    assert {} == app.provider.runtime.gate.tasks.backlogs


def test_tasks_run_on_trio():
    done = []

    async def work():
        await anyio.lowlevel.checkpoint()
        done.append("async")

    for task in (BackgroundTask(work), BackgroundTask(done.append, "sync")):
        anyio.run(Exchange(key=b"acme").through, limited(task), backend="trio")
    assert ["async", "sync"] == done


async def test_task_outside_the_queue_runs_unchanged():
    ASGIFairQueue(hello)
    done = []
    await Exchange().through(Response(background=BackgroundTask(done.append, 1)))
    assert [1] == done
