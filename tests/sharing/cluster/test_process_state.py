"""``ProcessState`` message by message: charges, slots and outages."""

import pytest
import redis

from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler, State, announced_slots_of, share_of
from ezthrottle_provider.scheduling.protection.rules import PoolProtection
from ezthrottle_provider.scheduling.round_robin import DEMAND_WINDOW_S
from ezthrottle_provider.sharing.exchange.contention import MIN_QUEUED, Contention
from ezthrottle_provider.sharing.exchange.messages import SyncReply
from ezthrottle_provider.sharing.exchange.state import ProcessState

from .mutants import applied
from .store import Lines, Store

PLAIN = Limits()


class TierTotals(Limits):
    """The limits of a shared queue, in which the customer waits."""


def caller_with(limits, customer="acme", key="key"):
    if isinstance(limits, TierTotals):
        return Caller(customer, key, True, PLAIN, tier="free", account_queue=False, tier_limits=limits)
    return Caller(customer, key, True, limits)


@pytest.fixture
def client(server):
    with redis.Redis.from_url(server.url, protocol=2, decode_responses=True) as connected:
        yield connected


class Cluster:
    """A store and processes on a manual clock. A sync takes no time."""

    def __init__(self, client, processes=2, *, slots=4, totals=None, is_contended=True, **options):
        self.now = 1_000.0
        self.store = Store()
        self.lines = Lines(client)
        self.wakeups = []  # as (process, limit), until ``deliver`` is called
        self.schedulers = [Scheduler(protect=PoolProtection, slots=slots, **options) for _ in range(processes)]
        self.states = [
            ProcessState(scheduler, process=f"p{number}", totals=totals)
            for number, scheduler in enumerate(self.schedulers)
        ]
        if is_contended:
            # Most tests are about what processes share after requests have waited, without making any wait.
            for state in self.states:
                state._contention.is_calm = lambda now: False

    def send(self, sync):
        at = round(self.now * 1e6)
        granted, wakeups = (None, []) if sync.line is None else self.lines.call(at, sync.line)
        self.wakeups += wakeups
        return SyncReply(
            tuple(self.store.charge(at, charge) for charge in sync.charges),
            granted,
        )

    def sync(self, *numbers):
        """Sync these processes (default: all) in turn; return the tickets that are granted afterwards."""
        granted = []
        for number in numbers or range(len(self.states)):
            state = self.states[number]
            sync = state.build_request(self.now)
            state.apply_reply(self.now, sync, self.send(sync))
            granted += self.schedulers[number].dispatch(self.now)
        return granted

    def deliver(self):
        """Run the syncs that are urgent or follow a wake-up, until there are none."""
        while True:
            wakeups, self.wakeups = self.wakeups, []
            for state in self.states:
                state.lines.note_wakeups(limit for process, limit in wakeups if process == state.process)
            urgent = [number for number, state in enumerate(self.states) if state.shares.sync_urgent]
            if not urgent:
                return
            self.sync(*urgent)

    def flush(self):
        self.store.flush()
        self.lines.flush()

    def submit(self, number, customer="acme", *, limits=PLAIN, key="key", kind=None):
        caller = caller_with(limits, customer, key)
        ticket = self.schedulers[number].submit(self.now, caller, kind or RequestClass())
        self.schedulers[number].dispatch(self.now)
        return ticket

    def finish(self, number, ticket):
        self.schedulers[number].finish(self.now, ticket)
        return self.schedulers[number].dispatch(self.now)

    def tag(self, number, customer="acme"):
        return self.schedulers[number].pools["default"].root.children[customer].virtual_service


def test_charges_reach_other_processes(client):
    cluster = Cluster(client)
    tickets = [cluster.submit(0), cluster.submit(1)]
    cluster.sync()
    cluster.now += 3.0
    cluster.finish(0, tickets[0])
    cluster.sync(0, 1)
    assert pytest.approx(3.0, abs=0.01) == cluster.tag(1)  # its own request still runs, and is charged nothing yet
    assert cluster.tag(0) == cluster.tag(1)


