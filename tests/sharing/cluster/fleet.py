"""Workers that share ``max_concurrent_total``, in virtual time, with the real scripts on a real server."""

from __future__ import annotations

from collections import Counter, defaultdict
from heapq import heappop, heappush
from itertools import count
from math import inf
from random import Random

from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler, State
from ezthrottle_provider.scheduling.protection.reserves.shared_reserve import SharedReserve
from ezthrottle_provider.scheduling.protection.rules import PoolProtection, protection_of
from ezthrottle_provider.sharing.connection.scripts import CHARGE, LEASE, PASSES
from ezthrottle_provider.sharing.exchange.messages import ChargeReply, LeaseReply, SyncReply
from ezthrottle_provider.sharing.exchange.pass_messages import PassReply
from ezthrottle_provider.sharing.exchange.state import ProcessState

from .script_replay import START_US, Replay

ONE_WAY_S = 0.001  # of a message
TICK_S = 0.1
PROBE_S = 0.5  # between two attempts to reach a Redis that is down
LIMITS = Limits()


def named(name):
    return lambda worker: Caller(f"id:{name}", f"key-{name}", True, LIMITS)


def unnamed(name, address="192.0.2.1"):
    return lambda worker: Caller(f"ip:{address}", f"key-{name}", False, LIMITS)


class Worker:
    def __init__(self, name, total, *, keeps_reserve):
        self.name = name
        self.scheduler = Scheduler(protect=PoolProtection, slots=total, max_wait=10.0, max_queue=1_000)
        self.state = ProcessState(self.scheduler, process=name, totals={"default": total})
        self.pool = self.scheduler.pools["default"]
        if keeps_reserve:
            protection_of(self.pool).keep_shared_reserve(SharedReserve(self.pool.peers.lease))
        self.polls_at = inf
        self.probes_at = -inf
        self.is_syncing = self.is_woken = self.is_dead = False


