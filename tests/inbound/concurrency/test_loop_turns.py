"""Customers take turns on an event loop whose handlers block; in virtual time."""

import asyncio
from collections import defaultdict
from statistics import median

import pytest

from ezthrottle_provider import ASGIFairQueue
from testsupport.virtual_time import VirtualLoop

pytestmark = pytest.mark.slow

MEASURED_FROM_S = 8.0
END_S = 14.0


class Service:
    """An app that blocks the loop after some awaits, a flood on 48 connections, and a quiet customer."""

    def __init__(self, *, blocks_s, awaits=0, background_s=0.0, has_queue=True, has_quiet=True, **options):
        self.blocks_s = blocks_s
        self.awaits = awaits
        self.latencies = defaultdict(list)
        self.started = 0
        self.started_in_turns = 0
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            self.loop = runner.get_loop()
            self.queue = ASGIFairQueue(self.handle, trust_keys=True, clock=self.loop.time, **options)
            self.pool = self.queue.provider.runtime.gate.scheduler.pools["default"]
            self.app = self.queue if has_queue else self.handle
            runner.run(self.run(background_s, has_quiet))

    @property
    def served(self):
        return sum(map(len, self.latencies.values()))

    async def handle(self, scope, receive, send):
        for _ in range(self.awaits):
            await asyncio.sleep(0)
        self.loop.now += self.blocks_s
        self.started += 1
        if self.pool.starts_left is not None:
            self.started_in_turns += 1
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body"})

    async def run(self, background_s, has_quiet):
        clients = [self.call("flood", 0.05) for _ in range(48)]
        if has_quiet:
            clients.append(self.call("quiet", 0.3))
        await asyncio.gather(*clients, self.block(background_s))

    async def block(self, seconds):
        while seconds and self.loop.now < END_S:
            self.loop.now += seconds
            await asyncio.sleep(0)

    async def call(self, customer, pause_s):
        scope = {"type": "http", "method": "GET", "path": "/", "headers": [(b"x-api-key", customer.encode())]}
        while self.loop.now < END_S:
            sent_at = self.loop.now + pause_s
            await asyncio.sleep(pause_s)
            messages = asyncio.Queue()
            await self.app(dict(scope), self.loop.create_future, messages.put)
            assert 200 == messages.get_nowait()["status"]
            if self.loop.now > MEASURED_FROM_S:
                self.latencies[customer].append(self.loop.now - sent_at)


@pytest.mark.parametrize("limit", ["auto", 32])
@pytest.mark.parametrize("awaits", [0, 4])
def test_a_quiet_customer_waits_for_one_request_and_not_for_the_whole_flood(awaits, limit):
    ours = Service(blocks_s=0.02, awaits=awaits, max_concurrent=limit)
    bare = Service(blocks_s=0.02, awaits=awaits, has_queue=False)
    assert median(ours.latencies["quiet"]) < 0.06 < 0.5 < median(bare.latencies["quiet"])
    assert ours.served >= 0.95 * (END_S - MEASURED_FROM_S) / 0.02


def test_requests_are_not_throttled_when_something_else_blocks_the_loop():
    ours = Service(blocks_s=0.0001, background_s=0.05)
    bare = Service(blocks_s=0.0001, background_s=0.05, has_queue=False)
    assert ours.served >= 0.95 * bare.served


@pytest.mark.parametrize(
    "options",
    [{"blocks_s": 0.0001}, {"has_quiet": False}, {"enforce": False}, {"max_wait": 0}],
    ids=["the loop keeps up", "one customer", "a dry run", "no wait is allowed"],
)
def test_turns_stay_off_where_they_are_not_needed_or_allowed(options):
    assert not Service(**{"blocks_s": 0.02, **options}).started_in_turns


def test_turns_that_hold_nobody_back_leave_most_requests_on_the_fast_path():
    service = Service(blocks_s=0.0001, background_s=0.05)
    assert 0 < service.started_in_turns < service.started / 3


def test_a_loop_that_ended_during_its_turns_does_not_hold_up_the_next():
    service = Service(blocks_s=0.02)
    assert service.pool.starts_left is not None

    async def call():
        scope = {"type": "http", "method": "GET", "path": "/", "headers": []}
        messages = asyncio.Queue()
        for _ in range(5):
            await service.queue(scope, asyncio.Queue().get, messages.put)
        return messages.qsize()

    assert 10 == asyncio.run(call())