def accounts_sent(cluster, *, after_s, round_trip_s=0.0):
    """Sync the first process. Return the names in its charge message, or None if it sends none."""
    cluster.now += after_s
    sync = cluster.states[0].build_request(cluster.now)
    cluster.states[0].apply_reply(cluster.now + round_trip_s, sync, cluster.send(sync))
    if not sync.charges:
        return None
    return {account.name for account in sync.charges[0].accounts}


def test_uncharged_customers_are_sent_once_a_second_unless_requests_wait(client):
    cluster = Cluster(client, 1, slots=1)
    cluster.submit(0)
    cluster.sync()
    assert [set(), set(), set(), {"c/acme"}] == [accounts_sent(cluster, after_s=0.25) for _ in range(4)]

    cluster.submit(0, "waiting")
    assert {"c/acme", "c/waiting"} == accounts_sent(cluster, after_s=0.1)


def serve(cluster, costs_s):
    for customer, cost_s in costs_s.items():
        ticket = cluster.submit(0, customer)
        cluster.now += cost_s
        cluster.finish(0, ticket)


@pytest.mark.parametrize(("is_contended", "expected"), [(False, 5), (True, 31)])
def test_calm_process_reports_only_its_heaviest_customers(client, is_contended, expected):
    cluster = Cluster(client, 1, is_contended=is_contended)
    serve(cluster, {**{f"light-{number}": 0.01 for number in range(30)}, "heavy": 0.1})

    sent = accounts_sent(cluster, after_s=0.1)
    assert expected == len(sent)
    assert "c/heavy" in sent


def test_calm_process_reports_the_rest_of_its_ten_heaviest_customers_with_its_next_heartbeat(client):
    cluster = Cluster(client, 1, is_contended=False)
    costs_s = {f"customer-{number}": 0.01 for number in range(10)}
    serve(cluster, costs_s)

    sent = accounts_sent(cluster, after_s=0.1) | accounts_sent(cluster, after_s=1.0)
    assert {f"c/{customer}" for customer in costs_s} == sent


def test_charges_that_a_calm_process_has_not_reported_are_no_debt_later(client):
    cluster = Cluster(client, 1, is_contended=False)
    serve(cluster, {**{f"heavy-{number}": 0.05 for number in range(10)}, "light": 0.01})
    assert "c/light" not in accounts_sent(cluster, after_s=0.1)

    flow = cluster.schedulers[0].pools["default"].root.children["light"]
    assert flow.synced_service == flow.virtual_service


@pytest.mark.parametrize(("waiting", "waited_s", "is_shared"), [(1, 0.01, False), (1, 0.2, True), (5, 0.01, True)])
def test_only_a_lasting_queue_is_shared_between_heartbeats(client, waiting, waited_s, is_shared):
    cluster = Cluster(client, 1, slots=1, is_contended=False)
    cluster.submit(0)
    cluster.sync()
    for _ in range(waiting):
        cluster.submit(0, "waiting")

    assert is_shared == (accounts_sent(cluster, after_s=waited_s) is not None)


@pytest.mark.parametrize(("bursts_at", "calm_from"), [((0.0,), 0.5), ((0.0, 1.5), 3.5), ((0.0, 2.5), 3.0)])
def test_calm_returns_sooner_after_a_single_burst_than_after_repeated_ones(client, bursts_at, calm_from):
    backlog = Cluster(client, 1).schedulers[0].backlog
    contention = Contention(backlog)
    for now in bursts_at:
        backlog.added += MIN_QUEUED
        assert not contention.is_calm(now)

    assert [False, True] == [contention.is_calm(calm_from - 0.01), contention.is_calm(calm_from)]


def test_calm_process_reports_each_charge_of_a_customer_that_waits_elsewhere(client):
    cluster = Cluster(client, 2, slots=1, is_contended=False)
    for _ in range(6):
        cluster.submit(1)
    cluster.sync(1, 0)

    serve(cluster, {"acme": 0.1})
    assert {"c/acme"} == accounts_sent(cluster, after_s=0.1)


def test_calm_process_reports_more_customers_while_requests_wait_elsewhere(client):
    cluster = Cluster(client, 2, slots=1, is_contended=False)
    for _ in range(6):
        cluster.submit(1)
    cluster.sync(1, 0)

    serve(cluster, {f"light-{number}": 0.001 for number in range(30)})
    assert 10 == len(accounts_sent(cluster, after_s=0.1))


