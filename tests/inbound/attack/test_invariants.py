"""Random histories of a scheduler: after every step all counts can be derived from the tickets, and no slot idles.

Like the gate, the machine calls ``dispatch`` after each step that may have freed something. All times are
passed in. What is checked is written at each invariant; the model keeps nothing but the tickets and the time.
"""

import math

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler, State, finish_fast
from ezthrottle_provider.scheduling.protection.rules import PoolProtection

CUSTOMERS = ("verified1", "verified2", "stranger1", "stranger2")
MAX_QUEUE = 4
MAX_QUEUE_TOTAL = 9
MAX_WAIT_S = 5.0

customers = st.sampled_from(CUSTOMERS)
pools = st.sampled_from(["default", "default", "exports"])


def listed(fifo):
    """The flows of a list, after checking its links."""
    flows = []
    flow = fifo.first
    before = None
    while flow is not None:
        assert flow.fifo is fifo
        assert flow.prev is before
        flows.append(flow)
        before, flow = flow, flow.next
    assert fifo.last is before
    return flows


def queued(leaf):
    """The tickets of a leaf's queue, after checking its links."""
    tickets = []
    ticket = leaf.head
    before = None
    while ticket is not None:
        assert ticket.prev is before
        tickets.append(ticket)
        before, ticket = ticket, ticket.next
    assert leaf.tail is before
    return tickets


