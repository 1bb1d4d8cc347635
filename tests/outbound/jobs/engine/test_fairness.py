"""The users of a key share its rate by weight, however many jobs each of them has queued."""

from collections import Counter
from collections.abc import Collection, Mapping
from itertools import count
from math import inf

import pytest

from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.outbound.jobs.engine.key_scheduler import JobQueue
from ezthrottle_provider.outbound.jobs.engine.queue_registry import QueueRegistry
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.states import RATE_LIMITED, PendingJob
from ezthrottle_provider.outbound.jobs.stores.rows import QueueName, StoredQueue
from ezthrottle_provider.outbound.rules.settings import Settings

RPS = 10.0
JOB = Job(url="https://api.example.com/")


class SchedulerHarness:
    """Queues without an engine, on a virtual clock."""

    def __init__(self, **options: object) -> None:
        settings = Settings(load_outbound(environ={}, rps=RPS, **options))
        self.registry = QueueRegistry(settings, lambda queue, lane, loaded, limit: ([], False))
        self.numbers = count(1)
        self.queues: dict[str, JobQueue] = {}
        self.now = 1_000.0

    def submit(self, user: str, jobs: int, *, tier: str = "") -> None:
        if user not in self.queues:
            stored = StoredQueue(len(self.queues) + 1, QueueName("https://api.example.com:443", "", user), tier)
            self.queues[user] = self.registry.open(stored)
        queue = self.queues[user]
        submitted_ms = int(self.now * 1000)
        for _ in range(jobs):
            queue.offer(PendingJob(queue.number << 32 | next(self.numbers), 0, 4, JOB, size=0, created_at=submitted_ms))
        self.refresh(queue)

    def refresh(self, queue: JobQueue) -> None:
        queue.scheduler.refresh(queue, self.now, self.now * 1000)

    def run(self, *, until: int) -> list[str]:
        """Start up to ``until`` requests, and return their users in order."""
        scheduler = next(iter(self.queues.values())).scheduler
        started = list[str]()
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

    def serve(self, *, until: float, rejected: Collection[int] = (), mark: int = RATE_LIMITED) -> dict[int, float]:
        """Run until a time, and return when each job was served. A ``rejected`` job starts a cooldown of a minute."""
        scheduler = next(iter(self.queues.values())).scheduler
        served = dict[int, float]()
        while (at := scheduler.next_at(self.now)) < until:
            self.now = max(self.now, at)
            found = scheduler.pull(self.now, self.now * 1000)
            if found is None:
                continue
            queue, pending = found
            scheduler.start(self.now, retry=False)
            scheduler.finish()
            queue.release(pending)
            number = pending.number & 0xFFFFFFFF
            if number in rejected:
                scheduler.cooldowns.cool_down_key(self.now, 60.0)
                pending.due = int(self.now * 1000) + 60_000
                pending.mark = mark
                queue.offer(pending)
            else:
                served[number] = self.now
            self.refresh(queue)
        self.now = until
        return served


def finished(started: list[str]) -> Mapping[str, int]:
    """Return the position of each user's last request."""
    return {user: position for position, user in enumerate(started, 1)}


def test_user_with_many_jobs_does_not_delay_users_with_few() -> None:
    harness = SchedulerHarness()
    jobs = {"many": 1_000, "five": 5, "two": 2}
    for user, number in jobs.items():
        harness.submit(user, number)
    ends = finished(harness.run(until=1_007))
    # Max-min by calls: all three alternate until "two" is done after 6, then two of them until "five" is after 12.
    ideal = {"two": 6, "five": 12, "many": 1_007}
    assert {user: ends[user] / ideal[user] <= 1.1 for user in jobs} == dict.fromkeys(jobs, True)
    in_order_of_arrival = finished([user for user, number in jobs.items() for _ in range(number)])  # the control
    assert in_order_of_arrival["two"] / ideal["two"] > 20


def test_users_get_turns_in_proportion_to_their_weights() -> None:
    harness = SchedulerHarness(tiers={"pro": {"weight": 3}})
    harness.submit("a", 60, tier="pro")
    harness.submit("b", 60)
    assert Counter(harness.run(until=40)) == pytest.approx({"a": 30, "b": 10}, abs=1)


def test_user_gains_no_turns_by_submitting_one_job_at_a_time() -> None:
    harness = SchedulerHarness()
    harness.submit("many", 60)
    started = []
    for _ in range(40):
        if not harness.queues.get("one") or not harness.queues["one"].ready.rows:
            harness.submit("one", 1)
        started += harness.run(until=1)
    assert Counter(started)["one"] <= 21


def test_users_in_the_shared_queue_count_as_one_user() -> None:
    harness = SchedulerHarness()
    for user in ("a", "b", "c"):
        harness.submit(user, 60)
    for user in ("a", "b"):
        queue = harness.queues[user]
        assert harness.registry.set_separate_queue(queue, False, harness.now)
        assert not harness.registry.set_separate_queue(queue, False, harness.now)
        harness.refresh(queue)
    assert Counter(harness.run(until=40)) == pytest.approx({"a": 10, "b": 10, "c": 20}, abs=1)
    queue = harness.queues["a"]
    assert harness.registry.set_separate_queue(queue, True, harness.now)
    harness.refresh(queue)
    assert Counter(harness.run(until=30)) == pytest.approx({"a": 10, "b": 10, "c": 10}, abs=1)


def test_jobs_that_are_always_rejected_delay_others_by_one_cooldown() -> None:
    rejected = range(1, 11)

    def others(mark: int) -> tuple[SchedulerHarness, list[int], float]:
        """Return which of the first jobs are served, and how long later jobs take to be served."""
        harness = SchedulerHarness()
        harness.submit("acme", 30)
        first = harness.serve(until=harness.now + 1_000, rejected=rejected, mark=mark)
        harness.submit("acme", 20)
        submitted_at = harness.now
        later = harness.serve(until=submitted_at + 1_000, rejected=rejected, mark=mark)
        return harness, list(first), max(later.values(), default=inf) - submitted_at

    harness, first, last_s = others(RATE_LIMITED)
    assert list(range(11, 31)) == first
    assert 60 + 20 / RPS >= last_s
    assert set(rejected) == set(harness.serve(until=harness.now + 1_000))  # once the API takes them
    # The control: without the mark, the rejected jobs go first after each cooldown.
    assert ([], inf) == others(0)[1:]


def test_rate_limited_job_goes_ahead_of_jobs_submitted_after_it_was_due() -> None:
    harness = SchedulerHarness()
    harness.submit("acme", 41)
    harness.serve(until=harness.now + 60, rejected=[1])
    tried_after_s = 0
    served: dict[int, float] = {}
    while 1 not in served:  # there are always forty others
        harness.submit("acme", int(RPS))
        tried_after_s += 1
        served = harness.serve(until=harness.now + 1)
    assert 5 == tried_after_s