def test_slow_replies_do_not_delay_the_heartbeat_of_an_idle_process(client):
    cluster = Cluster(client, 1)
    sent = [accounts_sent(cluster, after_s=0.5, round_trip_s=0.3) for _ in range(5)]
    assert [set(), None, set(), None, set()] == sent


@pytest.mark.parametrize(("limits", "renewals"), [(PLAIN, 0), (TierTotals(max_concurrent=2), 4)])
def test_in_a_very_large_cluster_a_process_sends_only_heartbeats_and_renews_its_leases(client, limits, renewals):
    cluster = Cluster(client, 1)
    cluster.submit(0, limits=limits)
    state = cluster.states[0]
    syncs = []
    for _ in range(4):
        state.processes = 1000
        cluster.now += 0.5
        syncs.append(state.build_request(cluster.now))
        state.apply_reply(cluster.now, syncs[-1], cluster.send(syncs[-1]))
    assert 2 == sum(len(sync.charges) for sync in syncs)
    assert renewals == sum(len(sync.line.reports) for sync in syncs if sync.line)


def test_a_full_message_has_the_largest_charges_and_the_others_follow(client):
    cluster = Cluster(client, 1)
    light = {f"light-{number}": 0.01 for number in range(10)}
    for customer, cost_s in {**light, "heavy": 1.0}.items():
        ticket = cluster.submit(0, customer)
        cluster.now += cost_s
        cluster.finish(0, ticket)

    messages = []
    for _ in range(5):
        cluster.states[0].processes = 2000
        messages.append(accounts_sent(cluster, after_s=1.0))
    assert 5 == len(messages[0])
    assert "c/heavy" in messages[0]
    assert {f"c/{customer}" for customer in light} < set().union(*messages)


def test_tag_keeps_charges_made_during_a_sync(client):
    cluster = Cluster(client)
    here = cluster.submit(0)
    there = cluster.submit(1)
    cluster.sync()
    cluster.now += 1.0
    cluster.finish(1, there)
    cluster.sync(1)
    sync = cluster.states[0].build_request(cluster.now)
    replies = cluster.send(sync)
    cluster.now += 2.0
    cluster.finish(0, here)  # charged while the message is under way
    before = cluster.tag(0)
    cluster.states[0].apply_reply(cluster.now, sync, replies)
    assert cluster.tag(0) == pytest.approx(before + replies.charged[0].tags[0] - sync.charges[0].accounts[0].base)
    cluster.sync(0, 1)
    assert cluster.tag(0) == cluster.tag(1)


def test_resent_charges_are_applied_once(client):
    cluster = Cluster(client, 1)
    ticket = cluster.submit(0)
    cluster.sync()
    cluster.now += 1.0
    cluster.finish(0, ticket)
    lost = cluster.states[0].build_request(cluster.now)
    cluster.send(lost)
    cluster.states[0].record_failure(cluster.now)
    again = cluster.states[0].build_request(cluster.now)
    assert lost.charges == again.charges
    cluster.states[0].apply_reply(cluster.now, again, cluster.send(again))
    cluster.sync()
    assert pytest.approx(1.0) == cluster.store.charge(round(cluster.now * 1e6), again.charges[0]).tags[0]


def test_tags_are_restored_after_a_flush(client):
    cluster = Cluster(client)
    tickets = [cluster.submit(0), cluster.submit(1)]
    cluster.sync()
    cluster.now += 2.0
    for number, ticket in enumerate(tickets):
        cluster.finish(number, ticket)
    cluster.sync()
    cluster.now += 1.0
    cluster.sync()
    before = cluster.tag(0)
    cluster.store.flush()
    cluster.sync()
    cluster.sync()
    assert pytest.approx(before) == cluster.store._pools["default"].tags["c/acme"]
    assert pytest.approx(before) == cluster.tag(0)
    assert cluster.tag(0) == cluster.tag(1)


def test_joining_raises_the_tag_only_of_an_idle_customer(client):
    cluster = Cluster(client, 2, slots=1)
    first = cluster.submit(0, "busy")
    cluster.sync()
    for _ in range(4):
        cluster.now += 1.0
        cluster.finish(0, first)
        first = cluster.submit(0, "busy")
        cluster.sync()
    at_home = cluster.tag(0, "busy")
    cluster.schedulers[1].pools["default"].root.virtual_time = at_home + 50.0  # this process served others for longer
    cluster.submit(1, "busy")
    cluster.submit(1, "new")
    cluster.sync(1)
    assert cluster.tag(1, "busy") < at_home + 10.0
    assert pytest.approx(at_home + 50.0) == cluster.tag(1, "new")


