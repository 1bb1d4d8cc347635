"""Idle keys and users cost an engine no work, and are eventually evicted."""

import gc
import sys
import weakref
from collections.abc import Callable
from functools import partial

import pytest

from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.outbound.jobs.engine.key_scheduler import JobQueue
from ezthrottle_provider.outbound.jobs.engine.queue_registry import QueueRegistry
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.states import PendingJob
from ezthrottle_provider.outbound.jobs.stores.rows import QueueName, StoredQueue
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimitInfo
from ezthrottle_provider.outbound.rules.settings import Settings

pytestmark = pytest.mark.unit

ORIGIN = "https://api.example.com"
TOMORROW_MS = 1_800_000_000_000


@pytest.fixture
def registry() -> QueueRegistry:
    return QueueRegistry(Settings(load_outbound(environ={}, rps=100_000)), lambda *_: ([], False))


def enqueue(registry: QueueRegistry, number: int, key: str, *, due: int = 0, now: float = 0.0) -> JobQueue:
    """Give a new user a job."""
    queue = registry.open(StoredQueue(number, QueueName(ORIGIN, key, f"user-{number}"), "default"))
    queue.offer(PendingJob(number << 32, 0, due, Job(url=ORIGIN), size=1, created_at=0))
    queue.scheduler.refresh(queue, now, TOMORROW_MS - 86_400_000)
    return queue


def run_job(registry: QueueRegistry, number: int, key: str, now: float = 1.0) -> None:
    """Run a new user's job, whose response states a rate limit."""
    scheduler = enqueue(registry, number, key).scheduler
    found = scheduler.pull(now, 0.0)
    assert found is not None
    scheduler.limiter.learn(now, RateLimitInfo(rps=10.0))
    queue, pending = found
    queue.release(pending)
    registry.close_if_empty(queue, now)


def calls_in(action: Callable[[], object]) -> int:
    """Return how many functions an action calls: a measure of work that does not depend on the machine."""
    # cProfile would count other threads too, and a collection the finalizers of other tests.
    events: list[str] = []
    gc.disable()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        action()
    finally:
        sys.setprofile(None)
        gc.enable()
    return events.count("call") + events.count("c_call")


@pytest.mark.parametrize("reason", ["learnt limits", "a cooldown", "a job for tomorrow"])
def test_idle_keys_cost_no_work(registry: QueueRegistry, reason: str) -> None:
    for number in range(200):
        if reason == "learnt limits":
            run_job(registry, number, str(number))
        elif reason == "a cooldown":
            registry.scheduler(ORIGIN, str(number), "").cooldowns.cool_down_key(1.0, 3_600.0)
        else:
            enqueue(registry, number, str(number), due=TOMORROW_MS)
    assert calls_in(partial(registry.evict_idle, 10.0)) > 200, "control: each is checked once"
    assert calls_in(partial(registry.evict_idle, 3_000.0)) < 10
    assert 200 == len(registry.schedulers)
    registry.evict_idle(4_000.0)
    assert (200 if reason == "a job for tomorrow" else 0) == len(registry.schedulers)


def test_a_key_is_kept_for_an_hour_after_its_last_use(registry: QueueRegistry) -> None:
    for now in (1.0, 3_000.0):
        run_job(registry, 1, "key", now)
        registry.evict_idle(now + 10.0)
    registry.evict_idle(6_000.0)
    assert [ORIGIN] == list(registry.destinations)
    registry.evict_idle(7_000.0)
    assert [] == list(registry.destinations)


def test_the_users_of_a_burst_are_evicted_at_once_although_their_key_is_kept(registry: QueueRegistry) -> None:
    for number in range(2_000):
        run_job(registry, number, "key")
    cancelled = enqueue(registry, 2_000, "key", due=TOMORROW_MS)
    cancelled.remove(2_000 << 32)
    registry.close_if_empty(cancelled, 1.0)
    [scheduler] = registry.schedulers.values()
    registry.evict_idle(2.0)
    assert 2_001 == len(scheduler.round_robin.children), "control: they were active a moment ago"
    registry.evict_idle(12.0)
    assert ({}, []) == (scheduler.round_robin.children, scheduler._sleeping)


def test_an_evicted_key_is_freed_without_the_garbage_collector(registry: QueueRegistry) -> None:
    gc.disable()
    try:
        run_job(registry, 1, "key")
        [round_robin] = [weakref.ref(scheduler.round_robin) for scheduler in registry.schedulers.values()]
        registry.evict_idle(4_000.0)
        assert round_robin() is None
    finally:
        gc.enable()


def test_a_user_keeps_its_debt_while_another_waits(registry: QueueRegistry) -> None:
    run_job(registry, 1, "key")
    scheduler = enqueue(registry, 2, "key").scheduler
    registry.evict_idle(10.0)
    assert ["user-1", "user-2"] == list(scheduler.round_robin.children)
