"""Fair scheduling of jobs: a destination has API keys, a key has users, and a user has a queue.

The rate belongs to the key, since that is what an API counts. Its users share the rate by the weighted deficit round
robin that also serves inbound customers (``scheduling.round_robin``), at a cost of one per request. The scheduler takes
the time as an argument, and answers "who is next" with a job, a time, or never.

A user's debt is how far its requests are ahead of the other users'. A hedge is a second copy of a slow request. A
strict destination tolerates no early request. A send time is the moment that the key's rate allots to a request.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from heapq import heappop, heappush
from math import inf
from typing import Any, Final

from ezthrottle_provider.errors import StoreError
from ezthrottle_provider.outbound.jobs.job import TENANT_SEPARATOR
from ezthrottle_provider.outbound.jobs.results import DestinationStatus
from ezthrottle_provider.outbound.jobs.states import PendingJob
from ezthrottle_provider.outbound.pacer.key_state import KeyState
from ezthrottle_provider.outbound.ratelimit.cooldowns import Cooldowns, StallDetector
from ezthrottle_provider.outbound.ratelimit.limiter import RateLimiter
from ezthrottle_provider.outbound.retry.budget import RetryBudget
from ezthrottle_provider.outbound.retry.failover import HedgePolicy, Routes
from ezthrottle_provider.outbound.settings import DestinationSettings, Settings
from ezthrottle_provider.outbound.stores.rows import DELIVERIES, QueueName, StoredQueue
from ezthrottle_provider.scheduling import Flow
from ezthrottle_provider.scheduling.callers import Limits as Weight
from ezthrottle_provider.scheduling.round_robin import EVICTION_STEPS, RoundRobin

from .queues import BufferedQueue, PrefetchBudget, ReadRows

# The credit per round is below a request's cost even at weight 1,000, so that a turn is one request.
_QUANTUM: Final = 1 / 8192
# A request to a strict destination is prepared this much before its send time, and then waits for that time. Otherwise
# the time to prepare it would lower the rate.
_HEAD_START_S: Final = 0.003
# Users without a turn of their own share the flow with this name. No user id contains NUL.
_SHARED_USER: Final = "\0shared"
_KEEP_LEARNED_LIMITS_S: Final = 3600.0  # after a key's last job

_Name = tuple[str, str]  # of a scheduler: (origin, key)


class JobQueue(BufferedQueue):
    """One user's jobs for one API key at one destination."""

    def __init__(self, number: int, key: KeyScheduler, flow: Flow, budget: PrefetchBudget, read: ReadRows) -> None:
        super().__init__(number, read, budget, key.limiter, key.destination.retry_budget)
        self.scheduler = key
        self.own_flow = flow
        self.flow = flow  # the shared one, if a response header has asked for that
        self.wake_at = inf  # the time of its valid entry in ``KeyScheduler._sleeping``; other entries are stale


class Destination:
    """The state that all keys at one origin share: routes, retry budget and total concurrency."""

    def __init__(self, settings: DestinationSettings, *, paused: bool = False) -> None:
        self.settings = settings
        self.paused = paused  # by an operator
        self.retry_budget = RetryBudget()
        self.routes = Routes(settings.routes) if settings.routes else None
        self.hedges = HedgePolicy() if settings.hedge else None
        self.in_flight = 0
        self.responses: Counter[int] = Counter()  # by status class (2 for 2xx); 0: no response
        self.blocked: dict[KeyScheduler, None] = {}  # keys that wait only because of ``full``, in order
        self.awaiting_retry_budget: dict[JobQueue, None] = {}  # in order of arrival
        self.scheduler_count = 0

    @property
    def full(self) -> bool:
        """Whether no request may start, whatever its key."""
        limit = self.settings.max_concurrent_total
        return self.paused or (limit is not None and self.in_flight >= limit)