def test_concurrency_limit_holds_while_slots_move_between_processes(client):
    cluster = Cluster(client, 2)
    capped = TierTotals(max_concurrent=3)
    tickets = [cluster.submit(number, limits=capped) for number in (0, 0, 0, 0, 1, 1)]
    assert {State.WAITING} == {ticket.state for ticket in tickets}
    for _ in range(3):
        cluster.sync()
    running = [ticket for ticket in tickets if ticket.state is State.GRANTED]
    assert 3 == len(running)
    for _ in range(12):
        cluster.now += 0.3
        mine = [ticket for ticket in tickets if ticket.state is State.GRANTED]
        assert len(mine) <= 3
        if mine:
            cluster.finish(int(mine[0] in tickets[4:]), mine[0])
        cluster.sync()
        cluster.sync()
    assert {State.FINISHED} == {ticket.state for ticket in tickets}


def test_control_concurrency_limit_is_exceeded_without_sharing():
    capped = TierTotals(max_concurrent=3)
    schedulers = [Scheduler(protect=PoolProtection, slots=4), Scheduler(protect=PoolProtection, slots=4)]
    caller = caller_with(capped)
    assert 6 == sum(s.submit(0.0, caller).state is State.GRANTED for s in schedulers for _ in range(4))


def test_no_request_starts_on_an_expired_lease(client):
    cluster = Cluster(client, 1)
    capped = TierTotals(max_concurrent=2)
    ticket = cluster.submit(0, limits=capped)
    cluster.sync()
    assert State.GRANTED is ticket.state
    cluster.now += 10.0  # it was stopped
    late = cluster.submit(0, limits=capped)
    assert State.WAITING is late.state
    cluster.sync()
    assert State.GRANTED is late.state


def test_pool_total_holds_across_processes(client):
    cluster = Cluster(client, 2, slots=4, totals={"default": 5})
    tickets = [cluster.submit(number) for number in (0, 0, 0, 0, 1, 1, 1, 1)]
    for _ in range(4):
        cluster.sync()
    assert 5 == sum(ticket.state is State.GRANTED for ticket in tickets)
    assert 5 == announced_slots_of(cluster.schedulers[0].pools["default"])


def test_fallback_process_keeps_its_share_and_rejoins_within_the_limit(client):
    cluster = Cluster(client, 2)
    capped = TierTotals(max_concurrent=4)
    cluster.submit(0, limits=capped)
    cluster.submit(1, limits=capped)
    cluster.sync()
    cluster.sync()
    state = cluster.states[0]
    state.record_failure(cluster.now)
    tickets = [cluster.submit(0, limits=capped) for _ in range(5)]
    assert state.alone
    assert 2 == cluster.schedulers[0].pools["default"].in_flight  # the one that ran, and one more
    assert 1 == sum(ticket.state is State.GRANTED for ticket in tickets)
    cluster.sync(0)
    assert not state.alone
    for _ in range(4):
        cluster.sync()
    assert sum(s.pools["default"].in_flight for s in cluster.schedulers) <= 4


def test_announced_slots_and_share_cover_all_processes(client):
    cluster = Cluster(client, 2, slots=4)
    cluster.submit(0, "acme")
    cluster.submit(1, "other")
    cluster.sync()
    cluster.sync()
    pool = cluster.schedulers[0].pools["default"]
    flow = pool.root.children["acme"]
    assert 8 == announced_slots_of(pool)
    assert 0.5 == share_of(pool, flow)


def test_starved_customer_runs_after_half_of_max_wait(client):
    cluster = Cluster(client, 2, slots=1, max_wait=10.0)
    mine = cluster.submit(0, "near")
    cluster.submit(1, "far")
    cluster.sync()
    waiting = cluster.submit(0, "far")
    next_one = cluster.submit(0, "near")
    flow = cluster.schedulers[0].pools["default"].root.children["far"]
    flow.parent.charge_remote(flow, 1_000.0)  # it used that much elsewhere
    cluster.now += 1.0
    cluster.finish(0, mine)
    assert (State.WAITING, State.GRANTED) == (waiting.state, next_one.state)
    again = cluster.submit(0, "near")
    cluster.now += 5.0
    cluster.finish(0, next_one)
    assert (State.GRANTED, State.WAITING) == (waiting.state, again.state)


