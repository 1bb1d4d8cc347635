"""More processes than slots, and a hundred: each customer gets its turn, and Redis has time for all."""

from functools import cache

import pytest
import redis

from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler
from ezthrottle_provider.scheduling.protection.rules import PoolProtection
from ezthrottle_provider.sharing.exchange import redis_load
from ezthrottle_provider.sharing.exchange.messages import SyncReply
from ezthrottle_provider.sharing.exchange.state import ProcessState
from ezthrottle_provider.sharing.scripts import LINE
from testsupport.sharing.script_replay import changed

from .fleet import Fleet, named
from .store import Store


@pytest.fixture
def client(own_server):
    with redis.Redis.from_url(own_server.url, protocol=2, decode_responses=True) as connected:
        yield connected


def with_own_customers(client, processes, total, request_s, line=LINE):
    """Return a fleet in which each process has a customer of its own, with two connections."""
    fleet = Fleet(client, processes, total, keeps_reserve=False, slots=2, line=line)
    for index in range(processes):
        fleet.flood(f"c{index}", 2, request_s, at=[index])
    return fleet


def measure(fleet, seconds):
    fleet.run(2)
    fleet.forget_results()
    fleet.run(seconds)


@pytest.mark.extended
@pytest.mark.parametrize(("request_s", "seconds"), [(0.1, 2), (0.6, 6)])
def test_with_more_processes_than_slots_each_gets_its_turn(client, request_s, seconds):
    fleet = with_own_customers(client, 48, 8, request_s)
    fleet.run(2)
    before_s = fleet.served_s.total()
    fleet.run(seconds)
    assert 48 == len(fleet.served)
    assert max(fleet.served_s.values()) - min(fleet.served_s.values()) < 3 * request_s
    assert 8 == fleet.most
    assert fleet.served_s.total() - before_s > 0.9 * 8 * seconds


@pytest.mark.extended
def test_control_processes_starve_if_the_order_ignores_what_they_have_used(client):
    by_name = changed(LINE, "format(RANK_FORMAT, node.tag)", "format(RANK_FORMAT, 0)")
    fleet = with_own_customers(client, 48, 8, 0.1, by_name)
    measure(fleet, 2)
    assert len(fleet.served) < 24


@pytest.mark.extended
def test_idle_processes_release_scarce_slots(client):
    fleet = Fleet(client, 60, 10, keeps_reserve=False, slots=2)
    for index in range(60):
        fleet.stream("quiet", 1, 0.05, at=[index], callers=[named(f"c{index}")])
    measure(fleet, 4)
    waits_s = fleet.waits_s()
    assert len(waits_s) > 180
    assert waits_s[len(waits_s) * 95 // 100] < 0.05


@pytest.mark.slow
def test_the_total_holds_while_processes_die_until_few_are_left(client):
    fleet = with_own_customers(client, 40, 12, 0.25)
    fleet.run(2)
    for worker in fleet.workers[:20]:
        fleet.kill(worker)
        fleet.run(0.05)
    assert 12 == fleet.most
    measure(fleet, 2)
    assert fleet.served_s.total() > 0.9 * 12 * 2
    assert 12 == fleet.most


@pytest.mark.extended
def test_a_hundred_processes_keep_the_total_and_the_shares(client):
    weights = {"light": 1, "middle": 2, "heavy": 4}
    fleet = Fleet(client, 100, 133, keeps_reserve=False, slots=2)
    for name, weight in weights.items():
        fleet.flood(name, 200, 0.5, caller=named(name, Limits(weight=weight)))
    measure(fleet, 12)
    assert fleet.most <= 133
    assert fleet.served_s.total() > 0.9 * 133 * 12
    for name, weight in weights.items():
        assert pytest.approx(1.0, abs=0.2) == fleet.served_s[name] * 7 / fleet.served_s.total() / weight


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