class KeyScheduler:
    """Chooses the next job of one API key at one destination. Times are monotonic seconds."""

    def __init__(self, name: _Name, destination: Destination, limiter: RateLimiter, changed: set[_Name]) -> None:
        self.name = name
        self.destination = destination
        self.label = " ".join(name)  # identifies the key in saved cooldowns, and in messages between workers
        self.limiter = limiter
        self.cooldowns = Cooldowns(limiter)
        self.stalls = StallDetector(limiter)  # finds requests that take far longer than the others
        self.in_flight = 0
        self.queue_count = 0
        self.round_robin: RoundRobin[Flow] = RoundRobin(_QUANTUM)
        self.timer_at = inf  # when ``timer`` fires
        self.timer: Any = None  # owned by the dispatcher
        self.last_send_at = -inf  # of the last request that had to fetch credentials (``hooks.Credentials``)
        self.budget_state: KeyState | None = None  # None without budgets
        # Hedges go before any queue. Each entry sends one; its argument is the function that releases the hedge's slot.
        self.waiting_hedges: deque[Callable[[Callable[[], object]], None]] = deque()
        self._sleeping: list[tuple[float, int, JobQueue]] = []  # a heap of the queues that become ready later
        self._changed = changed  # the keys that ``QueueRegistry.evict_idle`` checks next

    def flow(self, user: str, tier: str, weights: Mapping[str, Weight]) -> Flow:
        """Return a user's flow in the round robin, with any debt from earlier jobs. ``weights`` is keyed by tier."""
        round_robin = self.round_robin
        flow = round_robin.children.get(user)
        if flow is None:
            # The third argument is ``verified``, which matters only for inbound callers.
            flow = Flow(user, weights[tier], True, key=user, parent=round_robin, tier=tier)
            round_robin.children[user] = flow
            # The context holds the user's queues that are ready now.
            flow.context = {}
            # These fields are unused here, and form reference cycles, which an idle process would never collect.
            del flow.customer
            del flow.contender
        return flow

    def set_ready_at(self, queue: JobQueue, now: float, at: float) -> None:
        """Record when a queue has a job ready; infinity if it knows of none."""
        flow = queue.flow
        ready: dict[JobQueue, None] = flow.context
        if at <= now:
            ready[queue] = None
            if not flow.is_active:
                # The flow may have been evicted while its queue was idle.
                self.round_robin.children[flow.id] = flow
                flow.waiting = 1
                self.round_robin.activate(flow)
            return

        if queue in ready:
            del ready[queue]
            if not ready:
                flow.waiting = 0
                self.round_robin.dequeue(flow)
                self.round_robin.note_end(flow, now)

        if at < queue.wake_at:
            queue.wake_at = at
            # The id breaks ties, as queues cannot be compared.
            heappush(self._sleeping, (at, id(queue), queue))

    def refresh(self, queue: JobQueue, now: float, now_ms: float) -> None:
        """Recompute when a queue is ready. ``now_ms`` is ``now`` in ms since the epoch."""
        at_ms = queue.ready_at(now, now_ms)
        at = now + (at_ms - now_ms) / 1000 if at_ms > now_ms else now
        self.set_ready_at(queue, now, at)

        retries = queue.scheduled.rows
        awaiting_budget = self.destination.awaiting_retry_budget
        # If a retry is due but may not start, the retry budget is empty.
        if at_ms > now_ms and retries and retries[0].due <= now_ms:
            awaiting_budget[queue] = None
        elif awaiting_budget:
            awaiting_budget.pop(queue, None)

    def ready_at(self, now: float) -> float:
        """Return when the limits allow another request; infinity if one must finish first."""
        head_start_s = _HEAD_START_S if self.limiter.settings.strict else 0.0
        return self.limiter.ready_at(now, self.in_flight) - head_start_s

    def next_at(self, now: float) -> float:
        """Return when the next request may start; infinity if that depends on another event."""
        if self.round_robin.active_count or self.waiting_hedges:
            return max(now, self.ready_at(now))
        return max(self._sleeping[0][0], self.ready_at(now)) if self._sleeping else inf

    def wake_due(self, now: float) -> None:
        """Put the queues that have become ready into the round robin."""
        while self._sleeping and self._sleeping[0][0] <= now:
            at, _, queue = heappop(self._sleeping)
            if queue.wake_at == at:
                queue.wake_at = inf
                self.set_ready_at(queue, now, now)

    def pull(self, now: float, now_ms: float) -> tuple[JobQueue, PendingJob] | None:
        """Take the next job that may start now, and charge its user. If None, ask again at ``next_at``.

        Raises ``StoreError``, with nothing changed, if the store cannot be read.
        """
        self.wake_due(now)
        round_robin = self.round_robin
        while (flow := round_robin.first()) is not None and self.ready_at(now) <= now:
            turn = 1.0 / flow.limits.weight
            # Shortcut: charges only order the users, so a key's only user need not be charged more than one turn.
            if len(round_robin.children) > 1 or flow.virtual_service != round_robin.virtual_time + turn:
                round_robin.virtual_time = max(round_robin.virtual_time, flow.virtual_service)
                round_robin.charge(flow, turn)

            ready: dict[JobQueue, None] = flow.context
            queue = next(iter(ready))
            # Queues that share a flow take turns within it.
            if len(ready) > 1:
                del ready[queue]
                ready[queue] = None

            try:
                pending = queue.take(now, now_ms)
            except StoreError:
                round_robin.charge(flow, -turn)
                raise
            self.refresh(queue, now, now_ms)
            if pending is not None:
                return queue, pending
            round_robin.charge(flow, -turn)
        return None

    def start(self, now: float, *, retry: bool) -> float:
        """Record a start, and return its send time: now or slightly later. A ``retry`` spends from the retry budget."""
        self.in_flight += 1
        self.destination.in_flight += 1
        self.destination.retry_budget.start(now, retry=retry)
        return self.limiter.take(now)

    def finish(self) -> None:
        self.in_flight -= 1
        self.destination.in_flight -= 1
        self._changed.add(self.name)

    def evict_idle_users(self, now: float) -> None:
        """Evict the idle users without debt. While no job is ready or running, no one is owed a turn: all debt ends."""
        round_robin = self.round_robin
        flows = self.round_robin.children.values()
        if flows and not (round_robin.active_count or self.in_flight):
            round_robin.virtual_time = max(round_robin.virtual_time, *(flow.virtual_service for flow in flows))

        # Each call checks only a few users, so repeat it until all have been checked.
        for _ in range(0, len(flows) + 1, EVICTION_STEPS):
            round_robin.evict_idle(now)

        # Users that have not been idle for long enough need another check.
        if round_robin.recent.first is not None:
            self._changed.add(self.name)
        if not self.queue_count:
            # Any remaining entries are the queues of cancelled jobs.
            self._sleeping.clear()