def test_one_served_request_does_not_postpone_starvation_relief(client):
    cluster = Cluster(client, 2, slots=1, max_wait=10.0)
    mine = cluster.submit(0, "near")
    cluster.submit(1, "far")
    cluster.sync()
    turn = cluster.submit(0, "far")
    waiting = cluster.submit(0, "far")
    cluster.now += 4.0
    cluster.finish(0, mine)  # nobody else is there
    assert (State.GRANTED, State.WAITING) == (turn.state, waiting.state)
    flow = cluster.schedulers[0].pools["default"].root.children["far"]
    flow.parent.charge_remote(flow, 1_000.0)  # it used that much elsewhere
    near = cluster.submit(0, "near")
    cluster.finish(0, turn)
    again = cluster.submit(0, "near")
    cluster.now += 2.0
    cluster.finish(0, near)
    assert (State.GRANTED, State.WAITING) == (waiting.state, again.state)


def test_idle_pool_is_synced_at_once_after_a_failure(client):
    cluster = Cluster(client)
    cluster.sync()
    assert not cluster.states[0].build_request(cluster.now).charges  # a second has not passed
    cluster.states[0].record_failure(cluster.now)
    assert ["default"] == [charge.pool for charge in cluster.states[0].build_request(cluster.now).charges]


# -- slots ------------------------------------------------------------------------------------------------------------

# Runs a test with a limit of 3 on a pool, and on a tier.
each_limit = pytest.mark.parametrize(
    ("totals", "limits"), [({"default": 3}, PLAIN), (None, TierTotals(max_concurrent=3))], ids=["total", "tier"]
)


def running(cluster):
    return [scheduler.pools["default"].in_flight for scheduler in cluster.schedulers]


def pass_time(cluster, seconds, *numbers):
    """Let time pass, with the syncs of these processes."""
    for _ in range(round(seconds / 0.1)):
        cluster.now += 0.1
        cluster.sync(*numbers)


def saturated_cluster(client, totals, limits):
    """Two processes that share a limit of 3: all of it runs in one, and the other has a backlog of as many."""
    cluster = Cluster(client, 2, totals=totals, max_wait=10.0)
    here = [cluster.submit(0, limits=limits) for _ in range(3)]
    cluster.deliver()
    for _ in range(3):
        cluster.submit(1, limits=limits)
    cluster.deliver()
    pass_time(cluster, 0.6)
    assert [3, 0] == running(cluster)
    return cluster, here


def first_to_start(client, *, weight):
    """Return who gets a freed slot: the customer that has used it for 2 s, or one that has used 1 s elsewhere."""
    cluster = Cluster(client, 2, totals={"default": 1})
    limits = Limits(weight=weight)
    far = cluster.submit(1, "far")
    cluster.deliver()
    near = cluster.submit(0, "near", limits=limits)
    waiting = [cluster.submit(0, "near", limits=limits), cluster.submit(1, "far")]
    cluster.deliver()
    for number, ticket, seconds in ((1, far, 1.0), (0, near, 2.0)):
        assert State.GRANTED is ticket.state
        pass_time(cluster, seconds)
        cluster.finish(number, ticket)
        cluster.deliver()
    return [ticket.caller.customer for ticket in waiting if ticket.state is State.GRANTED]


@pytest.mark.parametrize(("weight", "expected"), [(1.0, "far"), (4.0, "near")])
def test_freed_slot_goes_to_the_customer_that_has_used_least_for_its_weight(client, weight, expected):
    assert [expected] == first_to_start(client, weight=weight)


def test_control_weight_gains_nothing_if_the_line_ignores_it(client):
    with applied("line_ignores_weights"):
        assert ["far"] == first_to_start(client, weight=4.0)


