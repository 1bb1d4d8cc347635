"""Whose background tasks wait, and which requests wait with them. All runs are in virtual time."""

import asyncio
import random
from collections import Counter, defaultdict
from contextlib import nullcontext
from statistics import median

import anyio.to_thread
import pytest
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.responses import Response
from starlette.routing import Route

from ezthrottle_provider import ASGIFairQueue, Customer, Provider
from ezthrottle_provider.inbound.concurrency.background_work import MAX_BACKLOG
from testsupport.inbound.asgi_calls import Exchange
from testsupport.virtual_time import VirtualLoop

PLACES = 5
SUBMIT = "POST /imports"
POLL = "GET /imports"
READ = "GET /items"
TIERS = {"free": {"shared_queue": True}, "small": {"max_concurrent": 3}, "pro": {}}


def calls(key, route, *, start, gap, count):
    return [(start + number * gap, key.format(number), route) for number in range(count)]


QUIET = calls("pro-quiet", READ, start=0, gap=0.2, count=400)
FLOOD = calls("pro-flood", SUBMIT, start=10, gap=0.25, count=280)


async def customer_of(key):
    tier = key.partition("-")[0]
    return Customer(key, tier=tier, name=f"{key.upper()} Ltd") if tier in TIERS else None


class Imports:
    """An app whose imports run after their responses. They hold one of the places that reads need, or nothing."""

    def __init__(self, schedule, *, holds="database", task_s=2.0, slow_from=None, has_queue=True, **options):
        self.holds = holds
        self.task_s = task_s
        self.slow_from = slow_from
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
            if has_queue:
                provider = Provider(clock=self.loop.time, resolve=customer_of, tiers=TIERS, **options)
                self.app.add_middleware(ASGIFairQueue, provider=provider)
            runner.run(self.run(schedule))

    async def run(self, schedule):
        threads = anyio.to_thread.current_default_thread_limiter()
        threads.total_tokens = PLACES
        self.places = threads if self.holds == "threads" else asyncio.Semaphore(PLACES)
        async with asyncio.timeout(2_000):
            await asyncio.gather(*(self.call(*one) for one in schedule))

    async def submit(self, request):
        return Response(background=BackgroundTask(self.task, request.headers["x-api-key"], self.loop.now))

    async def read(self, request):
        async with self.places:
            await asyncio.sleep(0.02)
        if self.slow_from is not None and self.loop.now > self.slow_from:
            await asyncio.sleep(0.5)
        return Response()

    async def task(self, key, submitted_at):
        self.task_waits[key].append((submitted_at, self.loop.now - submitted_at))
        self.running[key] += 1
        self.most_running |= self.running
        async with nullcontext() if self.holds == "nothing" else self.places:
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

    def quiet_s(self):
        return median(self.seconds("pro-quiet", READ, since=40))

    def longest_task_wait_s(self, key):
        return max(seconds for _, seconds in self.task_waits[key])


@pytest.mark.parametrize("holds", ["threads", "database"])
@pytest.mark.parametrize(("keys", "name"), [("free-{}", "tier:free"), ("unknown-{}", "unverified callers")])
def test_crowd_with_one_task_each_is_capped_as_one(keys, name, holds, caplog):
    schedule = QUIET + calls(keys, SUBMIT, start=10, gap=0.25, count=280)
    assert Imports(schedule, holds=holds).quiet_s() < 0.05
    assert f"tasks of {name}" in caplog.text
    assert Imports(schedule, holds=holds, has_queue=False).quiet_s() > 5


