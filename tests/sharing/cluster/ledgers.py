"""What ``PlanLimits`` and ``MachineTotals`` need around them in a ``Fleet``: a gate, a thread and a store.

The store applies the rules in Python. ``tests/ledger/test_claims.py`` shows that the script in Redis does the same.
"""

from collections import defaultdict
from functools import partial
from math import inf
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from ezthrottle_provider.inbound.concurrency import machine_totals, plan_limits
from ezthrottle_provider.ledger.limits import ALIVE_FOR_S, Line, address_of, apply_claim
from ezthrottle_provider.ledger.steps import Outcome

THREAD_S = 0.0002  # until a thread that is woken runs


class Store:
    """The limits of all workers, and the rows of a machine's totals."""

    path = Path()

    def __init__(self, fleet):
        self._fleet = fleet
        self.flush()

    def flush(self):
        self.lines = defaultdict(Line)
        self._beats = {}
        self._rows = {}

    def apply(self, claim):
        now = self.clock()
        self._beats.pop(claim.retires, None)

        def is_alive(worker):
            return now - self._beats.get(worker, -inf) < ALIVE_FOR_S

        answer, woken = apply_claim(claim, [self.lines[limit.name] for limit in claim.limits], now, is_alive)
        if claim.beats:
            answer.was_alive = is_alive(claim.worker)
            self._beats[claim.worker] = now
        for worker, name in woken:
            self._fleet.send_wakeup(address_of(worker), lambda one, name=name: one.plans.on_messages([name]))
        return answer

    def clock(self):
        return 1e9 + self._fleet.now

    def read_states(self, names, now):
        return [state if ends > now else None for state, ends in (self._rows.get(name, (None, 0)) for name in names)]

    def swap(self, swaps, now):
        self._rows |= {swap.name: (swap.after, swap.ends) for swap in swaps}

    def wake(self, address, message):
        self._fleet.send_wakeup(address, lambda worker: worker.mailbox.deliver(message))


class Gate:
    """The fleet polls a worker after each of its events."""

    poll_asked_at = None
    request_sync = None

    def __init__(self, fleet, scheduler):
        self.scheduler = scheduler
        self.clock = lambda: fleet.now
        self.holds_lock = lambda: False
        self.poll_in_loop = self.poll_and_reschedule = lambda: None

    def call_locked(self, function, /, *arguments, **options):
        return function(*arguments, **options)

    def share(self, request_sync):
        self.request_sync = request_sync


class Ledger:
    """One worker's connection."""

    session = 0

    def __init__(self, fleet):
        self._fleet = fleet
        self.clock = fleet.store.clock
        self.note_work = lambda: None

    @property
    def is_down(self):
        return self._fleet.is_redis_down

    def apply(self, step, patience):
        yield from ()
        return Outcome(True, [], answer=None if self.is_down else self._fleet.store.apply(step.claim))

    def post_claim(self, claim):
        if not self.is_down:
            self._fleet.at(self._fleet.now + self._fleet.one_way_s, lambda _: self._fleet.store.apply(claim), None)


class Keeper:
    def __init__(self, fleet, worker, do_round, pause_s, **_):
        self._schedule = lambda after_s: fleet.at(fleet.now + after_s, self._run, worker, self._round)
        self._do_round = do_round
        self._pause_s = pause_s
        self._round = 0
        self._is_running = self._has_work = False

    def note_work(self):
        self._has_work = True
        if not self._is_running:
            self._is_running = True
            self._schedule(self._pause_s())

    def hurry(self):
        self._has_work = self._is_running = True
        self._schedule(THREAD_S)

    def _run(self, _, number):
        if number == self._round:
            self._round += 1
            self._has_work = False
            self._is_running = self._do_round() or self._has_work
            if self._is_running:
                self._schedule(self._pause_s())


class Mailbox:
    is_listening = True

    def __init__(self, gate, address):
        self.address = address
        self._gate = gate
        self._messages = []

    def deliver(self, message):
        self._messages.append(message)
        self._gate.request_sync()

    def take_messages(self):
        messages, self._messages = self._messages, []
        return messages


def connect_plans(fleet, worker):
    listener = SimpleNamespace(address=worker.name, is_listening=True)
    with patch.object(plan_limits, "Keeper", partial(Keeper, fleet, worker)):
        return plan_limits.PlanLimits(worker.gate, worker.ledger, listener, clock=worker.gate.clock)


def connect_totals(fleet, worker, totals):
    worker.mailbox = Mailbox(worker.gate, worker.name)
    with patch.multiple(machine_totals, Keeper=partial(Keeper, fleet, worker), Mailbox=lambda _: worker.mailbox):
        return machine_totals.MachineTotals(worker.gate, worker.ledger, fleet.store, totals)