def test_weights_hold_in_a_process_that_runs_the_whole_total(client):
    cluster = Cluster(client, 1, slots=1, totals={"default": 1}, max_wait=60.0)
    plans = {"pro": Limits(weight=10.0), "free": PLAIN}
    tickets = [cluster.submit(0, name, limits=limits) for name, limits in plans.items() for _ in range(55)]
    for _ in range(55):
        cluster.deliver()
        pass_time(cluster, 0.2)
        cluster.finish(0, next(ticket for ticket in tickets if ticket.state is State.GRANTED))
    assert pytest.approx(5, abs=1) == sum(ticket.state is State.FINISHED for ticket in tickets[55:])


@pytest.mark.parametrize(("totals", "limits"), [({"default": 50}, PLAIN), (None, TierTotals(max_concurrent=50))])
def test_limit_that_is_far_from_full_costs_no_round_trip(client, totals, limits):
    cluster = Cluster(client, 2, totals=totals)
    tickets = [cluster.submit(number, limits=limits) for number in (0, 1)]
    cluster.deliver()
    for _ in range(50):
        pass_time(cluster, 0.1)
        for number in (0, 1):
            cluster.finish(number, tickets[number])
            tickets[number] = cluster.submit(number, limits=limits)
            assert State.GRANTED is tickets[number].state
            assert not cluster.states[number].shares.sync_urgent


def running_after_a_recall(client, totals, limits):
    """Return what runs once a process wants the whole limit, of which another, idle one keeps spare slots."""
    cluster = Cluster(client, 2, totals=totals)
    ticket = cluster.submit(0, limits=limits)
    cluster.deliver()
    cluster.finish(0, ticket)
    for _ in range(3):
        cluster.submit(1, limits=limits)
    cluster.deliver()
    return running(cluster)


@each_limit
def test_spare_slots_are_returned_as_soon_as_a_request_waits_elsewhere(client, totals, limits):
    assert [0, 3] == running_after_a_recall(client, totals, limits)


def test_control_lease_dropped_without_release_blocks_other_processes(client):
    with applied("drops_lease_without_release"):
        assert [0, 1] == running_after_a_recall(client, None, TierTotals(max_concurrent=3))


def test_control_spare_slots_that_are_not_recalled_block_other_processes(client):
    with applied("spare_slots_are_not_recalled"):
        assert [0, 1] == running_after_a_recall(client, {"default": 3}, PLAIN)


@each_limit
def test_idle_lease_is_released(client, totals, limits):
    cluster = Cluster(client, 1, totals=totals)
    ticket = cluster.submit(0, limits=limits)
    cluster.deliver()
    cluster.finish(0, ticket)
    assert cluster.states[0].lines.has_leases
    pass_time(cluster, DEMAND_WINDOW_S + 0.2)
    assert not cluster.states[0].lines.has_leases


@each_limit
def test_slots_of_a_silent_process_come_back_within_two_seconds(client, totals, limits):
    cluster, _ = saturated_cluster(client, totals, limits)
    pass_time(cluster, 1.4, 1)
    assert 0 == running(cluster)[1]
    pass_time(cluster, 0.5, 1)
    assert 3 == running(cluster)[1]


@each_limit
def test_process_that_was_frozen_starts_nothing_until_the_limit_has_room(client, totals, limits):
    cluster, here = saturated_cluster(client, totals, limits)
    for _ in range(3):
        cluster.submit(0, limits=limits)
    pass_time(cluster, 2.0, 1)
    for left, ticket in zip((2, 1, 0), here, strict=True):
        cluster.finish(0, ticket)
        cluster.deliver()
        pass_time(cluster, 0.2)
        assert [left, 3] == running(cluster)


@each_limit
def test_turn_without_a_wakeup_arrives_with_the_next_sync(client, totals, limits):
    cluster, here = saturated_cluster(client, totals, limits)
    cluster.finish(0, here[0])
    cluster.sync(0)
    cluster.now += 0.12
    assert cluster.states[1].due_at() <= cluster.now
    cluster.sync(1)
    assert [2, 1] == running(cluster)


@each_limit
def test_turn_in_a_lost_reply_is_granted_again(client, totals, limits):
    cluster, here = saturated_cluster(client, totals, limits)
    cluster.finish(0, here[0])
    cluster.sync(0)
    cluster.now += 0.12
    cluster.send(cluster.states[1].build_request(cluster.now))
    fail(cluster, 1)
    assert [2, 0] == running(cluster)
    cluster.now += 0.25
    cluster.sync(1)
    cluster.deliver()
    assert [2, 1] == running(cluster)