@pytest.mark.parametrize(("floods", "limit_s"), [(2, 0.05), (PLACES + 1, 2)])
def test_several_floods_are_all_capped(floods, limit_s):
    schedule = list(QUIET)
    for number in range(floods):
        schedule += calls(f"pro-{number}", SUBMIT, start=10 + number / 5, gap=floods / 4, count=280 // floods)
    assert Imports(schedule).quiet_s() < limit_s
    assert Imports(schedule, has_queue=False).quiet_s() > 5


def test_members_of_a_shared_queue_take_turns():
    flood = calls("free-flood", SUBMIT, start=10, gap=0.1, count=400)
    app = Imports(QUIET + flood + calls("free-modest", SUBMIT, start=30, gap=5, count=6), holds="threads")
    assert app.longest_task_wait_s("free-modest") < 4.1
    assert max(app.seconds("free-modest", SUBMIT)) < 0.01
    assert app.longest_task_wait_s("free-flood") > 10


@pytest.mark.parametrize("holds", ["threads", "database"])
def test_status_polls_do_not_wait_for_the_customers_own_tasks(holds):
    app = Imports(QUIET + FLOOD + calls("pro-flood", POLL, start=10, gap=1, count=70), holds=holds)
    assert {200: 70} == app.statuses("pro-flood", POLL)
    assert max(app.seconds("pro-flood", POLL)) < 0.01
    assert max(app.seconds("pro-flood", SUBMIT)) > 1


@pytest.mark.parametrize(
    ("key", "enforce", "expected"), [("small-a", True, 3), ("small-a", False, 30), ("pro-a", True, 30)]
)
def test_plan_bounds_running_tasks_but_not_their_requests(key, enforce, expected):
    app = Imports(QUIET + calls(key, SUBMIT, start=10, gap=0.001, count=30), enforce=enforce)
    assert expected == app.most_running[key]
    assert 30 == len(app.task_waits[key])
    assert max(app.seconds(key, SUBMIT)) < 0.01
    assert (expected < PLACES) == (max(app.seconds("pro-quiet", READ)) < 0.05)


def test_full_backlog_refuses_further_submissions_and_drops_no_task():
    schedule = calls("small-a", SUBMIT, start=0, gap=0.0001, count=MAX_BACKLOG + 20)
    app = Imports([*schedule, (0.2, "small-a", POLL)], task_s=0.5, max_wait=0.1)
    assert {200: MAX_BACKLOG + 3, 429: 17} == app.statuses("small-a", SUBMIT)
    assert MAX_BACKLOG + 3 == len(app.task_waits["small-a"])
    assert {200: 1} == app.statuses("small-a", POLL)


def test_tasks_that_call_their_own_app_do_not_wait_for_themselves():
    app = Imports(calls("small-a", "GET /nested", start=0, gap=0, count=9))
    assert 9 == len(app.task_waits["small-a"])


@pytest.mark.parametrize("reserve", [True, False])
def test_tasks_that_hold_a_hidden_pool_are_capped_before_any_has_ended(reserve, caplog):
    schedule = QUIET + calls("pro-flood", SUBMIT, start=10, gap=0.5, count=30)
    waits = Imports(schedule, task_s=20, reserve=reserve).task_waits["pro-flood"]
    assert sum(at + seconds < 30 for at, seconds in waits) < 10
    assert "tasks of PRO-FLOOD Ltd" in caplog.text
    assert 30 == Imports(schedule, task_s=20, holds="nothing").most_running["pro-flood"]


@pytest.mark.parametrize("slow_from", [7, 25], ids=["before they come", "while they run"])
def test_tasks_that_only_wait_are_not_blamed_if_the_service_slows_down(slow_from, caplog):
    app = Imports(QUIET + FLOOD, holds="nothing", task_s=5, slow_from=slow_from)
    assert app.longest_task_wait_s("pro-flood") < 0.01
    assert "W046" not in caplog.text


def test_cap_that_does_not_help_is_lifted_and_holds_no_request_back(caplog):
    app = Imports(QUIET + FLOOD, holds="nothing", task_s=5, slow_from=10.5)
    assert app.longest_task_wait_s("pro-flood") > 1
    assert max(seconds for at, seconds in app.task_waits["pro-flood"] if at > 35) < 0.01
    assert max(app.seconds("pro-flood", SUBMIT)) < 0.01
    assert "W046" not in caplog.text
