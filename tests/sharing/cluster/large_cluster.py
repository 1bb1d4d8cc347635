"""Very many processes in virtual time, with the real scripts on a real server: their shares, and the load on Redis.

python -m tests.sharing.cluster.large_cluster PROCESSES TOTAL SECONDS
"""

from __future__ import annotations

import sys
from collections import Counter
from heapq import heappop, heappush
from itertools import count
from math import inf
from random import Random

import redis

from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler, State
from ezthrottle_provider.scheduling.protection.rules import PoolProtection
from ezthrottle_provider.sharing.connection.scripts import CHARGE, LEASE
from ezthrottle_provider.sharing.exchange.messages import ChargeReply, LeaseReply, SyncReply
from ezthrottle_provider.sharing.exchange.state import ProcessState
from ezthrottle_provider.testing import redis_server

from .script_replay import START_US, Replay

NETWORK_DELAY_S = 0.001  # of a wake, and between two syncs


class Process:
    def __init__(self, name, total, slots):
        self.name = name
        self.scheduler = Scheduler(protect=PoolProtection, slots=slots, max_wait=30.0)
        self.state = ProcessState(self.scheduler, process=name, totals={"default": total})
        self.ticks_at = inf
        self.synced_at = -inf
        self.woken = self.dead = False
        self.served_s = 0.0
        self.running = 0


class LargeCluster:
    """Processes that share a total limit. Each has a closed-loop client for each of its ``customers``."""

    def __init__(self, client, processes, total, *, customers, slots=2, service_s=0.25, pause_s=0.0, lease=LEASE):
        self.now = 0.0
        self._replay = Replay(client, CHARGE, lease)
        self._random = Random(processes)
        self._service_s = service_s
        self._pause_s = pause_s
        self._events = []
        self._order = count()
        self._running = 0
        self.processes = {}
        for index in range(processes):
            name = f"{self._random.getrandbits(32):08x}"
            process = self.processes[name] = Process(name, total, slots)
            for customer, weight in customers(index):
                caller = Caller(customer, customer, True, Limits(weight=weight))
                self._at(self._random.uniform(0.0, 1.0 + pause_s), process, self._send_request, caller)
        self.reset_counters()

    def reset_counters(self):
        self.most = self.rejected = self.syncs = self.accounts = 0
        self.served_s = Counter()
        self.waits_s = []
        for process in self.processes.values():
            process.served_s = 0.0

    def kill(self, process):
        process.dead = True
        self._running -= process.running
        del self.processes[process.name]

    def run(self, seconds):
        end = self.now + seconds
        while self._events and self._events[0][0] < end:
            self.now, _, process, act, argument = heappop(self._events)
            if not process.dead:
                act(process, argument)
                self._poll(process)
        self.now = end

    def _at(self, time, process, act, argument=None):
        heappush(self._events, (time, next(self._order), process, act, argument))

    def _send_request(self, process, caller):
        ticket = process.scheduler.submit(self.now, caller, RequestClass())
        if ticket.state is State.WAITING:
            ticket.waker = caller, self.now
        else:
            self._decided(process, ticket, caller, self.now)

    def _decided(self, process, ticket, caller, came_at):
        if ticket.state is not State.GRANTED:
            self.rejected += 1
            self._at(self.now + 1.0, process, self._send_request, caller)
            return
        self._running += 1
        process.running += 1
        self.most = max(self.most, self._running)
        self.waits_s.append(self.now - came_at)
        took_s = self._service_s * self._random.uniform(0.5, 1.5)
        self._at(self.now + took_s, process, self._end, (ticket, caller, took_s))

    def _end(self, process, request):
        ticket, caller, took_s = request
        self._running -= 1
        process.running -= 1
        process.served_s += took_s
        self.served_s[caller.customer] += took_s
        process.scheduler.finish(self.now, ticket)
        self._at(self.now + self._pause_s * self._random.uniform(0.0, 2.0), process, self._send_request, caller)

    def _tick(self, process, _):
        if process.ticks_at <= self.now:
            process.ticks_at = inf

    def _wake(self, process, _):
        process.woken = True

    def _poll(self, process):
        self._dispatch(process)
        if self._due_at(process) <= self.now:
            self._sync(process)
            self._dispatch(process)
        at = max(self.now + 1e-6, min(self._due_at(process), process.scheduler.next_due() or inf))
        if at < process.ticks_at:
            process.ticks_at = at
            self._at(at, process, self._tick)

    def _due_at(self, process):
        return max(process.synced_at + NETWORK_DELAY_S, -inf if process.woken else process.state.due_at())

    def _dispatch(self, process):
        for ticket in process.scheduler.dispatch(self.now):
            self._decided(process, ticket, *ticket.waker)

    def _sync(self, process):
        process.woken = False
        process.synced_at = self.now
        now_us = START_US + round(self.now * 1e6)
        sync = process.state.build_request(self.now)
        calls = [(CHARGE, charge) for charge in sync.charges]
        if sync.lease is not None:
            calls.append((LEASE, sync.lease))
        replies, woken = self._replay.run_all(now_us, calls)
        charged = tuple(map(ChargeReply.parse, replies, sync.charges))
        leased = sync.lease and LeaseReply.parse(replies[-1], sync.lease)
        process.state.apply_reply(self.now, sync, SyncReply(charged, leased))
        if calls:
            self.syncs += 1
        self.accounts += sum(len(one.accounts) for one in sync.charges)
        for name in woken:
            if name in self.processes:
                self._at(self.now + NETWORK_DELAY_S, self.processes[name], self._wake)


def three_customers(_):
    """Return customers with the weights 1, 2 and 4, each with two clients in every process."""
    return [(f"w{weight}", weight) for weight in (1, 2, 4)] * 2


def main():
    processes, total, seconds = map(int, sys.argv[1:])
    with (
        redis_server(own=True) as server,
        redis.Redis.from_url(server.url, protocol=2, decode_responses=True) as client,
    ):
        cluster = LargeCluster(client, processes, total, customers=three_customers, service_s=0.5)
        cluster.run(3)
        cluster.reset_counters()
        cluster.run(seconds)
    served = sorted(one.served_s for one in cluster.processes.values())
    shares = {name: round(one * 7 / sum(served) / int(name[1]), 3) for name, one in sorted(cluster.served_s.items())}
    print(f"at most {cluster.most} of {total} ran, {sum(served) / seconds:.1f} on average; {cluster.rejected} rejected")
    print(
        f"a process ran {served[0]:.2f} to {served[-1]:.2f} s, median {served[len(served) // 2]:.2f}; shares {shares}"
    )
    print(f"{cluster.syncs / seconds:.0f} syncs/s of {cluster.accounts / cluster.syncs:.1f} accounts")


if __name__ == "__main__":
    main()