def running_after_an_overtaken_message(client):
    """Return what runs after a message from before a grant has reached Redis late."""
    cluster = Cluster(client, 2, totals={"default": 3})
    cluster.submit(0)
    late = cluster.states[0].build_request(cluster.now)
    for number in (0, 0, 1, 1, 1):
        cluster.submit(number)
    cluster.sync(0, 1)
    cluster.send(late)
    cluster.sync(1)
    return running(cluster)


def test_overtaken_message_frees_no_slot(client):
    assert [3, 0] == running_after_an_overtaken_message(client)


def test_control_limit_is_exceeded_if_an_overtaken_message_counts(client):
    with applied("overtaken_messages_count"):
        assert sum(running_after_an_overtaken_message(client)) > 3


def test_process_is_calm_after_its_total_was_removed_during_a_sync(client):
    cluster = Cluster(client, 2, totals={"default": 3})
    ticket = cluster.submit(0)
    cluster.deliver()
    cluster.finish(0, ticket)
    for _ in range(3):
        cluster.submit(1)
    cluster.sync(1)

    state = cluster.states[0]
    sync = state.build_request(cluster.now)
    cluster.schedulers[0].share_limits({})
    state.apply_reply(cluster.now, sync, cluster.send(sync))
    pass_time(cluster, 0.5)
    assert not state.shares.sync_urgent


# -- limits during outages and after data loss ------------------------------------------------------------------------


def fail(cluster, *numbers):
    """Let a sync of these processes (default: all) fail."""
    for number in numbers or range(len(cluster.states)):
        cluster.states[number].record_failure(cluster.now)
        cluster.schedulers[number].dispatch(cluster.now)


def stay_down(cluster, seconds):
    """Let time pass in which all syncs fail."""
    fail(cluster)
    for _ in range(round(seconds / 0.1)):
        cluster.now += 0.1
        fail(cluster)


@each_limit
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_limit_holds_after_a_flush_in_any_sync_order(client, totals, limits, order):
    cluster, here = saturated_cluster(client, totals, limits)
    cluster.flush()
    for _ in range(20):
        pass_time(cluster, 0.1, *order)
        assert [3, 0] == running(cluster)
    for ticket in here:
        cluster.finish(0, ticket)
    cluster.deliver()
    assert [0, 3] == running(cluster)


def test_control_limit_is_exceeded_after_a_flush_that_goes_unnoticed(client):
    with applied("data_loss_goes_unnoticed"):
        cluster, _ = saturated_cluster(client, {"default": 3}, PLAIN)
    cluster.flush()
    pass_time(cluster, 0.1, 1, 0)
    assert [3, 3] == running(cluster)


@each_limit
def test_limit_holds_after_a_flush_in_a_process_that_has_not_used_it_before(client, totals, limits):
    cluster = Cluster(client, 2, totals=totals)
    for _ in range(3):
        cluster.submit(0, limits=limits)
    pass_time(cluster, 1.0)
    cluster.flush()
    for _ in range(3):
        cluster.submit(1, limits=limits)
    cluster.deliver()
    for _ in range(20):
        pass_time(cluster, 0.1, 1, 0)
        assert [3, 0] == running(cluster)


@each_limit
def test_limit_holds_after_a_failover_if_the_first_caller_has_seen_a_lost_call(client, totals, limits):
    cluster = Cluster(client, 2, totals=totals)
    ticket = cluster.submit(0, limits=limits)
    cluster.deliver()
    cluster.finish(0, ticket)
    pass_time(cluster, 3.0)
    replica = cluster.lines.snapshot()
    for _ in range(3):
        cluster.submit(0, limits=limits)
    cluster.deliver()
    for _ in range(3):
        cluster.submit(1, limits=limits)
    cluster.deliver()

    cluster.lines.restore(replica)
    for _ in range(20):
        pass_time(cluster, 0.1, 1, 0)
        assert [3, 0] == running(cluster)


