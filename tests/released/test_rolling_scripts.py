"""Each released ``lease.lua`` beside ``line.lua`` on one limit, in virtual time: the limit holds, and both sides serve.

The processes are stand-ins that always have requests waiting, or a random number of them.
"""

from __future__ import annotations

from collections import Counter
from heapq import heappop, heappush
from itertools import count
from random import Random

import pytest
import redis

from ezthrottle_provider.testing import OwnServer, find_server
from tests.sharing.cluster.line_calls import LIMIT, ROWS, TTL_MS, Calls, entry, turns_of
from testsupport.releases import EARLY, LATEST, RELEASES, source_of
from testsupport.sharing.script_replay import NAMES, PRELUDE, SEAMS, WAKE

SYNC_MS = 120  # while requests wait
STATUSES = NAMES.key("status")
# One release for each distinct script. Those after the early ones keep the sums of more than 32 rows for a "round".
DISTINCT = (*EARLY, "af22e2c", "2583a42", LATEST)


def only_latest_by_default(commits):
    return [pytest.param(one, marks=() if one == LATEST else pytest.mark.extended) for one in commits]


@pytest.fixture(scope="module")
def client():
    with OwnServer(find_server()) as server, redis.Redis.from_url(server.url, protocol=2, decode_responses=True) as one:
        yield one


def lease_script_of(commit):
    [path] = source_of(commit).rglob("lease.lua")
    helpers = [f"local NAME = 'lease'\n{one.read_text()}" for one in path.parent.glob("arguments.lua")]
    return "".join(helpers) + path.read_text()


