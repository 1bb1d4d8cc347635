"""``line.lua`` keeps its invariants through any order of requests, messages and faults (``line_model.py``)."""

import sys

import pytest
import redis
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from ezthrottle_provider.scheduling.line import Length
from ezthrottle_provider.sharing.scripts import LINE
from testsupport.sharing.script_replay import changed

from .line_calls import TTL_MS
from .line_model import CUSTOMERS, FREEZE_MS, Cluster

pytestmark = pytest.mark.slow

WORKERS = 4
workers = st.integers(0, WORKERS - 1)
indexes = st.integers(0, 7)
extra_slots = st.sampled_from([0, 0, 0, 1, 3])  # in a worker's configuration


@pytest.fixture
def client(server):
    with redis.Redis.from_url(server.url, protocol=2, decode_responses=True) as connected:
        yield connected


class LineMachine(RuleBasedStateMachine):
    def __init__(self, client, script):
        super().__init__()
        self.client = client
        self.script = script

    @initialize(amount=st.integers(1, 8), extras=st.tuples(*[extra_slots] * WORKERS), has_reserve=st.booleans())
    def start(self, amount, extras, has_reserve):
        self.amount = amount
        self.cluster = Cluster(self.client, self.script, [amount + one for one in extras], has_reserve=has_reserve)

    @rule(at=workers, customer=st.sampled_from(list(CUSTOMERS)), length=st.sampled_from(Length), n=st.integers(1, 5))
    def submit(self, at, customer, length, n):
        self.cluster.submit(self.cluster.workers[at], customer, length, n)
        self.cluster.sync(self.cluster.workers[at])

    @precondition(lambda self: any(one.running for one in self.cluster.workers))
    @rule(at=workers, index=indexes, part_of_estimate=st.sampled_from([1.0, 0.1, 7.0]), syncs=st.booleans())
    def finish(self, at, index, part_of_estimate, syncs):
        busy = [one for one in self.cluster.workers if one.running]
        worker = busy[at % len(busy)]
        self.cluster.finish(worker, index, part_of_estimate)
        if syncs:
            self.cluster.sync(worker)

    @rule(at=workers)
    def give_up_waiting(self, at):
        del self.cluster.workers[at].waiting[::2]

    @precondition(lambda self: self.cluster.woken)
    @rule(is_lost=st.booleans())
    def wake(self, is_lost):
        woken, self.cluster.woken = self.cluster.woken, set()
        for worker in self.cluster.workers:
            if worker.name in woken and not is_lost:
                worker.keep = 0
                self.cluster.sync(worker)

    @rule(at=workers, fate=st.sampled_from(["arrives", "reply is lost", "is repeated", "is late", "is lost"]))
    def sync(self, at, fate):
        cluster = self.cluster
        worker = cluster.workers[at]
        is_sent = fate not in ("is late", "is lost")
        sent = cluster.sync(worker, loses_reply=fate == "reply is lost") if is_sent else cluster.build(worker)
        if fate in ("is repeated", "is late"):
            cluster.in_transit.append(sent)

    @rule(at=workers)
    def send_twice(self, at):
        self.cluster.deliver(self.cluster.sync(self.cluster.workers[at]))

    @precondition(lambda self: self.cluster.in_transit)
    @rule(index=indexes)
    def deliver_late(self, index):
        self.cluster.deliver(self.cluster.in_transit.pop(index % len(self.cluster.in_transit)))

    @rule(periods=st.sampled_from([1, 2, 7]), frozen=st.sets(workers, max_size=2), first=workers)
    def sync_periodically(self, periods, frozen, first):
        for _ in range(periods):
            self.cluster.pass_time(490)
            for at in range(first, first + WORKERS):
                if at % WORKERS not in frozen:
                    self.cluster.sync(self.cluster.workers[at % WORKERS])

    @rule(ms=st.sampled_from([1, 100, FREEZE_MS - 1, FREEZE_MS, TTL_MS - 1, TTL_MS, 9_000, 61_000]))
    def pass_time(self, ms):
        self.cluster.pass_time(ms)

    @rule(ms=st.sampled_from([7, 2_003, 3_600_011]))
    def set_clock_back(self, ms):
        self.cluster.set_clock_back(ms)

    @rule(at=workers, extra=extra_slots)
    def kill_and_restart(self, at, extra):
        self.cluster.replace_worker(self.cluster.workers[at], self.amount + extra)

    @rule(is_flush=st.sampled_from([False, False, False, True]))
    def replicate_or_lose_data(self, is_flush):
        if is_flush or self.cluster.snapshot:
            self.cluster.lose_data(is_rollback=not is_flush)
        else:
            self.cluster.take_snapshot()

    def teardown(self):
        if hasattr(self, "cluster") and sys.exception() is None:
            self.cluster.drain()


def run_machine(client, script, **options):
    options = settings(stateful_step_count=60, report_multiple_bugs=False, **options)
    run_state_machine_as_test(lambda: LineMachine(client, script), settings=options)


def test_the_line_keeps_its_invariants(client):
    run_machine(client, LINE)


# A line of the script, what replaces it, and how the rule that this breaks begins.
FAULTS = {
    "a slot too many": ("local offered = {}", "local offered = {}; free = free + 1", "1: "),
    "an early expiry": ("worker.expires = line.now + ttl", "worker.expires = line.now + ttl - 600", "2: "),
    "time that runs backwards": (
        "math.max(0, server_ms - root.server_ms)",
        "(server_ms - root.server_ms)",
        "2: |something is left",
    ),
    "no wake-up": ("    wake(id, line.name)\n", "", "3: "),
    "no recall": ("line.root.has_keepers = true", "", "4: "),
    "a message that counts twice": ("worker.number >= number", "worker.number > number", "5: "),
    "an unnoticed flush": ("known_epoch ~= epoch and known_epoch ~= 0", "false", "6: "),
    "an unnoticed failover": ("known_calls > calls", "false", "6: "),
    "slots of the dead": ("line.root.slots = line.root.slots - worker.held", "", "sums: "),
    "one grant in a call": ("local MAX_GRANTS = 200", "local MAX_GRANTS = 1", "a slot stays free"),
    "no weights": (
        "weight in ipairs(entry.weights) do\n",
        "weight in ipairs(entry.weights) do weight = 1\n",
        "fairness: ",
    ),
    "long requests first": ("(not best.ranks or ranks < best.ranks)", "not best.ranks", "fairness: "),
    "nodes that stay": ("if node and expires > line.now then", "if node then", "something is left"),
}


@pytest.mark.extended
@pytest.mark.parametrize(("old", "new", "broken"), FAULTS.values(), ids=FAULTS)
def test_control_a_faulty_script_breaks_a_rule(client, old, new, broken):
    with pytest.raises(AssertionError, match=f"^({broken})"):
        run_machine(client, changed(LINE, old, new), max_examples=1_000, derandomize=True, phases=[Phase.generate])
