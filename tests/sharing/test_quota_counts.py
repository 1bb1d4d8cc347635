"""Quota counters of several processes, synced through a model of Redis."""

from __future__ import annotations

import os
import sys
import threading
from collections import Counter
from datetime import UTC, datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ezthrottle_provider.config import Tier
from ezthrottle_provider.inbound.concurrency.gate import Gate
from ezthrottle_provider.inbound.quotas.counters import SharedCounter
from ezthrottle_provider.inbound.quotas.enforcement import Quotas
from ezthrottle_provider.inbound.quotas.usage_db import read_usage
from ezthrottle_provider.instrumentation import Hooks
from ezthrottle_provider.scheduling import Scheduler
from ezthrottle_provider.scheduling.callers import Caller, Limits
from ezthrottle_provider.scheduling.protection.rules import PoolProtection
from ezthrottle_provider.sharing.exchange.messages import UnsentUsage, UsageReply, UsageRequest
from ezthrottle_provider.sharing.exchange.quota_counts import QuotaSync
from ezthrottle_provider.testing import FakeClock
from tests.sharing.cluster.store import Store
from testsupport.inbound.usage_rows import credit, usage_of

pytestmark = pytest.mark.unit

DAY_S = 86_400
LIMITS = Limits()
NOON = datetime(2025, 3, 9, 12, tzinfo=UTC).timestamp()
TODAY = "1 day from 2025-03-09"
THIS_MONTH = "1 month from 2025-03"


def caller(customer="id:acme", *, key="k", verified=True):
    return Caller(customer, key, verified, LIMITS, 5, "pro" if verified else "unverified")


PROCESSES = 8  # as many as are assumed to be alive, whatever their number in a test


def anonymous(address):
    return caller(f"ip:{address}", verified=False)


class Process:
    """One process of a cluster, with its quotas and its gate."""

    def __init__(self, store, name, tier, *, clock, usage_db=""):
        self.name = name
        self._store = store
        self._clock = clock
        scheduler = Scheduler(protect=PoolProtection, slots=1, unit="requests")
        scheduler.share_limits({})
        self.gate = Gate(scheduler, hooks=Hooks(), clock=clock)
        self.quotas = Quotas({"pro": tier, "unverified": tier}, usage_db=str(usage_db), clock=clock)
        self.counters = self.quotas.share(self.gate)

    @property
    def is_urgent(self):
        return self.gate.scheduler.shared.sync_urgent

    def serve(self, requests=1, who=None):
        return [self.quotas.charge(self.quotas.find(who or caller())).wait_s for _ in range(requests)].count(0)

    def sync(self, *, request_lost=False, reply_lost=False):
        """Send the next message to the store, and return it."""
        self.gate.scheduler.shared.sync_urgent = False
        message = self.counters.build_request(self.name, PROCESSES)
        if message is not None and not request_lost:
            reply = self._store.count(round(self._clock() * 1e6), message)
            if not reply_lost:
                self.counters.apply_reply(message, reply)
        return message

    def left(self, who=None):
        """What its own counter has left, however old that is."""
        with self.quotas.find(who or caller()) as account:
            window, counter = account.find(account.quotas[0])
            return window.amount if counter is None else max(0, window.left(counter) - counter.estimated)

    def stated(self):
        """What its headers would say."""
        return self.quotas.policies(caller())[0].remaining


class Cluster:
    """Processes that share one store, and sync only when the test says so."""

    def __init__(self, quota="100/day", processes=3, **options):
        self.clock = FakeClock(NOON)
        self.store = Store()
        self.tier = Tier(quota=quota, **options)
        self.processes = []
        for _ in range(processes):
            self.start()

    def start(self, usage_db=""):
        name = f"p{len(self.processes)}"
        self.processes.append(Process(self.store, name, self.tier, clock=self.clock, usage_db=usage_db))
        return self.processes[-1]

    def sync(self, rounds=1):
        for _ in range(rounds):
            for process in self.processes:
                process.sync()

    def look(self):
        """Have each process read the counter in its next sync, as a request does that has to wait."""
        for process in self.processes:
            process.quotas.check(process.quotas.find(caller()))

    def total(self, who="id:acme", label=TODAY):
        """What the store counts."""
        return self.store.count(
            round(self.clock() * 1e6), UsageRequest("observer", 0, (UnsentUsage(who, label, 1, 0),))
        ).used[0][0]