class Mixed(Calls):
    """Also sends the messages of a released version."""

    def __init__(self, client, amount, commit):
        super().__init__(client, amount)
        source = lease_script_of(commit).replace("redis.call('PUBLISH', ", "redis.pcall('PUBLISH', ")
        for seam, (ours, _) in SEAMS.items():
            source = source.replace(seam, ours)
        self._sha = client.script_load(PRELUDE + source)
        self._keys = [ROWS] if commit in EARLY else [ROWS, STATUSES, NAMES.key(f"line:{LIMIT}")]
        self._numbers = count(1 if commit in EARLY else 2**52)

    def lease(self, process, keep, want, *, amount=None):
        """Return the slots that an older process holds now, and its share."""
        amount = amount or self.amount
        arguments = (process, next(self._numbers), TTL_MS, WAKE, amount, keep, min(want, amount))
        with self.client.pipeline(transaction=False) as pipe:
            pipe.hset("test:clock", mapping={"s": self.now_ms // 1000, "us": self.now_ms % 1000 * 1000})
            pipe.hset(STATUSES, process, f'{{"limits":[{{"limit":"{LIMIT}","amount":{amount}}}]}}')
            pipe.evalsha(self._sha, len(self._keys), *self._keys, *arguments)
            *_, (_, held, target), wakeups = pipe.lpop("test:wakes", 100_000).execute()
        self.woken = [one.removeprefix(WAKE).split()[0] for one in wakeups or ()]
        return held, target


class Process:
    def __init__(self, name, amount, busy):
        self.name = name
        self.amount = amount
        self.busy = busy  # its requests, running or waiting
        self.running = self.held = self.target = 0
        self.is_dead = self.is_woken = False


class Old(Process):
    side = "old"

    def sync(self, calls):
        """Return how many requests start."""
        keep = min(self.held, max(self.running, min(self.target, self.busy)))
        self.held, self.target = calls.lease(self.name, keep, self.busy, amount=self.amount)
        return self.startable()

    def startable(self):
        return max(0, min(self.held, self.target, self.busy) - self.running)

    @property
    def has_surplus(self):
        return self.held > max(self.running, self.target)


class New(Process):
    """Its ``target`` is what it may keep."""

    side = "new"

    def sync(self, calls):
        kept = max(self.running, min(self.held, self.target))
        waiting = max(0, self.busy - kept)
        one = entry("a", waiting, running=self.running)
        grant = calls.send(self.name, one, amount=self.amount, kept=kept, wish=self.busy + 1)
        self.held = kept + grant.spare + turns_of(grant)
        self.target = grant.keep
        return max(0, min(self.held, self.busy) - self.running)

    startable = Old.startable
    has_surplus = Old.has_surplus


class Deploy:
    """Processes of both versions. A sync takes no time, and a wake-up one millisecond."""

    def __init__(self, client, commit, amount, *, request_ms=100, seed=0):
        self.calls = Mixed(client, amount, commit)
        self.processes = {}
        self.request_ms = request_ms
        self.random = Random(seed)
        self._events = []
        self._order = count()
        self.forget_results()

    def forget_results(self):
        self.most = self.wakeups = 0
        self.served_ms = Counter()  # by side

    def start(self, kind, processes=1, *, amount=None, busy=8):
        for _ in range(processes):
            process = kind(f"{self.random.getrandbits(32):08x}", amount or self.calls.amount, busy)
            self.processes[process.name] = process
            self._after(self.random.randrange(SYNC_MS), self._tick, process)

    def kill(self, kind):
        name = next(name for name, one in self.processes.items() if isinstance(one, kind))
        self.processes.pop(name).is_dead = True

    def run(self, ms):
        end_ms = self.calls.now_ms + ms
        while self._events and self._events[0][0] < end_ms:
            self.calls.now_ms, _, act, process = heappop(self._events)
            if not process.is_dead:
                act(process)
        self.calls.now_ms = end_ms

    def measure(self, ms):
        """Return the mean number of slots that the older processes use, and that of the newer ones."""
        self.forget_results()
        self.run(ms)
        return self.served_ms["old"] / ms, self.served_ms["new"] / ms

    def _after(self, ms, act, process):
        heappush(self._events, (self.calls.now_ms + ms, next(self._order), act, process))

    def _tick(self, process):
        self._sync(process)
        self._after(SYNC_MS, self._tick, process)

    def _sync(self, process):
        process.is_woken = False
        self._begin(process, process.sync(self.calls))
        self.most = max(self.most, sum(one.held for one in self.processes.values()))
        for woken in filter(None, map(self.processes.get, self.calls.woken)):
            # A newer process ignores the wake-ups of the older script, which name no limit.
            if not woken.is_woken and (process.side, woken.side) != ("old", "new"):
                woken.is_woken = True
                self.wakeups += 1
                self._after(1, self._sync, woken)

    def _begin(self, process, requests):
        process.running += requests
        for _ in range(requests):
            ms = round(self.request_ms * self.random.uniform(0.7, 1.3))
            self.served_ms[process.side] += ms
            self._after(ms, self._end, process)

    def _end(self, process):
        process.running -= 1
        self._begin(process, process.startable())
        if process.has_surplus:
            self._sync(process)


@pytest.mark.extended
def test_every_released_script_is_among_those_that_are_tested():
    assert {lease_script_of(one) for one in RELEASES} == {lease_script_of(one) for one in DISTINCT}


@pytest.mark.parametrize("commit", only_latest_by_default(DISTINCT))
@pytest.mark.parametrize("request_ms", [pytest.param(50, marks=pytest.mark.extended), 600])
@pytest.mark.parametrize(
    ("old", "new", "amount"),
    [(2, 2, 8), (6, 1, 2), (1, 6, 2), (36, 4, 80), (36, 12, 8), (4, 36, 20)],
    ids=["few", "one new", "one old", "many old", "many old and few slots", "many new"],
)
def test_both_sides_get_more_than_a_third_of_their_part_of_the_limit(client, commit, old, new, amount, request_ms):
    deploy = Deploy(client, commit, amount, request_ms=request_ms)
    deploy.start(Old, old)
    deploy.start(New, new)
    deploy.run(1_000)
    assert amount == deploy.most
    by_old, by_new = deploy.measure(5_000 if old + new > 32 else 20_000)
    assert amount == deploy.most
    assert by_old > amount * old / (old + new) / 3
    assert by_new > amount * new / (old + new) / 3


@pytest.mark.parametrize("commit", only_latest_by_default(DISTINCT))
@pytest.mark.parametrize(("before", "after"), [(Old, New), (New, Old)], ids=["upgrade", "rollback"])
@pytest.mark.parametrize(("processes", "amount"), [(3, 7), (6, 2), (36, 50)])
def test_the_limit_holds_while_one_version_replaces_the_other(client, commit, before, after, processes, amount):
    deploy = Deploy(client, commit, amount, seed=processes)
    deploy.start(before, processes)
    for _ in range(processes):
        for process in deploy.processes.values():
            process.busy = deploy.random.choice([0, 1, 2, 8])
        deploy.start(after)
        deploy.run(deploy.random.randrange(4_000 // processes))
        deploy.kill(before)
    for process in deploy.processes.values():
        process.busy = 8
    deploy.run(TTL_MS + 500)
    assert amount == deploy.most
    assert sum(deploy.measure(1_000)) > 0.8 * amount


@pytest.mark.parametrize("commit", only_latest_by_default(DISTINCT))
@pytest.mark.parametrize(("theirs", "ours"), [(4, 8), (8, 4)])
@pytest.mark.parametrize("old", [2, 36])
def test_the_lower_limit_applies_unless_the_older_version_cannot_know_it(client, commit, old, theirs, ours):
    deploy = Deploy(client, commit, theirs * old)
    deploy.start(Old, old, busy=10)
    deploy.run(500)
    deploy.start(New, 2, amount=ours * old, busy=10)
    deploy.run(1_000)
    by_old, by_new = deploy.measure(1_000)
    assert (theirs if commit in EARLY else min(theirs, ours)) * old == deploy.most
    assert min(by_old, by_new) > 1


@pytest.mark.parametrize("commit", only_latest_by_default(DISTINCT))
@pytest.mark.parametrize(("theirs", "ours"), [(9, 9), (4, 9), (9, 4)])
@pytest.mark.parametrize(("old", "new"), [(2, 3), (36, 4)])
def test_the_versions_do_not_wake_each_other_without_end(client, commit, old, new, theirs, ours):
    """No request ends, so a process can neither return a slot nor use one that it is due."""
    deploy = Deploy(client, commit, theirs, request_ms=1_000_000)
    deploy.start(Old, old)
    deploy.start(New, new, amount=ours)
    deploy.run(500)
    deploy.measure(1_000)
    assert deploy.wakeups <= 4, "more than one for each step of their rotation"


@pytest.mark.parametrize("commit", only_latest_by_default(DISTINCT))
def test_a_slot_of_the_line_is_counted_within_a_round_of_many_older_processes(client, commit):
    calls = Mixed(client, 50, commit)
    assert 40 == sum(calls.lease(f"old{number}", 0, 1)[0] for number in range(40))
    assert 10 == turns_of(calls.send("new", entry("a", 20)))
    assert 0 == calls.lease("late", 0, 1)[0]


@pytest.mark.parametrize("commit", only_latest_by_default(DISTINCT))
def test_a_message_of_an_older_version_among_many_newer_ones_is_counted(client, commit):
    calls = Mixed(client, 50, commit)
    assert 40 == sum(turns_of(calls.send(f"new{number}", entry("a", 1))) for number in range(40))
    assert 10 == calls.lease("old", 0, 10)[0]
    assert 0 == turns_of(calls.send("late", entry("a", 1)))


@pytest.mark.parametrize("dead", [100, 101, 102])
def test_older_processes_are_counted_while_more_newer_ones_expire_than_one_call_removes(client, dead):
    calls = Mixed(client, 200, LATEST)
    for number in range(dead):
        calls.send(f"new{number}", entry("a", 1))
    calls.now_ms += TTL_MS
    assert 200 == calls.lease("old", 0, 200)[0]
    calls.send("last", entry("a", 1))
    assert 200 == sum(int(row.split()[0]) for row in client.hvals(ROWS))


def test_a_dead_older_process_keeps_its_slots_for_a_minute_if_the_clock_is_set_back(client):
    calls = Mixed(client, 4, LATEST)
    calls.lease("old", 0, 4)
    calls.now_ms -= 3_600_000
    for _ in range(60):
        assert 0 == turns_of(calls.send("new", entry("a", 4)))
        calls.now_ms += 1_000
    assert 4 == turns_of(calls.send("new", entry("a", 4)))