class Fleet:
    """``keeps_reserve`` is a flag for all workers, or one for each."""

    def __init__(self, client, workers, total, *, keeps_reserve=True, passes=PASSES, seed=0):
        self.now = 0.0
        self.is_redis_down = False
        self.running = Counter()  # by client name
        self.most = 0  # requests that have run at once
        self.most_of = Counter()
        self.served_s = Counter()
        self.syncs = 0
        self._waits_s = defaultdict(list)
        self._waiting = {}
        self._passes = passes
        self._replay = Replay(client, CHARGE, LEASE, passes)
        self._random = Random(seed)
        self._events = []
        self._order = count()
        flags = [keeps_reserve] * workers if isinstance(keeps_reserve, bool) else keeps_reserve
        self.workers = [Worker(f"w{index}", total, keeps_reserve=flag) for index, flag in enumerate(flags)]
        for worker in self.workers:
            self._at(self._random.uniform(0.0, TICK_S), self._tick, worker)

    # -- traffic

    def flood(self, name, connections, seconds, *, at=None, caller=None, route="/export"):
        """Open connections to some workers, each of which sends its next request when the last has ended."""
        workers = self._chosen(at)
        for index in range(connections):
            request = (name, caller or named(name), route, seconds, True)
            self._at(self.now + self._random.uniform(0.0, 0.002), self._submit, workers[index % len(workers)], request)

    def stream(self, name, per_s, seconds, *, at=None, callers=None, route="/items"):
        """Send requests at random times. ``seconds`` may be a function of the time."""
        request = (name, self._random.choice(callers or [named(name)]), route, seconds, False)
        self._at(self.now, self._submit, self._random.choice(self._chosen(at)), request)
        again = lambda _: self.stream(name, per_s, seconds, at=at, callers=callers, route=route)  # noqa: E731
        self._at(self.now + self._random.expovariate(per_s), again, None)

    def quiet_customers(self, per_s=10, *, at=None, caller=named):
        self.stream("quiet", per_s, 0.05, at=at, callers=[caller(f"quiet-{number}") for number in range(8)])

    def _chosen(self, at):
        return self.workers if at is None else [self.workers[index] for index in at]

    # -- results

    def longest_wait_s(self, name="quiet"):
        return max(self.waits_s(name))

    def waits_s(self, name="quiet"):
        """Return the waits in ascending order, with those that have not ended."""
        unended = [self.now - ticket.submitted_at for ticket, request in self._waiting.items() if request[0] == name]
        return sorted(self._waits_s[name] + unended)

    def forget_results(self):
        self._waits_s.clear()
        self.served_s.clear()
        self.most_of.clear()
        self.most = self.syncs = 0

    # -- time

    def run(self, seconds):
        end = self.now + seconds
        while self._events and self._events[0][0] < end:
            self.now, _, act, worker, arguments = heappop(self._events)
            if worker is None:
                act(worker)
            elif not worker.is_dead:
                act(worker, *arguments)
                self._poll(worker)
        self.now = end

    def _at(self, time, act, worker, *arguments):
        heappush(self._events, (time, next(self._order), act, worker, arguments))

    def _tick(self, worker):
        protection_of(worker.pool).review_blocked(self.now)
        self._at(self.now + TICK_S, self._tick, worker)

    def _poll(self, worker):
        for ticket in worker.scheduler.dispatch(self.now):
            self._decided(worker, ticket, self._waiting.pop(ticket))
        if worker.is_syncing:
            return

        due_at = max(worker.probes_at, self.now if worker.is_woken else worker.state.due_at())
        if due_at <= self.now:
            worker.is_syncing = True
            worker.is_woken = False
            self._at(self.now + ONE_WAY_S, self._call_redis, worker, worker.state.build_request(self.now))
        elif not self.now < worker.polls_at <= due_at:
            worker.polls_at = due_at
            self._at(due_at, lambda _: None, worker)

    # -- requests

    def _submit(self, worker, request):
        _, caller, route, _, _ = request
        ticket = worker.scheduler.submit(self.now, caller(worker), RequestClass(route))
        if ticket.state is State.WAITING:
            self._waiting[ticket] = request
        else:
            self._decided(worker, ticket, request)

    def _decided(self, worker, ticket, request):
        name, _, _, seconds, repeats = request
        if ticket.state is not State.GRANTED:
            self._waits_s[name].append(inf)
            if repeats:
                self._at(self.now + 1.0, self._submit, worker, request)
            return

        self._waits_s[name].append(self.now - ticket.submitted_at)
        self.running[name] += 1
        self.most_of[name] = max(self.most_of[name], self.running[name])
        self.most = max(self.most, self.running.total())
        seconds = seconds(self.now) if callable(seconds) else seconds
        self._at(self.now + seconds * self._random.uniform(0.7, 1.3), self._end, worker, ticket, request)

    def _end(self, worker, ticket, request):
        name, _, _, _, repeats = request
        self.running[name] -= 1
        self.served_s[name] += self.now - ticket.granted_at
        worker.scheduler.finish(self.now, ticket)
        if repeats:
            self._at(self.now + ONE_WAY_S, self._submit, worker, request)

    # -- syncs

    def _call_redis(self, worker, request):
        if self.is_redis_down:
            worker.is_syncing = False
            worker.probes_at = self.now + PROBE_S
            worker.state.record_failure(self.now)
            return

        self.syncs += 1
        calls = [(CHARGE, one) for one in request.charges] + [(self._passes, one) for one in request.passes]
        calls += [(LEASE, request.lease)] if request.lease else []
        replies, woken = self._replay.run_all(START_US + round(self.now * 1e6), calls)
        replies = iter(replies)
        reply = SyncReply(
            charged=tuple(ChargeReply.parse(next(replies), one) for one in request.charges),
            passed=tuple(PassReply.parse(next(replies), one) for one in request.passes),
            leased=LeaseReply.parse(next(replies), request.lease) if request.lease else None,
        )
        self._at(self.now + ONE_WAY_S, self._receive, worker, request, reply)
        for other in self.workers:
            if other.name in woken:
                self._at(self.now + ONE_WAY_S, self._wake, other)

    def _receive(self, worker, request, reply):
        worker.is_syncing = False
        worker.state.apply_reply(self.now, request, reply)

    def _wake(self, worker):
        worker.is_woken = True