def test_usage_is_summed_over_processes():
    cluster = Cluster("100/day")
    a, b, c = cluster.processes

    assert [30, 30, 30] == [process.serve(30) for process in cluster.processes]
    cluster.sync(rounds=2)
    assert [10, 10, 10] == [process.left() for process in cluster.processes]
    assert 10 == a.serve(20)
    cluster.sync(rounds=2)
    assert [0, 0] == [b.serve(5), c.serve(5)]
    assert DAY_S / 2 == b.quotas.check(b.quotas.find(caller())).wait_s
    assert 100 == cluster.total()


def test_headers_state_no_remainder_that_others_may_have_changed():
    cluster = Cluster("100/day")
    a, b, new = cluster.processes
    b.serve(1)
    cluster.sync()
    assert 99 == b.stated()

    cluster.clock.advance(3)
    a.serve(89)
    cluster.sync()
    assert (99, None, None) == (b.left(), b.stated(), new.stated())

    for _ in range(2):
        b.serve(1)
        b.sync()
    assert 8 == b.stated()


def test_headers_wait_for_a_refund_that_is_older_than_the_process():
    cluster = Cluster("100/day", processes=2)
    old, new = cluster.processes
    old.serve(90)
    credit(old.quotas, caller(), {"requests": 50})
    cluster.sync(rounds=2)

    stated = []
    for _ in range(2):
        new.serve(1)
        new.sync()
        stated.append(new.stated())
    assert [None, 58] == stated


def test_headers_state_a_used_up_quota_however_old_the_count_is():
    cluster = Cluster("100/day", processes=1)
    [a] = cluster.processes
    a.serve(100)
    cluster.clock.advance(60)
    assert 0 == a.stated()


def test_control_each_process_admits_the_whole_quota_without_syncs():
    cluster = Cluster("100/day")

    assert [100, 100, 100] == [process.serve(200) for process in cluster.processes]


def test_unshared_quotas_keep_no_sync_state():
    subject = Quotas({"pro": Tier(quota="100/day")}, clock=FakeClock(NOON))
    subject.charge(subject.find(caller()))

    assert not isinstance(subject.store.customers.find(NOON, f"id:acme/{TODAY}"), SharedCounter)
    assert subject.store.sync is None


def test_usage_during_a_sync_is_sent_in_the_next_one():
    cluster = Cluster("100/day", processes=1)
    [a] = cluster.processes
    a.serve(5)
    message = a.counters.build_request("p0", PROCESSES)
    a.serve(3)
    a.counters.apply_reply(message, cluster.store.count(round(NOON * 1e6), message))

    assert 92 == a.left()
    assert (5, 3) == (message.used[0].amount, a.sync().used[0].amount)
    assert (92, 8) == (a.left(), cluster.total())


@pytest.mark.parametrize("lost", ["request_lost", "reply_lost"])
def test_a_message_that_is_sent_again_counts_once(lost):
    cluster = Cluster("100/day")
    a, b, _ = cluster.processes
    a.serve(7)
    sent = [a.sync(**{lost: True}) for _ in range(3)]
    a.serve(2)

    assert 1 == len(set(sent))
    assert sent[0] == a.sync()  # with its old number; what was used since is in the next
    a.sync()
    b.serve(1)
    b.sync()
    assert (10, 90) == (cluster.total(), b.left())


def test_resent_message_keeps_its_process_name():
    cluster = Cluster("100/day", processes=1)
    [a] = cluster.processes
    a.serve(7)
    a.sync(reply_lost=True)
    a.name = "p0, come back"
    a.serve(1)

    assert ["p0", "p0, come back"] == [a.sync().process, a.sync().process]
    assert 8 == cluster.total()