@each_limit
def test_limit_holds_for_a_backlog_through_an_outage_with_data_loss(client, totals, limits):
    cluster, here = saturated_cluster(client, totals, limits)
    stay_down(cluster, 2.0)
    assert [3, 0] == running(cluster)
    cluster.flush()
    pass_time(cluster, 0.3, 1)  # the other comes back later
    assert cluster.states[1].alone
    assert [3, 0] == running(cluster)
    pass_time(cluster, 1.0)
    assert [3, 0] == running(cluster)
    assert not any(state.alone for state in cluster.states)
    for ticket in here:
        cluster.finish(0, ticket)
    cluster.deliver()
    assert [0, 3] == running(cluster)


@each_limit
def test_limit_holds_if_the_first_sync_after_rejoining_fails_too(client, totals, limits):
    cluster, _ = saturated_cluster(client, totals, limits)
    fail(cluster, 1)
    cluster.now += 0.25
    cluster.sync()
    stay_down(cluster, 1.0)
    assert [3, 0] == running(cluster)


@each_limit
def test_customer_gets_its_whole_limit_in_one_process_within_half_a_second_of_an_outage(client, totals, limits):
    cluster = Cluster(client, 3, totals=totals)
    pass_time(cluster, 1.1)
    fail(cluster)
    for _ in range(4):
        cluster.submit(0, limits=limits)
    assert [1, 0, 0] == running(cluster)
    stay_down(cluster, 0.5)
    assert [3, 0, 0] == running(cluster)


def test_backlog_of_another_customer_keeps_nobody_waiting_in_an_outage(client):
    cluster, _ = saturated_cluster(client, {"default": 3}, PLAIN)
    fail(cluster)
    quiet = cluster.submit(1, "quiet")
    stay_down(cluster, 0.5)
    assert State.GRANTED is quiet.state
    assert [3, 1] == running(cluster)


def test_customer_gets_its_whole_rate_in_one_process_in_an_outage(client):
    cluster = Cluster(client, 4)
    pass_time(cluster, 1.1)
    fail(cluster)
    paced = Limits(rps=10.0)
    for _ in range(20):
        cluster.now += 0.101
        ticket = cluster.submit(0, limits=paced)
        assert State.GRANTED is ticket.state
        cluster.finish(0, ticket)


@each_limit
def test_the_first_process_to_rejoin_leaves_room_for_what_the_others_run(client, totals, limits):
    cluster = Cluster(client, 2, totals=totals)
    pass_time(cluster, 1.1)
    stay_down(cluster, 2.0)
    tickets = [cluster.submit(1, limits=limits) for _ in range(2)]
    cluster.flush()

    # The second process reaches Redis half a second after the first.
    pass_time(cluster, 0.5, 0)
    pass_time(cluster, 0.6)
    assert [False, True] == [state.alone for state in cluster.states]
    for _ in range(3):
        cluster.submit(0, limits=limits)
    pass_time(cluster, 0.1)
    assert [1, 2] == running(cluster)

    for ticket in tickets:
        cluster.finish(1, ticket)
    pass_time(cluster, 0.5)
    assert [3, 0] == running(cluster)


@each_limit
def test_backlog_gets_an_equal_part_after_half_of_max_wait(client, totals, limits):
    cluster, _ = saturated_cluster(client, totals, limits)
    stay_down(cluster, 4.9)
    assert [3, 0] == running(cluster)
    stay_down(cluster, 0.2)
    assert [3, 1] == running(cluster)


@each_limit
def test_processes_rejoin_at_once_after_a_short_outage(client, totals, limits):
    cluster, here = saturated_cluster(client, totals, limits)
    fail(cluster)
    cluster.now += 0.3
    cluster.sync()
    assert not any(state.alone for state in cluster.states)
    cluster.finish(0, here[0])
    cluster.deliver()
    assert [2, 1] == running(cluster)


def test_a_key_of_an_address_that_is_verified_and_unverified_is_named_once():
    scheduler = Scheduler(slots=1)
    state = ProcessState(scheduler, process="p")
    for is_verified in (False, True):
        for key in ("one", "two") * 2:
            scheduler.submit(0.0, Caller("ip:192.0.2.1", key, is_verified, Limits()))
    for ticket in scheduler.backlog.tickets():
        scheduler.force_grant(0.1, ticket)

    names = [account.name for account in state.build_request(0.1).charges[0].accounts]
    assert 1 == names.count("k/ip:192.0.2.1/two")
