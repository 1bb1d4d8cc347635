"""Workers that share their limits, in virtual time, through a real Redis or on one machine. Also their oracle.

The oracle is one server: a single queue with the same limits, which needs no Redis.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf
from random import Random
from typing import Any

from ezthrottle_provider.inbound.request_context import RequestContext
from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler, State
from ezthrottle_provider.scheduling.protection.rules import PoolProtection, protection_of
from ezthrottle_provider.sharing.exchange.line_messages import LineReply
from ezthrottle_provider.sharing.exchange.messages import ChargeReply, SyncReply
from ezthrottle_provider.sharing.exchange.state import REPLY_TIMEOUT_S, ProcessState
from ezthrottle_provider.sharing.scripts import CHARGE, LINE
from testsupport.sharing.script_replay import START_US, Replay

from . import ledgers

MACHINE = "one machine"  # in place of a client of Redis
TICK_S = 0.1
CLIENT_S = 0.001  # between a response and the connection's next request
FIRST_PROBE_S = 0.25  # after a failed sync
PROBE_S = 0.5  # between two further attempts
LIMITS = Limits()
BALANCERS = ("in turn", "at random", "with affinity")


def named(name, limits=LIMITS, **more):
    return lambda worker: Caller(f"id:{name}", f"key-{name}", True, limits, **more)


def unnamed(name, address="192.0.2.1"):
    return lambda worker: Caller(f"ip:{address}", f"key-{name}", False, LIMITS)


@dataclass(eq=False)
class Source:
    """Requests of one kind. Their lengths are drawn from ``random``, so that the oracle gets the same ones."""

    name: str
    caller: Any
    route: str
    seconds: Any  # a number, or a function of the time
    workers: list
    random: Random
    is_connection: bool = False  # it sends its next request when the last has ended
    turns: count = field(default_factory=count)


class Worker:
    def __init__(self, fleet, name, total, *, slots, keeps_reserve, client):
        self.name = name
        self.scheduler = Scheduler(protect=PoolProtection, slots=slots, max_wait=10.0, max_queue=1_000)
        self.pool = self.scheduler.pools["default"]
        self.gate = ledgers.Gate(fleet, self.scheduler)
        self.ledger = ledgers.Ledger(fleet)
        self.plans = None if client is None else ledgers.connect_plans(fleet, self)
        self.state = None
        totals = {"default": total} if total else {}
        if client is MACHINE:
            ledgers.connect_totals(fleet, self, totals)
        elif client is not None:
            self.state = ProcessState(self.scheduler, process=name, totals=totals)
        if keeps_reserve and total:
            protection_of(self.pool).keep_reserve(is_kept=True, is_fixed=True, total=0 if client is None else total)
            if client is not None:
                self.pool.peers.lease.has_reserve = True
        self.polls_at = inf
        self.probes_at = -inf
        self.frozen_until = -inf
        self.is_syncing = self.is_woken = self.is_dead = False
        self.running = Counter()


class Fleet:
    """Without a ``client`` of Redis, this is the oracle. A ``total`` of 0 is none."""

    def __init__(self, client, workers, total, *, keeps_reserve=True, line=LINE, seed=0, one_way_s=0.001, slots=None):
        self.now = 0.0
        self.is_redis_down = False
        self.lost_replies = self.lost_wakeups = 0.0  # the chance of each
        self.balancer = "with affinity"  # of a connection to a worker
        self.route_limits = ()  # of all requests
        self.running = Counter()  # by client name
        self.most = 0  # requests that have run at once
        self.most_of = Counter()
        self.served = Counter()
        self.served_s = Counter()
        self.starts = defaultdict(list)  # their times
        self.syncs = 0
        self._waits_s = defaultdict(list)
        self._waiting = {}
        self._line = line
        self.one_way_s = ledgers.THREAD_S if client is MACHINE else one_way_s
        self.store = ledgers.Store(self)
        self._replay = None if client in (None, MACHINE) else Replay(client, CHARGE, line)
        self._seed = seed
        self._sources = count()
        self._random = Random(seed)
        self._events = []
        self._order = count()

        options = {"slots": slots or total or 1_000, "keeps_reserve": keeps_reserve, "client": client}
        self.workers = [
            Worker(self, f"w{index}", total, **options) for index in range(1 if client is None else workers)
        ]
        self._by_name = {worker.name: worker for worker in self.workers}
        for worker in self.workers:
            self.at(self._random.uniform(0.0, TICK_S), self._tick, worker)

    # -- traffic

    def flood(self, name, connections, seconds, *, at=None, caller=None, route="/export"):
        """Open connections to some workers, each of which sends its next request when the last has ended."""
        workers = self._chosen(at)
        turns = count()
        for index in range(connections):
            own = [workers[index % len(workers)]] if self.balancer == "with affinity" else workers
            source = Source(name, caller or named(name), route, seconds, own, self._new_random(), True, turns)
            self.at(self.now + source.random.uniform(0.0, 0.002), self._send, None, source)

    def stream(self, name, per_s, seconds, *, at=None, callers=None, route="/items"):
        """Send requests at random times, each from one of the ``callers``."""
        random = self._new_random()
        turns = count()
        workers = self._chosen(at)

        def send(_):
            caller = random.choice(callers or [named(name)])
            self._send(None, Source(name, caller, route, seconds, workers, Random(random.random()), False, turns))
            self.at(self.now + random.expovariate(per_s), send, None)

        send(None)

    def quiet_customers(self, per_s=10, *, at=None, caller=named):
        self.stream("quiet", per_s, 0.05, at=at, callers=[caller(f"quiet-{number}") for number in range(8)])

    def _chosen(self, at):
        return self.workers if at is None else [self.workers[index % len(self.workers)] for index in at]

    def _new_random(self):
        return Random(f"{self._seed} {next(self._sources)}")

    def stop_traffic(self):
        self._send = lambda *_: None
        self._events = [event for event in self._events if event[2].__name__ != "_send"]
        heapify(self._events)

    # -- faults

    def kill(self, worker):
        worker.is_dead = True
        self.running -= worker.running
        self._waiting = {ticket: source for ticket, source in self._waiting.items() if ticket.pool is not worker.pool}

    def freeze(self, worker, seconds):
        worker.frozen_until = self.now + seconds

    # -- results

    def longest_wait_s(self, name="quiet"):
        return max(self.waits_s(name))

    def waits_s(self, name="quiet"):
        """Return the waits in ascending order, with those that have not ended. That of a rejection is infinite."""
        unended = [self.now - ticket.submitted_at for ticket, source in self._waiting.items() if source.name == name]
        return sorted(self._waits_s[name] + unended)

    def forget_results(self):
        self._waits_s.clear()
        self.starts.clear()
        self.served.clear()
        self.served_s.clear()
        self.most_of.clear()
        self.most = self.syncs = 0

    # -- time

    def run(self, seconds):
        end = self.now + seconds
        while self._events and self._events[0][0] < end:
            self.now, _, act, worker, arguments = heappop(self._events)
            if worker is None:
                act(worker, *arguments)
            elif worker.frozen_until > self.now:
                self.at(worker.frozen_until, act, worker, *arguments)
            elif not worker.is_dead:
                act(worker, *arguments)
                self._poll(worker)
        self.now = end

    def at(self, time, act, worker, *arguments):
        heappush(self._events, (time, next(self._order), act, worker, arguments))

    def _tick(self, worker):
        protection_of(worker.pool).review_blocked(self.now)
        self.at(self.now + TICK_S, self._tick, worker)

    def _poll(self, worker):
        for ticket in worker.scheduler.dispatch(self.now):
            self._decided(worker, ticket, self._waiting.pop(ticket))
        if worker.scheduler.places.to_review:
            worker.plans.leave_unawaited()
        if worker.gate.request_sync is not None and worker.scheduler.shared.sync_urgent:
            worker.gate.request_sync()

        due_at = worker.scheduler.timers[0][0] if worker.scheduler.timers else inf
        if worker.state is not None and not worker.is_syncing:
            sync_at = self.now if worker.is_woken else worker.state.due_at()
            sync_at = worker.probes_at if worker.probes_at > -inf else sync_at
            if sync_at <= self.now:
                worker.is_syncing = True
                worker.is_woken = False
                self.at(self.now + self.one_way_s, self._call_redis, None, worker, worker.state.build_request(self.now))
            else:
                due_at = min(due_at, sync_at)
        if due_at < inf and not self.now < worker.polls_at <= due_at:
            worker.polls_at = due_at
            self.at(due_at, lambda _: None, worker)

    # -- requests

    def _send(self, _, source):
        workers = [worker for worker in source.workers if not worker.is_dead]
        if not workers:
            return
        in_turn = self.balancer == "in turn"
        worker = workers[next(source.turns) % len(workers)] if in_turn else self._random.choice(workers)
        self.at(self.now, self._submit, worker, source)

    def _submit(self, worker, source):
        ticket = worker.scheduler.submit(
            self.now, source.caller(worker), RequestClass(source.route, limits=self.route_limits)
        )
        ticket.context = RequestContext()
        self._submitted(worker, ticket, source)

    def _submitted(self, worker, ticket, source):
        if ticket.state is State.WAITING:
            self._waiting[ticket] = source
        else:
            self._decided(worker, ticket, source)

    def _decided(self, worker, ticket, source):
        name = source.name
        if ticket.state is not State.GRANTED:
            self._waits_s[name].append(inf)
            if source.is_connection:
                self.at(self.now + 1.0, self._send, None, source)
        elif worker.plans is not None and ticket.is_limited:
            claim = worker.plans.claim_for(ticket, is_forced=False)
            self.at(self.now + self.one_way_s, self._claim, None, worker, ticket, source, claim, self.now)
        else:
            self._start(worker, ticket, source)

    def _claim(self, _, worker, ticket, source, claim, sent_at):
        answer = None if self.is_redis_down else self.store.apply(claim)
        if answer is not None and self._random.random() < self.lost_replies:
            answer = None
            worker.ledger.session += 1
        self.at(self.now + self.one_way_s, self._settle, worker, ticket, source, claim, answer, sent_at)

    def _settle(self, worker, ticket, source, claim, answer, sent_at):
        plans = worker.plans
        may_run = not plans.discards(claim, answer, sent_at) and plans.settle(ticket, claim, answer, sent_at)
        (self._start if may_run else self._submitted)(worker, ticket, source)

    def _start(self, worker, ticket, source):
        name = source.name
        self.starts[name].append(self.now)
        self._waits_s[name].append(self.now - ticket.submitted_at)
        self.running[name] += 1
        worker.running[name] += 1
        self.most_of[name] = max(self.most_of[name], self.running[name])
        self.most = max(self.most, self.running.total())
        seconds = source.seconds(self.now) if callable(source.seconds) else source.seconds
        self.at(self.now + seconds * source.random.uniform(0.7, 1.3), self._end, worker, ticket, source)

    def _end(self, worker, ticket, source):
        self.running[source.name] -= 1
        worker.running[source.name] -= 1
        self.served[source.name] += 1
        self.served_s[source.name] += self.now - ticket.granted_at
        if ticket.context.holds:
            worker.plans.release(ticket)
        worker.scheduler.finish(self.now, ticket)
        if source.is_connection:
            self.at(self.now + CLIENT_S, self._send, None, source)

    # -- syncs

    def _call_redis(self, _, worker, request):
        if self.is_redis_down:
            self.at(self.now, self._fail, worker)
            return

        calls = [(CHARGE, one) for one in request.charges]
        calls += [(self._line, request.line)] if request.line else []
        self.syncs += bool(calls)
        replies, wakeups = self._replay.run_all(START_US + round(self.now * 1e6), calls) if calls else ([], [])
        replies = iter(replies)
        reply = SyncReply(
            charged=tuple(ChargeReply.parse(next(replies), one) for one in request.charges),
            granted=LineReply.parse(next(replies), request.line) if request.line else None,
        )
        if self._random.random() < self.lost_replies:
            self.at(request.built_at + REPLY_TIMEOUT_S, self._fail, worker)
        else:
            self.at(self.now + self.one_way_s, self._receive, worker, request, reply)
        for name, message in wakeups:
            self.send_wakeup(name, self._wake, message)

    def send_wakeup(self, name, act, *arguments):
        if self._random.random() >= self.lost_wakeups:
            self.at(self.now + self.one_way_s, act, self._by_name[name], *arguments)

    def _fail(self, worker):
        worker.is_syncing = False
        worker.probes_at = self.now + (PROBE_S if worker.probes_at > -inf else FIRST_PROBE_S)
        worker.state.record_failure(self.now)

    def _receive(self, worker, request, reply):
        worker.is_syncing = False
        worker.probes_at = -inf
        worker.state.apply_reply(self.now, request, reply)

    def _wake(self, worker, message):
        worker.is_woken |= worker.state.lines.note_wakeups([message])