def test_usage_of_an_ended_window_is_not_resent():
    cluster = Cluster("100/minute", processes=1)
    [a] = cluster.processes
    a.serve(7)
    a.sync(request_lost=True)
    cluster.clock.advance(61.0)
    a.serve(2)
    a.sync()
    a.sync()

    assert (2, 98) == (cluster.total(label="1 minute"), a.left())


def test_usage_is_counted_locally_during_an_outage_and_reported_later():
    cluster = Cluster("100/day")
    for process in cluster.processes:
        process.serve(20)
    cluster.sync(rounds=2)

    for _ in range(10):
        for process in cluster.processes:
            process.sync(request_lost=True)
            process.serve(2)
    assert [20, 20, 20] == [process.left() for process in cluster.processes]
    cluster.sync(rounds=3)
    assert 120 == cluster.total()
    assert [0, 0, 0] == [process.serve(5) for process in cluster.processes]


def test_overage_that_is_allowed_is_counted_over_all_processes(tmp_path):
    cluster = Cluster("10/month", overage="allow", overage_price=1.0, processes=0)
    a, b = (cluster.start(tmp_path / name) for name in ("a.db", "b.db"))
    assert (8, 8) == (a.serve(8), b.serve(8))
    cluster.sync(rounds=2)
    assert (5, 5) == (a.serve(5), b.serve(5))
    # A quota that allows overage rejects no request, so there is no hurry.
    assert not a.is_urgent
    cluster.sync()

    assert 26 == cluster.total(label=THIS_MONTH)
    assert [5, 5] == [usage_of(process.quotas)[0].over_quota for process in cluster.processes]


def test_process_adopts_the_end_of_the_shared_window():
    cluster = Cluster("3/minute", processes=2)
    a, b = cluster.processes
    a.serve(3)
    a.sync()
    cluster.clock.advance(20.0)
    # The process starts its own window until its first sync.
    b.serve(1)
    b.sync()
    assert 40.0 == b.quotas.check(b.quotas.find(caller())).wait_s

    cluster.clock.advance(39.0)
    assert 0 == b.serve(1)
    cluster.clock.advance(1.001)
    assert (1, 1) == (a.serve(1), b.serve(1))
    cluster.sync(rounds=2)
    assert [1, 1] == [process.left() for process in cluster.processes]


def test_reply_cannot_extend_a_window():
    cluster = Cluster("1/minute", processes=1)
    [a] = cluster.processes
    a.serve(1)
    message = a.counters.build_request("p0", PROCESSES)
    a.counters.apply_reply(message, UsageReply(((5, 10**12),)))

    assert 60.0 == a.quotas.check(a.quotas.find(caller())).wait_s
    cluster.clock.advance(60.0)
    assert 1 == a.serve(1)


def test_each_calendar_period_has_its_own_counter():
    cluster = Cluster("3/day", processes=2)
    a, b = cluster.processes
    a.serve(3)
    cluster.sync()
    cluster.clock.advance(DAY_S / 2)

    assert 2 == b.serve(2)
    b.sync()
    assert 1 == a.serve(1)
    a.sync()
    assert 0 == a.serve(1)
    assert [3, 3] == [cluster.total(), cluster.total(label="1 day from 2025-03-10")]


# Credits


def test_credit_applies_in_all_processes():
    cluster = Cluster("90/day")
    assert [30, 30, 30] == [process.serve(30) for process in cluster.processes]
    cluster.sync(rounds=2)
    a, b, _ = cluster.processes

    credit(a.quotas, caller(), {"requests": 20})
    assert a.is_urgent
    # A rejection makes the process read the counter in its next sync.
    assert DAY_S / 2 == b.quotas.check(b.quotas.find(caller())).wait_s
    cluster.sync(rounds=2)
    assert [20, 20] == [a.left(), b.left()]
    assert 20 == b.serve(50)
    cluster.sync(rounds=2)
    assert [0, 0, 0] == [process.serve(5) for process in cluster.processes]
    assert 110 == cluster.total()  # only grows, as released versions expect