class SchedulerMachine(RuleBasedStateMachine):
    """Every call that a scheduler has, in any order that its callers may use."""

    scheduler: Scheduler

    @initialize(
        slots=st.integers(1, 5),
        exports=st.integers(1, 3),
        unit=st.sampled_from(["seconds", "requests"]),
        share=st.sampled_from([0.2, 0.5, 1.0]),
    )
    def begin(self, slots, exports, unit, share):
        self.now = 100.0
        self.scheduler = Scheduler(
            protect=PoolProtection,
            slots=slots,
            pools={"exports": exports},
            max_queue=MAX_QUEUE,
            max_queue_total=MAX_QUEUE_TOTAL,
            max_wait=MAX_WAIT_S,
            unverified_share=share,
            unit=unit,
        )
        self.limits = [Limits(), Limits(weight=4.0), Limits(max_concurrent=1), Limits(rps=2.0, weight=0.5)]
        self.assigned = dict(zip(CUSTOMERS, self.limits, strict=True))
        self.tickets = []
        self.handed_out = []
        self.clocks = {}

    def of(self, state):
        return [ticket for ticket in self.tickets if ticket.state is state]

    def dispatch(self):
        """What the gate does after each step; each ticket is handed out once, and only when it has been settled."""
        for ticket in self.scheduler.dispatch(self.now):
            assert ticket.state in (State.GRANTED, State.REJECTED)
            assert all(ticket is not other for other in self.handed_out)
            self.handed_out.append(ticket)

    # What callers do

    @rule(
        name=customers,
        key=st.sampled_from("ab"),
        priority=st.integers(0, 9),
        pool=pools,
        factor=st.sampled_from([1.0, 1.0, 5.0]),
        then=st.sampled_from(["wait", "wait", "wait", "wait", "force_grant"]),
        tier=st.sampled_from([None, None, 0, 1, 2, 3]),
        times=st.integers(1, 3),
    )
    def submit(self, name, key, priority, pool, factor, then, tier, times):
        if tier is not None:  # the customer was moved to another tier, which the scheduler learns in passing
            self.assigned[name] = self.limits[tier]
        caller = Caller(name, key, name.startswith("verified"), self.assigned[name], priority=priority)
        for _ in range(times):
            ticket = self.scheduler.submit(self.now, caller, RequestClass(key, factor, pool))
            self.tickets.append(ticket)
            if then != "wait" and ticket.state is not State.GRANTED:
                self.scheduler.force_grant(self.now, ticket)
            self.dispatch()

    @precondition(lambda self: self.of(State.GRANTED))
    @rule(data=st.data(), cost=st.sampled_from([None, None, 0.0, 0.5, 3.0]))
    def finish(self, data, cost):
        self.scheduler.finish(self.now, data.draw(st.sampled_from(self.of(State.GRANTED))), cost)
        self.dispatch()

    @precondition(lambda self: any(ticket.on_fast_path for ticket in self.of(State.GRANTED)))
    @rule(data=st.data())
    def finish_without_the_lock(self, data):
        fast = [ticket for ticket in self.of(State.GRANTED) if ticket.on_fast_path]
        assert finish_fast(self.now, data.draw(st.sampled_from(fast)))

    @precondition(lambda self: self.of(State.WAITING))
    @rule(data=st.data())
    def cancel(self, data):
        self.scheduler.cancel(self.now, data.draw(st.sampled_from(self.of(State.WAITING))))
        self.dispatch()

    @precondition(lambda self: any(ticket.holds_slot for ticket in self.of(State.GRANTED)))
    @rule(data=st.data(), penalize=st.booleans())
    def detach(self, data, penalize):
        ticket = data.draw(st.sampled_from([ticket for ticket in self.of(State.GRANTED) if ticket.holds_slot]))
        if penalize:
            self.scheduler.penalize(self.now, ticket, 3.0)
        self.scheduler.detach(self.now, ticket)
        self.dispatch()

    @precondition(lambda self: not all(ticket.holds_slot for ticket in self.of(State.GRANTED)))
    @rule(data=st.data())
    def attach(self, data):
        detached = [ticket for ticket in self.of(State.GRANTED) if not ticket.holds_slot]
        self.scheduler.attach(data.draw(st.sampled_from(detached)))

    @rule(seconds=st.sampled_from([0.0, 0.01, 0.1, 0.5, 1.0, 3.0]))
    def pass_time(self, seconds):
        self.now += seconds
        self.dispatch()

    @rule(
        number=st.integers(0, 3),
        weight=st.sampled_from([0.5, 1.0, 4.0]),
        rps=st.sampled_from([None, 1.0, 10.0]),
        most=st.sampled_from([None, 1, 2]),
    )
    def update(self, number, weight, rps, most):
        limits = self.limits[number]
        limits.weight = weight
        limits.rps = rps
        limits.max_concurrent = most
        self.scheduler.parking.unpark_all()
        self.dispatch()

    @rule(slots=st.integers(1, 5))
    def resize(self, slots):
        self.scheduler.resize({"default": slots})
        self.dispatch()

    @rule()
    def drain(self):
        self.scheduler.reject_all(self.now, "draining")
        self.dispatch()

    @rule()
    def evict_idle(self):
        self.scheduler.evict_idle(self.now)

    # What must hold after every step

    @invariant()
    def backlog_is_in_arrival_order_and_within_max_wait(self):
        if not hasattr(self, "scheduler"):
            return
        waiting = self.scheduler.backlog
        arrivals = []
        ticket = waiting.oldest
        while ticket is not None:
            arrivals.append(ticket)
            ticket = ticket.newer
        assert self.of(State.WAITING) == arrivals
        assert len(arrivals) == waiting.count <= MAX_QUEUE_TOTAL
        assert all(self.now - ticket.submitted_at < MAX_WAIT_S for ticket in arrivals)

    @invariant()
    def every_count_can_be_derived_from_the_tickets(self):
        if not hasattr(self, "scheduler"):
            return
        for pool in self.scheduler.pools.values():
            waiting = [ticket for ticket in self.of(State.WAITING) if ticket.pool is pool]
            running = [ticket for ticket in self.of(State.GRANTED) if ticket.pool is pool]
            assert pool.in_flight == sum(ticket.holds_slot for ticket in running)
            assert set(pool.fast_running) == {ticket for ticket in running if ticket.on_fast_path}
            running = [ticket for ticket in running if not ticket.on_fast_path]  # flows count those that are charged
            assert pool.streams == sum(not ticket.holds_slot for ticket in running)
            for ticket in waiting + running:
                leaf = ticket.flow
                assert leaf.customer.parent.children.get(leaf.customer.id) is leaf.customer
                assert leaf is leaf.customer or leaf.parent.children.get(leaf.id) is leaf
            unverified = [ticket for ticket in waiting + running if not ticket.flow.verified]
            assert pool.unverified_flow.waiting == sum(ticket.state is State.WAITING for ticket in unverified)
            assert pool.unverified_flow.in_flight == sum(
                ticket.state is State.GRANTED and ticket.holds_slot for ticket in unverified
            )
            for level in pool.levels:
                for customer in level.children.values():
                    self._counted(customer, waiting, running, lambda ticket: ticket.flow.customer)
                    leaves = [customer] if customer.sublevel is None else customer.sublevel.children.values()
                    for leaf in leaves:
                        if leaf is not customer:
                            self._counted(leaf, waiting, running, lambda ticket: ticket.flow)
                        mine = [ticket for ticket in waiting if ticket.flow is leaf]
                        assert sorted(mine, key=lambda ticket: -ticket.priority) == queued(leaf)
                        assert len(mine) <= MAX_QUEUE

    @staticmethod
    def _counted(flow, waiting, running, owner):
        mine = [ticket for ticket in running if owner(ticket) is flow]
        assert flow.waiting == sum(owner(ticket) is flow for ticket in waiting)
        assert flow.running == len(mine)
        assert flow.in_flight == sum(ticket.holds_slot for ticket in mine)

    @invariant()
    def active_flows_have_waiting_requests_and_demand_matches_their_weights(self):
        if not hasattr(self, "scheduler"):
            return
        for pool in self.scheduler.pools.values():
            assert (pool.unverified_flow.fifo is not None) == (
                pool.unverified.active_count > 0 and not pool.unverified_flow.parked
            )
            levels = [(level, pool.unverified_flow if level is pool.root else None) for level in pool.levels]
            levels += [
                (flow.sublevel, None)
                for level, _ in levels
                for flow in level.children.values()
                if flow.sublevel is not None
            ]
            for level, group in levels:
                standing = [flow for bucket in level.rounds.values() for flow in listed(bucket)]
                assert level.active_count == len(standing)
                assert all(level.rounds.values())
                assert all(flow.waiting and not flow.parked for flow in standing)
                resting = listed(level.recent) + listed(level.indebted)
                for flow in level.children.values():
                    if not (flow.waiting or flow.running):
                        assert any(flow is other for other in resting)
                    if flow.waiting and not flow.parked:
                        assert any(flow is other for other in standing)
                assert all(flow is group or level.children[flow.id] is flow for flow in standing + resting)
                assert level.demand_count == sum(flow.demand_weight > 0.0 for flow in level.children.values())
                assert math.isclose(
                    level.demand, sum(flow.demand_weight for flow in level.children.values()), abs_tol=1e-9
                )
                assert level.virtual_time >= self.clocks.get(id(level), 0.0)
                self.clocks[id(level)] = level.virtual_time

    @invariant()
    def no_slot_is_free_while_a_request_waits_that_may_have_it(self):
        if not hasattr(self, "scheduler"):
            return
        for pool in self.scheduler.pools.values():
            if pool.in_flight < pool.slots:
                for ticket in self.of(State.WAITING):
                    assert ticket.pool is not pool or not self._may_run(ticket.flow.customer, pool)

    def _may_run(self, customer, pool):
        limits = customer.limits
        held = [ticket for ticket in self.of(State.GRANTED) if ticket.holds_slot and ticket.customer == customer.id]
        if limits.max_concurrent is not None and len(held) >= limits.max_concurrent:
            return False
        rate_limit = customer.rate_limit
        if limits.rps is not None and rate_limit is not None and rate_limit.ready_at(limits.rps) > self.now:
            return False
        slow = customer if customer.verified else pool.unverified_flow
        return not (slow.penalty_until > self.now and slow.in_flight >= pool.penalty_limit)

    @invariant()
    def next_due_is_no_later_than_the_first_timeout(self):
        if not hasattr(self, "scheduler") or not self.of(State.WAITING):
            return
        due = self.scheduler.next_due()
        assert due is not None
        assert due <= min(ticket.submitted_at for ticket in self.of(State.WAITING)) + MAX_WAIT_S

    def teardown(self):
        """In the end everything is given back, and everybody is forgotten."""
        if not hasattr(self, "scheduler"):
            return
        self.every_count_can_be_derived_from_the_tickets()
        for ticket in self.of(State.WAITING):
            self.scheduler.cancel(self.now, ticket)
        for ticket in self.of(State.GRANTED):
            self.scheduler.finish(self.now, ticket)
        self.dispatch()
        self.now += 1_000.0
        for _ in range(60):  # a step forgets some
            self.dispatch()
            self.scheduler.evict_idle(self.now)
        assert [] == [flow for _, flow in self.scheduler.customers()]


@pytest.mark.parametrize("examples", [25, pytest.param(150, marks=pytest.mark.extended)])
def test_any_call_sequence_keeps_counts_consistent_and_no_slot_idle(examples):
    run_state_machine_as_test(
        SchedulerMachine,
        settings=settings(max_examples=examples, stateful_step_count=40, suppress_health_check=[HealthCheck.too_slow]),
    )
