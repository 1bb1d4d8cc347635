"""Whose call is next: the users of a key share its pace by weight, whatever each of them has waiting."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from itertools import count
from math import inf

import pytest

from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.outbound.engine.scheduler import JobQueue, QueueRegistry
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.states import RATE_LIMITED, PendingJob
from ezthrottle_provider.outbound.settings import Settings
from ezthrottle_provider.outbound.stores.rows import QueueName, StoredQueue

RPS = 10.0
JOB = Job(url="https://api.example.com/")


class Plant:
    """Queues without an engine: jobs are given to them, time goes by, and each turn is noted."""

    def __init__(self, **options: object) -> None:
        settings = Settings(load_outbound(environ={}, rps=RPS, **options))
        self.registry = QueueRegistry(settings, lambda queue, timed, held, most: ([], False))
        self.numbers = count(1)
        self.queues: dict[str, JobQueue] = {}
        self.now = 1_000.0

    def submit(self, user: str, jobs: int, *, tier: str = "") -> None:
        if user not in self.queues:
            stored = StoredQueue(len(self.queues) + 1, QueueName("https://api.example.com:443", "", user), tier)
            self.queues[user] = self.registry.open(stored)
        queue = self.queues[user]
        came_ms = int(self.now * 1000)
        for _ in range(jobs):
            queue.offer(PendingJob(queue.number << 32 | next(self.numbers), 0, 4, JOB, size=0, created_at=came_ms))
        self.refresh(queue)

    def refresh(self, queue: JobQueue) -> None:
        queue.scheduler.refresh(queue, self.now, self.now * 1000)

    def run(self, *, until: int) -> list[str]:
        """Return whose calls started, in order, until there were so many."""
        scheduler, started = next(iter(self.queues.values())).scheduler, list[str]()
        scheduler.limiter.record_response(self.now, 0.01)
        while len(started) < until and scheduler.next_at(self.now) < inf:
            self.now = max(self.now, scheduler.next_at(self.now))
            found = scheduler.pull(self.now, self.now * 1000)
            if found is None:
                continue
            scheduler.start(self.now, retry=False)
            scheduler.finish()
            started.append(next(user for user, queue in self.queues.items() if queue is found[0]))
        return started

    def serve(self, *, until: float, refused: Collection[int] = (), mark: int = RATE_LIMITED) -> dict[int, float]:
        """Make calls until a time; return when each job was served. An API refuses some, and all rest for a minute."""
        scheduler, served = next(iter(self.queues.values())).scheduler, dict[int, float]()
        while (at := scheduler.next_at(self.now)) < until:
            self.now = max(self.now, at)
            found = scheduler.pull(self.now, self.now * 1000)
            if found is None:
                continue
            queue, work = found
            scheduler.start(self.now, retry=False)
            scheduler.finish()
            queue.release(work)
            number = work.number & 0xFFFFFFFF
            if number in refused:
                scheduler.cooldowns.cool_down_key(self.now, 60.0)
                work.due, work.mark = int(self.now * 1000) + 60_000, mark
                queue.offer(work)
            else:
                served[number] = self.now
            self.refresh(queue)
        self.now = until
        return served


def finished(started: list[str]) -> Mapping[str, int]:
    """Return at which call each user had all that it wanted."""
    return {user: place for place, user in enumerate(started, 1)}


def test_a_user_with_a_thousand_jobs_delays_nobody_with_few() -> None:
    plant = Plant()
    jobs = {"many": 1_000, "five": 5, "two": 2}
    for user, number in jobs.items():
        plant.submit(user, number)
    ends = finished(plant.run(until=1_007))
    # Max-min by calls: all three alternate until "two" is done after 6, then two of them until "five" is after 12.
    ideal = {"two": 6, "five": 12, "many": 1_007}
    assert {user: ends[user] / ideal[user] <= 1.1 for user in jobs} == dict.fromkeys(jobs, True)
    in_order_of_arrival = finished([user for user, number in jobs.items() for _ in range(number)])  # the control
    assert in_order_of_arrival["two"] / ideal["two"] > 20


def test_weights_are_kept() -> None:
    plant = Plant(tiers={"pro": {"weight": 3}})
    plant.submit("a", 60, tier="pro")
    plant.submit("b", 60)
    assert Counter(plant.run(until=40)) == pytest.approx({"a": 30, "b": 10}, abs=1)


def test_who_comes_back_after_each_call_is_not_new_each_time() -> None:
    plant = Plant()
    plant.submit("many", 60)
    started = []
    for _ in range(40):
        if not plant.queues.get("one") or not plant.queues["one"].ready.rows:
            plant.submit("one", 1)
        started += plant.run(until=1)
    assert Counter(started)["one"] <= 21


def test_users_in_the_shared_queue_are_one_among_others() -> None:
    plant = Plant()
    for user in ("a", "b", "c"):
        plant.submit(user, 60)
    for user in ("a", "b"):
        queue = plant.queues[user]
        assert plant.registry.set_separate_queue(queue, False, plant.now)
        assert not plant.registry.set_separate_queue(queue, False, plant.now)
        plant.refresh(queue)
    assert Counter(plant.run(until=40)) == pytest.approx({"a": 10, "b": 10, "c": 20}, abs=1)
    queue = plant.queues["a"]
    assert plant.registry.set_separate_queue(queue, True, plant.now)
    plant.refresh(queue)
    assert Counter(plant.run(until=30)) == pytest.approx({"a": 10, "b": 10, "c": 10}, abs=1)


def test_jobs_that_are_always_refused_cost_the_others_one_rest_at_a_time() -> None:
    refused = range(1, 11)

    def others(mark: int) -> tuple[Plant, list[int], float]:
        """Return which of the first jobs are served, and how long it takes until those are that come later."""
        plant = Plant()
        plant.submit("shop", 30)
        first = plant.serve(until=plant.now + 1_000, refused=refused, mark=mark)
        plant.submit("shop", 20)
        came = plant.now
        later = plant.serve(until=came + 1_000, refused=refused, mark=mark)
        return plant, list(first), max(later.values(), default=inf) - came

    plant, first, last_s = others(RATE_LIMITED)
    assert list(range(11, 31)) == first
    assert 60 + 20 / RPS >= last_s
    assert set(refused) == set(plant.serve(until=plant.now + 1_000))  # once the API takes them
    assert ([], inf) == others(0)[1:]  # the control: they go first whenever the rest is over


def test_a_refused_job_waits_for_none_that_came_after_its_time() -> None:
    plant = Plant()
    plant.submit("shop", 41)
    plant.serve(until=plant.now + 60, refused=[1])
    tried_after_s = 0
    served: dict[int, float] = {}
    while 1 not in served:  # there are always forty others
        plant.submit("shop", int(RPS))
        tried_after_s += 1
        served = plant.serve(until=plant.now + 1)
    assert 5 == tried_after_s
