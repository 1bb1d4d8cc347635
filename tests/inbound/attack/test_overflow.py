"""The scheduler's bounds: which requests are rejected or evicted, and which flows are kept."""

import pytest

from ezthrottle_provider.scheduling import State
from testsupport.inbound.scheduler_harness import SchedulerHarness, caller, unverified_caller

# Rejections


def test_a_key_may_have_max_queue_requests_waiting_and_no_more():
    harness = SchedulerHarness(max_queue=3)
    tickets = [harness.submit() for _ in range(5)]
    assert [State.WAITING] * 3 == [ticket.state for ticket in tickets[1:4]]
    assert (State.REJECTED, "max_queue", 3) == (tickets[4].state, tickets[4].reason, tickets[4].position)


def test_a_request_is_rejected_when_it_has_waited_for_max_wait():
    harness = SchedulerHarness(max_wait=10.0)
    harness.submit()
    waiting = harness.submit()
    assert 110.0 == harness.scheduler.next_due()
    assert [] == harness.dispatch(after_s=9.9)
    assert [waiting] == harness.dispatch(after_s=0.1)
    assert (State.REJECTED, "max_wait") == (waiting.state, waiting.reason)


def test_full_queue_evicts_a_flood_request_for_a_quiet_customer():
    harness = SchedulerHarness(max_queue_total=10)
    flood = [harness.submit("flood") for _ in range(11)]
    quiet = harness.submit("quiet")
    assert State.WAITING is quiet.state
    assert (State.REJECTED, "max_queue_total") == (flood[10].state, flood[10].reason)
    assert State.REJECTED is harness.submit("flood").state


@pytest.mark.parametrize("verified_ones_waiting", [0, 1, 80])
def test_full_queue_evicts_unverified_requests_for_a_verified_customer(verified_ones_waiting):
    harness = SchedulerHarness(max_queue_total=200)
    for number in range(300):
        harness.submit(unverified_caller(f"address{number}"))
    for number in range(verified_ones_waiting):
        assert State.WAITING is harness.submit(f"customer{number}").state
    assert State.WAITING is harness.submit("one more").state
    assert 200 == harness.scheduler.backlog.count


def test_full_queue_evicts_requests_across_pools():
    harness = SchedulerHarness(pools={"exports": 1}, max_queue_total=10)
    for number in range(20):
        harness.submit(caller("flood", f"key{number}"), pool="exports")
    harness.submit("quiet")
    assert State.WAITING is harness.submit("quiet").state


def test_draining_rejects_every_waiting_request_once():
    harness = SchedulerHarness()
    tickets = [harness.submit(name) for name in "abcde"]
    harness.scheduler.reject_all(harness.now, "draining")
    assert float("-inf") == harness.scheduler.next_due()
    assert tickets[1:] == harness.dispatch()
    assert {"draining"} == {ticket.reason for ticket in tickets[1:]}
    assert [] == harness.dispatch()


# Eviction of idle flows


@pytest.mark.parametrize("requests", [1, 5])
def test_idle_scheduler_evicts_all_flows(requests):
    harness = SchedulerHarness(slots=8)
    for name in ("a", "b", "c"):
        for ticket in [harness.submit(name) for _ in range(requests)]:
            harness.finish(ticket, 1.0)
    harness.now += 60.0
    for _ in range(10):
        harness.scheduler.evict_idle(harness.now)
    assert [] == harness.table()
    assert not harness.scheduler.evict_idle(harness.now)


def test_one_off_customers_are_evicted_while_others_are_served():
    harness = SchedulerHarness()
    for number in range(2_000):
        harness.finish(harness.submit(f"once{number}"), 0.01)
        harness.now += 0.01
    assert len(harness.table()) < 300


def test_debt_of_a_single_threaded_client_outlives_its_request():
    harness = SchedulerHarness(unit="requests")
    running = harness.submit("busy")
    for _ in range(20):
        harness.submit("busy")
    expensive = harness.submit("debtor", cost_multiplier=10.0)
    order = []
    while running is not None and len(order) < 16:
        order.append(running.customer)
        granted = harness.finish(running)
        if running is expensive:
            harness.submit("debtor")  # its one thread sends again as soon as it is answered
        running = granted[0] if granted else None
    paid_for = order[order.index("debtor") + 1 :]
    assert ["busy"] * 8 == paid_for[:8]
    assert "debtor" in paid_for


def test_keys_with_only_rejected_requests_are_not_kept():
    harness = SchedulerHarness(max_queue_total=10)
    for number in range(11):
        harness.submit(caller(key=f"key{number}"))
    for number in range(1_000):
        assert State.REJECTED is harness.submit(caller(key=f"invented{number}")).state
    assert len(harness.pool.root.children["acme"].sublevel.children) < 100


def test_addresses_with_only_rejected_requests_are_not_kept():
    harness = SchedulerHarness(max_queue_total=10)
    for number in range(11):
        harness.submit(unverified_caller(f"address{number}"))
    for number in range(1_000):
        assert State.REJECTED is harness.submit(unverified_caller(f"invented{number}")).state
    assert len(harness.pool.unverified.children) < 100


# Predictions and sums


def test_the_predicted_wait_is_right_when_costs_are_steady():
    harness = SchedulerHarness(slots=2, max_wait=1_000.0, max_queue=1_000)
    running = [harness.submit("a"), harness.submit("b")]
    for _ in range(200):
        harness.submit("a")
        harness.submit("b")
    for _ in range(100):
        harness.now += 0.1
        running = [granted for ticket in running for granted in harness.finish(ticket)]
    harness.scheduler.max_queue = 100
    rejected = harness.submit("a")  # behind 100 of its own, of which one is served every 0.1 s
    assert State.REJECTED is rejected.state
    assert 10.0 == pytest.approx(rejected.predicted_s, rel=0.3)


def test_request_with_a_long_predicted_wait_is_rejected_on_arrival():
    harness = SchedulerHarness(max_wait=1.0, max_queue=1_000)
    running = [harness.submit("flood")]
    for _ in range(15):
        harness.submit("flood")
    for _ in range(5):
        harness.now += 0.15
        running = [granted for granted in harness.finish(running[0]) if granted.state is State.GRANTED]
    for _ in range(30):
        last = harness.submit("flood")
    assert (State.REJECTED, "predicted_wait") == (last.state, last.reason)
    assert State.WAITING is harness.submit("quiet").state


def test_an_absurd_cost_neither_breaks_the_order_nor_raises():
    harness = SchedulerHarness(slots=2)
    absurd = harness.submit(unverified_caller("absurd"), cost_multiplier=1e6)
    other = harness.submit(unverified_caller("other"))
    waiting = [harness.submit(unverified_caller(name)) for name in ("absurd", "other")]
    harness.finish(absurd, 1e305)
    harness.finish(other, 1.0)
    assert [State.GRANTED] * 2 == [ticket.state for ticket in waiting]
