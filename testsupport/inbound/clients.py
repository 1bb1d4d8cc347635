"""Many customers at a scheduler, with the time passed in. Each has one request at a time."""

import gc
import random
from collections import Counter

from ezthrottle_provider.scheduling import Caller, Limits, Scheduler, State
from ezthrottle_provider.scheduling.protection.rules import PoolProtection

__all__ = ["ClosedLoop", "callers", "count_objects", "in_batches", "one_after_another"]

_LIMITS = Limits()
_SECONDS_PER_REQUEST = 0.001


def callers(number, *, verified=True, seed=0):
    """This many customers, in an order that has nothing to do with where they lie in memory."""
    customers = [Caller(f"customer{index}", f"key{index}", verified, _LIMITS) for index in range(number)]
    random.Random(seed).shuffle(customers)
    return customers


class ClosedLoop:
    """All customers wait for one slot, and send again once served. ``step`` is one submit, pick and finish.

    Costs vary, so that after a while the order of turns is as random as the order of arrivals was.
    """

    def __init__(self, customers, *, scheduler=None, seed=1):
        self.scheduler = scheduler or Scheduler(
            protect=PoolProtection, slots=1, max_queue_total=len(customers) + 1, max_wait=float("inf"), unit="requests"
        )
        self._random = random.Random(seed)
        self._costs = [self._random.uniform(0.5, 1.5) for _ in range(1024)]
        self._served = 0
        self.now = 100.0
        # An extra request runs, so that all customers wait.
        self._running = self.scheduler.submit(self.now, Caller("first", "key", True, _LIMITS))
        for caller in customers:
            self.scheduler.submit(self.now, caller)

    def step(self):
        """The request that runs ends, the next one is picked, and the customer who was served sends again."""
        scheduler = self.scheduler
        ended = self._running
        self._served += 1
        self.now += _SECONDS_PER_REQUEST
        scheduler.finish(self.now, ended, self._costs[self._served & 1023])
        (self._running,) = scheduler.dispatch(self.now)
        scheduler.submit(self.now, ended.caller)

    def run(self, steps):
        """Take this many steps."""
        step = self.step
        for _ in range(steps):
            step()


def one_after_another(scheduler, customers, now):
    """Serve each customer once, at a moment when nobody else is there; return the time when all have left."""
    for caller in customers:
        ticket = scheduler.submit(now, caller)
        now += _SECONDS_PER_REQUEST
        scheduler.finish(now, ticket)
        scheduler.dispatch(now)
    return now


def in_batches(scheduler, customers, now, *, size):
    """Serve each customer once, ``size`` of them at a time; return the time when all have left."""
    scheduler.max_queue_total = size
    scheduler.max_wait = float("inf")
    for begin in range(0, len(customers), size):
        running = [scheduler.submit(now, caller) for caller in customers[begin : begin + size]]
        running = [ticket for ticket in running if ticket.state is State.GRANTED]
        while running:
            now += _SECONDS_PER_REQUEST
            scheduler.finish(now, running.pop())
            running += scheduler.dispatch(now)
    return now


def count_objects(scheduler=None, now=0.0, *, steps=0):
    """Count our objects and all containers by type, after this many steps of housekeeping at some later time."""
    for _ in range(steps):
        scheduler.evict_idle(now)
    gc.collect()
    kinds = Counter(type(found) for found in gc.get_objects())
    ours = {kind: number for kind, number in kinds.items() if str(kind.__module__).startswith("ezthrottle_provider")}
    containers = {kind: kinds[kind] for kind in (dict, list, set, tuple)}
    return Counter({kind.__name__: number for kind, number in (ours | containers).items()})