def test_credit_is_synced_before_the_quota_is_used_up():
    cluster = Cluster("100/day", processes=2)
    a, b = cluster.processes
    a.serve(10)
    b.serve(10)
    credit(a.quotas, caller(), {"requests": 15})
    cluster.clock.advance(31.0)
    b.serve(1)
    cluster.sync(rounds=2)

    assert 94 == b.left()


@pytest.mark.parametrize(
    ("quota", "used", "polls"), [("100/minute", 10, False), ("100/minute", 90, True), ("100/hour", 10, True)]
)
def test_an_ordinary_request_polls_the_credit_of_a_short_window_only_near_the_limit(quota, used, polls):
    cluster = Cluster(quota, processes=1)
    [process] = cluster.processes
    process.serve(used)
    cluster.sync()
    cluster.clock.advance(31.0)

    prepaid = process.quotas.prepaid
    charges = prepaid.find(caller(), None)
    assert prepaid.hold(charges)
    assert polls == (not prepaid.confirm(charges))


def test_credit_is_restored_once_after_a_flush():
    cluster = Cluster("90/day")
    for process in cluster.processes:
        process.serve(30)
    cluster.sync(rounds=2)
    credit(cluster.processes[0].quotas, caller(), {"requests": 20})
    for _ in range(2):
        for process in cluster.processes:
            process.quotas.check(process.quotas.find(caller()))
        cluster.sync()
    cluster.store.flush()
    for _ in range(5):
        for process in cluster.processes:
            process.quotas.check(process.quotas.find(caller()))
        cluster.sync()

    assert [20, 20, 20] == [process.left() for process in cluster.processes]
    assert 20 == cluster.total(label=f"{TODAY} credit")


def test_a_credit_ends_with_its_period():
    cluster = Cluster("10/minute", processes=1)
    [a] = cluster.processes
    a.serve(10)
    credit(a.quotas, caller(), {"requests": 5})
    cluster.sync(rounds=2)
    cluster.clock.advance(61.0)

    assert 10 == a.serve(20)


# A store that was emptied


