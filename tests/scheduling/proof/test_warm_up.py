"""Which of a new worker's requests become its baseline."""

from functools import partial
from statistics import fmean

import pytest

from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler
from ezthrottle_provider.scheduling.protection.proof.warm_up import WarmUp

pytestmark = pytest.mark.unit

TICK_S = 0.25
ACME = Caller("acme", "key-of-acme", True, Limits())


class Worker:
    def __init__(self):
        self.now = 100.0
        self.warm_up = WarmUp()
        self.learnt = []  # latencies
        self._scheduler = Scheduler(slots=10_000)
        self._running = {}  # tickets, with their latencies

    def run(self, seconds, latencies_s, route="/chat"):
        """In each tick, one request with each of these latencies begins."""
        for _ in range(round(seconds / TICK_S)):
            for latency_s in latencies_s:
                self._running[self._scheduler.submit(self.now, ACME, RequestClass(route))] = latency_s
            self.now += TICK_S
            for ticket, latency_s in list(self._running.items()):
                if ticket.granted_at + latency_s <= self.now:
                    del self._running[ticket]
                    lesson = partial(self.learnt.append, latency_s)
                    self.warm_up.learn(ticket.granted_at, ticket.request_class.route, lesson)
            self.warm_up.tick(self.now, self._running)


@pytest.mark.parametrize("idle_s", [0, 600], ids=["at once", "long after a smoke test"])
def test_the_first_requests_to_end_are_no_baseline(idle_s):
    worker = Worker()
    worker.run(TICK_S, [0.2], "/version")
    worker.run(idle_s, [])
    worker.learnt.clear()

    worker.run(9, [0.4, 10.0])
    assert [] == worker.learnt
    worker.run(9, [0.4, 10.0])
    assert pytest.approx(5.2, rel=0.1) == fmean(worker.learnt)


def test_a_quick_route_does_not_wait_for_a_slow_one():
    worker = Worker()
    worker.run(1, [30.0], "/export")
    worker.run(1, [0.1])
    assert [0.1] * 4 == worker.learnt


def test_a_request_that_never_ends_holds_its_baseline_back_for_a_minute_only():
    worker = Worker()
    worker.run(TICK_S, [1e9])
    worker.run(59, [0.1])
    assert [] == worker.learnt
    worker.run(2, [0.1])
    assert worker.learnt


@pytest.mark.parametrize(("began_s", "is_filling"), [(0.0, True), (15.0, False)])
def test_only_a_customer_with_an_early_request_has_come_with_the_worker(began_s, is_filling):
    worker = Worker()
    worker.run(20, [0.4, 10.0])
    assert is_filling == worker.warm_up.is_filling(worker.now, 100.0 + began_s)
