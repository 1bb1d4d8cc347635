"""More processes than slots, and more than a thousand: each gets its turn, and Redis has time for all."""

from __future__ import annotations

from functools import cache
from statistics import median

import pytest
import redis

from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler
from ezthrottle_provider.scheduling.protection.rules import PoolProtection
from ezthrottle_provider.sharing.connection.scripts import LEASE
from ezthrottle_provider.sharing.exchange import redis_load
from ezthrottle_provider.sharing.exchange.messages import LeaseReply, LeaseRequest, LimitDemand, SyncReply
from ezthrottle_provider.sharing.exchange.state import ProcessState

from .large_cluster import LargeCluster, three_customers
from .script_replay import START_US, Replay, changed
from .store import Store


@pytest.fixture
def client(own_server):
    with redis.Redis.from_url(own_server.url, protocol=2, decode_responses=True) as connected:
        yield connected


def own_customer(index):
    return [(f"c{index}", 1.0)] * 2


def served(cluster, seconds):
    cluster.run(2)
    cluster.reset_counters()
    cluster.run(seconds)
    return sorted(process.served_s for process in cluster.processes.values())


@pytest.mark.extended
@pytest.mark.parametrize(("service_s", "seconds"), [(0.1, 2), (0.6, 6)])
def test_with_more_processes_than_slots_each_gets_its_turn(client, service_s, seconds):
    cluster = LargeCluster(client, 48, 8, customers=own_customer, service_s=service_s)
    each = served(cluster, seconds)
    assert each[0] > 0
    assert 8 == cluster.most
    assert sum(each) > 0.9 * 8 * seconds


@pytest.mark.extended
def test_control_processes_starve_without_rotation(client):
    stuck = changed(LEASE, "local MAX_MOVES = 50", "local MAX_MOVES = 0")
    assert 0 == served(LargeCluster(client, 48, 8, customers=own_customer, service_s=0.1, lease=stuck), 2)[0]


@pytest.mark.extended
def test_idle_processes_release_scarce_slots(client):
    cluster = LargeCluster(client, 60, 10, customers=lambda index: [(f"c{index}", 1.0)], service_s=0.05, pause_s=1.0)
    served(cluster, 4)
    waits_s = sorted(cluster.waits_s)
    assert len(waits_s) > 180
    assert waits_s[len(waits_s) * 95 // 100] < 0.05


@pytest.mark.slow
def test_the_total_holds_while_processes_die_until_few_are_left(client):
    cluster = LargeCluster(client, 40, 12, customers=own_customer)
    cluster.run(2)
    for process in list(cluster.processes.values())[:20]:
        cluster.kill(process)
        cluster.run(0.05)
    assert 12 == cluster.most
    assert sum(served(cluster, 2)) > 0.9 * 12 * 2
    assert 12 == cluster.most


def test_more_than_a_thousand_processes_get_their_slots(client):
    replay = Replay(client, LEASE)
    messages = [LeaseRequest(f"p{i}", 2**52, 1500, (LimitDemand("t/a", 3000, 0, 2),)) for i in range(1100)]
    replies, _ = replay.run_all(START_US, [(LEASE, message) for message in messages])
    assert {(2,)} == {one.held for one in map(LeaseReply.parse, replies, messages)}


@pytest.mark.extended
def test_a_hundred_processes_keep_the_total_and_the_shares(client):
    cluster = LargeCluster(client, 100, 133, customers=three_customers, service_s=0.5)
    each = served(cluster, 12)
    assert cluster.most <= 133
    assert each[0] > median(each) / 2
    for name, served_s in cluster.served_s.items():
        assert served_s * 7 / sum(each) / int(name[1]) == pytest.approx(1.0, abs=0.2)


@cache
def sent_among(processes):
    """Return the charge messages per second, and the accounts in each, of one of ``processes`` with 50 customers."""
    scheduler = Scheduler(protect=PoolProtection, slots=1)
    store = Store()
    state = ProcessState(scheduler, process="p")
    running = []
    syncs = accounts = 0
    for step in range(6000):
        now = step / 1000
        for ticket in running:
            scheduler.finish(now, ticket)
        running = scheduler.dispatch(now)
        for extra in range(60 if step == 0 else 1):
            ticket = scheduler.submit(now, Caller(f"c{(step + extra) % 50}", "key", True, Limits()), RequestClass())
            if ticket.state.name == "GRANTED":
                running.append(ticket)
        state.processes = processes
        if state.due_at() <= now:
            sync = state.build_request(now)
            state.apply_reply(now, sync, SyncReply(tuple(store.charge(step * 1000, one) for one in sync.charges)))
            if step >= 3000 and sync.charges:
                syncs = syncs + 1
                accounts = accounts + len(sync.charges[0].accounts)
    return syncs / 3, accounts / syncs


@pytest.mark.slow
def test_larger_clusters_sync_less_often_and_then_send_fewer_accounts():
    few, some, many = map(sent_among, (8, 100, 1000))
    assert few == sent_among(1)
    assert few[0] > 40 > 15 > some[0] > 2
    assert few[1] == some[1] == 50
    assert many[0] == pytest.approx(1, abs=0.4)
    assert many[1] < 20


@pytest.mark.parametrize("processes", [30, 100, 1000])
def test_all_processes_together_take_half_a_core(processes):
    syncs, accounts = sent_among(processes)
    each_s = syncs * (redis_load._CHARGE_S + accounts * redis_load._ACCOUNT_S) + redis_load._STATUS_S
    assert 0.4 < processes * each_s < 0.56