def filled(**options):
    """Return a cluster in which every process knows of 90 requests."""
    cluster = Cluster("1000/day", **options)
    for process in cluster.processes:
        process.serve(90 // len(cluster.processes))
    cluster.sync()
    cluster.look()
    cluster.sync()
    # The customer goes on sending.
    cluster.look()
    return cluster


def test_count_is_restored_once_after_a_flush():
    cluster = filled()
    cluster.store.flush()
    cluster.sync(rounds=4)

    assert 90 == cluster.total()
    assert [910] * 3 == [process.left() for process in cluster.processes]


def test_control_flush_deletes_the_count():
    cluster = filled()
    cluster.store.flush()

    assert 0 == cluster.total()


def test_local_count_survives_a_flush():
    cluster = filled()
    a, *_ = cluster.processes
    cluster.store.flush()
    a.sync()

    assert 910 == a.left()


@pytest.mark.parametrize("requests", [1, 7])
def test_flush_under_load_loses_at_most_one_sync_of_usage(requests):
    cluster = filled()
    cluster.store.flush()
    for _ in range(6):
        for process in cluster.processes:
            process.serve(requests)
            process.sync()
    cluster.sync(rounds=2)

    used = 90 + 3 * 6 * requests
    assert used - 2 * requests <= cluster.total() <= used


def test_another_process_restores_the_count_if_the_elected_one_dies():
    cluster = filled()
    a, b, _ = cluster.processes
    cluster.store.flush()
    a.sync()
    a.sync()  # wins the election, and then dies
    cluster.processes.remove(a)
    cluster.sync(rounds=4)
    assert 0 == cluster.total()

    cluster.clock.advance(2.1)
    b.serve(1)
    cluster.sync(rounds=4)
    assert 91 == cluster.total()


def test_process_with_a_higher_count_restores_the_difference():
    cluster = filled(processes=2)
    a, b = cluster.processes
    b.serve(10)
    b.sync()
    cluster.store.flush()
    for _ in range(3):
        a.sync()
    assert 90 == cluster.total()

    for _ in range(4):
        cluster.clock.advance(1.0)
        b.serve(1)
        b.sync()
    b.sync()
    assert 104 == cluster.total()


def test_only_lost_usage_is_restored_after_a_rollback():
    cluster = filled()
    a, *_ = cluster.processes
    cluster.store.flush()
    cluster.store.count(round(NOON * 1e6), UsageRequest("replica", 1, (UnsentUsage("id:acme", TODAY, 43_200_000, 80),)))
    a.serve(5)
    cluster.sync(rounds=4)

    assert 95 == cluster.total()


def test_late_election_reply_restores_nothing():
    cluster = filled(processes=1)
    [a] = cluster.processes
    cluster.store.flush()
    a.sync()
    election = a.sync(reply_lost=True)
    assert (TODAY + " restoring", 1) == (election.used[1].label, election.used[1].amount)
    cluster.clock.advance(1.5)
    a.sync()
    a.serve(1)
    a.sync()

    assert 1 == cluster.total()
    assert 909 == a.left()


def elected(cluster):
    """Flush the store, and get the first process elected to restore the count."""
    cluster.store.flush()
    for _ in range(2):
        cluster.processes[0].sync()
    return cluster.processes


def test_stalled_elected_process_does_not_restore_twice():
    cluster = filled(processes=2)
    a, b = elected(cluster)
    cluster.clock.advance(2.1)
    b.serve(1)
    for _ in range(3):
        b.sync()
    a.sync()

    assert 91 == cluster.total()


def test_late_resend_does_not_restore_twice():
    cluster = filled(processes=2)
    a, b = elected(cluster)
    assert 90 == a.sync(request_lost=True).used[0].amount
    cluster.clock.advance(2.1)
    b.serve(1)
    for _ in range(3):
        b.sync()
    a.sync()

    assert 91 == cluster.total()


@pytest.mark.parametrize(("at_s", "expected"), [(58.0, 6), (59.5, 1)])
def test_the_last_second_of_a_window_is_not_restored(at_s, expected):
    cluster = Cluster("10/minute", processes=1)
    [a] = cluster.processes
    a.serve(5)
    a.sync()
    cluster.clock.advance(at_s)
    cluster.store.flush()
    a.serve(1)
    for _ in range(3):
        a.sync()

    assert expected == cluster.total(label="1 minute")


STEPS = st.lists(
    st.tuples(
        st.integers(0, 2),
        st.sampled_from(["serve", "serve", "sync", "sync", "request_lost", "reply_lost", "wait"]),
        st.integers(1, 5),
    ),
    max_size=80,
)


def play(cluster, steps):
    """Let processes do what the steps say; return how many requests were admitted."""
    used = 0
    for index, step, number in steps:
        process = cluster.processes[index]
        if step == "serve":
            used += process.serve(number)
        elif step == "wait":
            cluster.clock.advance((0.01, 0.2, 0.3, 1.0, 2.5)[number - 1])
        else:
            process.sync(**({} if step == "sync" else {step: True}))
    return used


def settle(cluster):
    for _ in range(10):
        for process in cluster.processes:
            process.quotas.check(process.quotas.find(caller()))
            process.sync()
        cluster.clock.advance(0.6)


@given(STEPS)
@settings(max_examples=settings.default.max_examples // 3)
def test_usage_counts_once_despite_lost_messages(steps):
    cluster = Cluster("1000000/day")
    used = play(cluster, steps)
    settle(cluster)

    assert used == cluster.total()
    if used:
        assert {1_000_000 - used} == {process.left() for process in cluster.processes} - {1_000_000}


@given(before=STEPS, after=STEPS)
@settings(max_examples=settings.default.max_examples // 3)
def test_flush_neither_overcounts_nor_loses_synced_usage(before, after):
    # If a reply is lost as well, the usage in its message may count twice.
    before, after = ([step for step in steps if not step[1].endswith("_lost")] for steps in (before, after))
    cluster = Cluster("1000000/day")
    used = play(cluster, before)
    settle(cluster)
    cluster.store.flush()
    later = play(cluster, after)
    settle(cluster)

    assert used <= cluster.total() <= used + later


# A store and a file


def test_restart_with_usage_db_counts_nothing_twice(tmp_path):
    cluster = Cluster("100/month", processes=0)
    for _ in range(3):
        process = cluster.start(tmp_path / "usage.db")
        process.serve(10)
        process.sync()
        process.quotas.close()

    assert 30 == cluster.total(label=THIS_MONTH)
    assert [30] == [row.requests for row in read_usage(tmp_path / "usage.db")]
    process = cluster.start(tmp_path / "usage.db")
    assert 70 == process.serve(200)
    process.quotas.close()


def test_count_is_restored_from_usage_db(tmp_path):
    cluster = Cluster("100/month", processes=0)
    first = cluster.start(tmp_path / "usage.db")
    first.serve(40)
    first.sync()
    first.quotas.close()
    cluster.store.flush()
    a, b = (cluster.start(tmp_path / "usage.db") for _ in range(2))
    cluster.processes = [a, b]
    a.serve(1)
    b.serve(1)
    cluster.sync(rounds=4)
    cluster.look()
    cluster.sync()

    assert 42 == cluster.total(label=THIS_MONTH)
    assert [58, 58] == [a.left(), b.left()]


def test_unreported_usage_in_usage_db_is_not_taken_for_lost(tmp_path):
    cluster = Cluster("100/month", processes=0)
    first = cluster.start(tmp_path / "usage.db")
    first.serve(10)
    first.sync()
    first.serve(30)
    first.quotas.close()  # written, but not reported
    second = cluster.start(tmp_path / "usage.db")
    second.serve(1)
    for _ in range(4):
        second.sync()
    assert 11 == cluster.total(label=THIS_MONTH)

    first.sync()
    assert 41 == cluster.total(label=THIS_MONTH)
    second.quotas.close()


def test_late_read_of_usage_db_counts_nothing_twice(tmp_path, caplog):
    path = tmp_path / "usage.db"
    cluster = Cluster("100/month", processes=0)
    first = cluster.start(path)
    first.serve(10)
    first.sync()
    first.quotas.close()
    content = path.read_bytes()
    path.write_bytes(b"spoilt " * 1000)
    second = cluster.start(path)
    second.serve(5)
    second.sync()
    second.serve(3)
    path.write_bytes(content)
    second.quotas.close()

    assert 82 == second.left()
    second.sync()
    assert 18 == cluster.total(label=THIS_MONTH)


# Urgent syncs


def test_sync_is_not_urgent_while_much_quota_remains():
    cluster = Cluster("10000/day", processes=1)
    [a] = cluster.processes
    a.serve(1)
    assert not a.is_urgent  # even for a new customer
    a.sync()
    a.serve(100)
    assert not a.is_urgent


def test_sync_is_urgent_when_a_quota_is_nearly_used_up():
    cluster = Cluster("100/day", processes=1)
    [a] = cluster.processes
    reported = []
    for _ in range(100):
        cluster.clock.advance(0.1)
        a.serve(1)
        reported.append(a.is_urgent)
        if a.is_urgent:
            a.sync()

    assert all(reported[-32:])
    assert reported.count(True) < 80


@pytest.mark.parametrize(("processes", "requests"), [(1, 20), (2, 11), (8, 3), (100, 3)])
def test_fewer_processes_may_each_use_more_of_a_quota_before_they_sync(processes, requests, monkeypatch):
    monkeypatch.setitem(globals(), "PROCESSES", processes)
    [a] = Cluster("100/day", processes=1).processes
    a.serve(1)
    a.sync()

    a.serve(requests - 1)
    assert not a.is_urgent
    a.serve(1)
    assert a.is_urgent


def test_stale_counter_is_urgent_after_two_requests():
    cluster = Cluster("10000/day", processes=1)
    [a] = cluster.processes
    a.serve(1)
    a.sync()
    cluster.clock.advance(2.1)
    a.serve(1)
    assert not a.is_urgent
    a.serve(1)
    assert a.is_urgent


def test_urgent_counter_is_sent_first():
    cluster = Cluster("1000/day", processes=1)
    [a] = cluster.processes
    for number in range(1000):
        a.serve(1, caller(f"id:{number}"))
    a.serve(100)

    assert "id:acme" == a.sync().used[0].account


@pytest.mark.extended
def test_urgent_syncs_are_limited_to_fifty_a_second():
    cluster = Cluster("10000/day", processes=1)
    [a] = cluster.processes
    urgent_syncs = 0
    for number in range(10_000):
        cluster.clock.advance(0.001)
        a.serve(5, caller(f"id:{number}"))
        if a.is_urgent:
            urgent_syncs += 1
            a.sync()

    assert 500 <= urgent_syncs <= 530


def test_urgent_syncs_continue_after_the_clock_is_set_back():
    cluster = Cluster("100/day", processes=1)
    [a] = cluster.processes
    now = NOON
    a.counters.clock = lambda: now
    for _ in range(50):
        a.serve(1)
        a.sync()
    now -= 3600.0
    a.serve(2)

    assert a.is_urgent
    assert a.sync() is not None


# What a message holds


@pytest.mark.parametrize(("quota", "is_read_again"), [("33/day", True), ("34/day", False)])
def test_only_a_scarce_counter_is_read_again_and_only_for_two_seconds(quota, is_read_again):
    cluster = Cluster(quota, processes=1)
    [a] = cluster.processes
    assert a.sync() is None

    a.serve(1)
    assert 1 == len(a.sync().used)
    cluster.clock.advance(2.0)
    assert is_read_again == (a.sync() is not None)
    cluster.clock.advance(0.1)
    assert a.sync() is None
    cluster.look()
    assert [0] == [used.amount for used in a.sync().used]


def test_counter_that_others_use_up_quickly_is_read_again():
    cluster = Cluster("1000/day", processes=2)
    a, b = cluster.processes
    a.serve(1)
    for _ in range(4):
        b.serve(200)
        b.sync()
        a.sync()

    assert 199 == a.left()


def test_first_usage_after_an_empty_sync_wakes_the_sync_thread():
    cluster = Cluster("1000/day", processes=1)
    [a] = cluster.processes
    a.sync()
    a.serve(1)
    assert a.is_urgent

    a.sync()
    a.serve(1)
    assert not a.is_urgent


def test_message_carries_at_most_two_hundred_counters():
    cluster = Cluster("1000/day", processes=1)
    [a] = cluster.processes
    for number in range(500):
        a.serve(1, caller(f"id:{number}"))
    sizes = []
    reported = Counter()
    for _ in range(3):
        message = a.sync()
        sizes.append(len(message.used))
        reported.update({used.account: used.amount for used in message.used})
        urgent = a.is_urgent

    assert [200, 200, 100] == sizes
    assert {1} == set(reported.values())
    assert 500 == len(reported)
    assert not urgent


def test_customers_and_addresses_share_a_full_message():
    cluster = Cluster("1000/day", processes=1)
    [a] = cluster.processes
    for number in range(1000):
        a.serve(1, caller(f"id:{number}"))
        a.serve(1, anonymous(number))
    kinds = Counter(used.account[:2] for used in a.sync().used)

    assert {"id": 150, "ip": 50} == kinds


def test_messages_use_the_account_names_of_events():
    cluster = Cluster(processes=1)
    [a] = cluster.processes
    a.serve(1, caller("key:5f2d", key="hashed"))
    a.serve(1, Caller("id:member", "hash", True, LIMITS, 5, "pro", account_queue=False))
    a.serve(1, anonymous("192.0.2.1"))

    assert {"key:5f2d", "id:member", "ip:192.0.2.1"} == {used.account for used in a.sync().used}


def test_account_name_may_contain_slashes():
    cluster = Cluster(processes=1)
    [a] = cluster.processes
    a.serve(1, caller("id:a/b/c"))

    [used] = a.sync().used
    assert ("id:a/b/c", TODAY) == (used.account, used.label)
    assert 1 == cluster.total("id:a/b/c")


def test_usage_of_a_rejected_message_is_restored_later():
    cluster = Cluster(processes=1)
    [a] = cluster.processes
    a.serve(5)
    a.sync(request_lost=True)
    a.counters.drop_request()
    a.serve(1, caller("id:other"))
    assert ["id:other"] == [used.account for used in a.sync().used]

    a.serve(1)
    for _ in range(3):
        a.sync()
    assert (94, 6) == (a.left(), cluster.total())


def test_queues_of_unsent_counters_are_bounded():
    sync = QuotaSync(max_customers=100, max_addresses=10)
    for number in range(1000):
        sync.enqueue(NOON, SharedCounter(f"id:{number}/x", NOON, NOON + 60), verified=True, left=5, spent=1)
        sync.enqueue(NOON, SharedCounter(f"ip:{number}/x", NOON, NOON + 60), verified=False, left=5, spent=1)

    assert 110 == len(sync._customers) + len(sync._addresses)
    reported = 0
    while (message := sync.build_request(NOON, "p", PROCESSES)) is not None and any(
        used.amount for used in message.used
    ):
        reported += len(message.used)
        sync.apply_reply(NOON, message, UsageReply(tuple((used.amount, 60_000) for used in message.used)))
    assert 110 == reported


# Locks and forks


def test_sync_does_not_block_on_the_counter_lock():
    cluster = Cluster(processes=1)
    [a] = cluster.processes
    a.serve(3)
    with a.counters.lock:  # as of a thread that the garbage collector makes wait for the gate
        assert a.counters.build_request("p0", PROCESSES) is None
        assert a.is_urgent
    message = a.counters.build_request("p0", PROCESSES)
    with a.counters.lock:
        a.counters.apply_reply(message, UsageReply(((50, 1000),)))

    assert 97 == a.left()
    a.sync()
    assert 50 == a.left()


def test_concurrent_requests_and_syncs_count_exactly():
    cluster = Cluster("100000/day", processes=1)
    [a] = cluster.processes
    together = threading.Barrier(5)
    done = threading.Event()

    def flood():
        together.wait()
        a.serve(2000)

    def keep_syncing():
        together.wait()
        while not done.is_set():
            a.sync()

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        threads = [threading.Thread(target=flood) for _ in range(4)]
        sync_thread = threading.Thread(target=keep_syncing)
        for thread in (*threads, sync_thread):
            thread.start()
        for thread in threads:
            thread.join()
        done.set()
        sync_thread.join()
    finally:
        sys.setswitchinterval(interval)
    while (message := a.sync()) is not None and any(used.amount for used in message.used):
        pass

    assert (8000, 92_000) == (cluster.total(), a.left())


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.slow
def test_forked_worker_reports_only_its_own_usage():
    cluster = Cluster(processes=1)
    [a] = cluster.processes
    a.serve(5)
    a.sync(request_lost=True)
    a.serve(2)
    reader, writer = os.pipe()
    a.counters.lock.acquire()  # as another thread of the parent might hold it at this moment
    child = os.fork()
    if child == 0:
        a.serve(1)
        message = a.counters.build_request("child", PROCESSES)
        os.write(writer, repr([(message.process, used.amount) for used in message.used]).encode())
        os._exit(0)
    a.counters.lock.release()
    os.waitpid(child, 0)
    os.close(writer)
    with os.fdopen(reader) as pipe:
        assert "[('child', 1)]" == pipe.read()

    a.sync()
    a.sync()
    assert 7 == cluster.total()