class QueueRegistry:
    """An engine's queues, keys and destinations, created on demand and evicted when idle."""

    def __init__(self, settings: Settings, read: ReadRows) -> None:
        self.queues: dict[int, JobQueue] = {}
        self.paused: frozenset[str] = frozenset()  # origins, also of destinations without jobs
        self._settings = settings
        self._read = read
        self._visit_numbers = itertools.count(-1, -1)  # no stored queue has a negative number
        self._budget = PrefetchBudget()
        self.destinations: dict[str, Destination] = {}  # those in use, by origin
        self.schedulers: dict[_Name, KeyScheduler] = {}
        self._changed: set[_Name] = set()  # keys that may have become idle since the last ``evict_idle``
        self._expiries: list[tuple[float, _Name]] = []  # a heap of when idle keys may be evicted
        self._expiring: set[_Name] = set()  # the keys in that heap

    def open(self, stored: StoredQueue) -> JobQueue:
        origin, key, user = stored.name
        scheduler = self.scheduler(origin, key, user)
        # In ``ezthrottle serve``, a user's name starts with its tenant, and all users of a tenant share one flow.
        flow = scheduler.flow(user.partition(TENANT_SEPARATOR)[0], stored.tier, self._settings.weights)
        scheduler.queue_count += 1
        queue = JobQueue(stored.number, scheduler, flow, self._budget, self._read)
        self.queues[stored.number] = queue
        return queue

    @contextmanager
    def visit(self, name: QueueName, tier: str) -> Iterator[JobQueue]:
        """Lend an empty queue, which keeps its key from being evicted."""
        queue = self.open(StoredQueue(next(self._visit_numbers), name, tier))
        try:
            yield queue
        finally:
            self.close_if_empty(queue, time.monotonic())

    def set_separate_queue(self, queue: JobQueue, separate: bool, now: float) -> bool:
        """Move a queue to its user's own flow or the shared one. Return whether it moved; if so, ``refresh`` it."""
        scheduler = queue.scheduler
        flow = queue.own_flow if separate else scheduler.flow(_SHARED_USER, "default", self._settings.weights)
        if flow is queue.flow:
            return False
        scheduler.set_ready_at(queue, now, inf)
        queue.flow = flow
        return True

    def close_if_empty(self, queue: JobQueue, now: float) -> None:
        """Drop a queue without jobs. Its user's debt and its key's learned limits remain for a while."""
        if not queue.empty or queue.number not in self.queues:
            return

        queue.scheduler.set_ready_at(queue, now, inf)
        queue.scheduler.queue_count -= 1
        queue.scheduler.destination.awaiting_retry_budget.pop(queue, None)
        # This also lets a user be evicted whose job never became ready.
        queue.scheduler.round_robin.note_end(queue.own_flow, now)
        self._changed.add(queue.scheduler.name)
        del self.queues[queue.number]

    def statuses(self, waiting: Mapping[str, int]) -> list[DestinationStatus]:
        """Return the status of each destination, given the number of waiting jobs by origin. Thread-safe."""
        rates: dict[str, float] = {}
        budgets: dict[str, dict[str, tuple[float, float]]] = {}
        now = time.monotonic()
        for (origin, _), scheduler in list(self.schedulers.items()):
            rates[origin] = rates.get(origin, 0.0) + scheduler.limiter.rps
            if scheduler.budget_state is not None:
                # For each unit, keep the remainder and the amount of the most depleted budget.
                lowest = budgets.setdefault(origin, {})
                for (unit, amount, _), left in scheduler.budget_state.budgets.left(now):
                    lowest[unit] = min(lowest.get(unit, (inf, 1.0)), (left, amount), key=lambda one: one[0] / one[1])

        return [
            DestinationStatus(
                destination=origin,
                waiting=waiting.get(origin, 0),
                in_flight=found.in_flight,
                rps=rates.get(origin, 0.0),
                calls={f"{digit}xx" if digit else "none": count for digit, count in found.responses.copy().items()},
                routes={route.name: not route.is_down for route in (found.routes.all if found.routes else ())},
                budgets=budgets.get(origin, {}),
            )
            for origin, found in list(self.destinations.items())
            # A job that only enforces another job's time limit has no origin.
            if origin
        ]

    def evict_idle(self, now: float) -> None:
        """Evict idle users, keys and destinations. Only keys that were used or have expired cost any work."""
        while self._expiries and self._expiries[0][0] <= now:
            _, name = heappop(self._expiries)
            self._expiring.remove(name)
            self._changed.add(name)

        changed = [self.schedulers[name] for name in self._changed if name in self.schedulers]
        self._changed.clear()
        for scheduler in changed:
            scheduler.evict_idle_users(now)
            name = scheduler.name
            limiter = scheduler.limiter
            at = max(scheduler.cooldowns.expires_at(now), limiter.expires_at(_KEEP_LEARNED_LIMITS_S))
            is_in_use = scheduler.queue_count or scheduler.in_flight
            if is_in_use or name in self._changed or name in self._expiring:
                # The key will be checked again.
                continue
            if at > now:
                self._expiring.add(name)
                heappush(self._expiries, (at, name))
                continue

            del self.schedulers[name]
            # The timer of a cancelled job would keep the key in memory until it is due.
            if scheduler.timer is not None:
                scheduler.timer.cancel()
            scheduler.destination.scheduler_count -= 1
            if not scheduler.destination.scheduler_count:
                del self.destinations[name[0]]

    def health(self) -> float:
        """Return the fraction of all routes that are up; 1 without routes."""
        routes = [route for one in self.destinations.values() if one.routes for route in one.routes.all]
        if not routes:
            return 1.0
        routes_up = [route for route in routes if not route.is_down]
        return len(routes_up) / len(routes)

    def find(self, label: str) -> KeyScheduler | None:
        """Return the scheduler with this label, if there is one."""
        origin, _, key = label.partition(" ")
        return self.schedulers.get((origin, key))

    def scheduler(self, origin: str, key: str, user: str) -> KeyScheduler:
        """Return the scheduler of an API key, or of one user of the key if the destination limits per user."""
        is_webhook = key == DELIVERIES
        settings = self._settings.for_origin(origin, is_webhook)
        name = (origin, settings.limit_name(key, user))

        scheduler = self.schedulers.get(name)
        if scheduler is None:
            destination = self.destinations.get(origin)
            if destination is None:
                destination = Destination(self._settings.for_origin(origin), paused=origin in self.paused)
                self.destinations[origin] = destination
            destination.scheduler_count += 1
            scheduler = KeyScheduler(name, destination, RateLimiter(settings.rate), self._changed)
            self.schedulers[name] = scheduler
            self._changed.add(name)
        return scheduler
