"""A decision costs the same however many customers wait. Waiting ones take little memory, and idle ones none.

Nothing is timed: lines of Python that run, bytes that are allocated, objects that remain.
"""

import tracemalloc

import pytest

from ezthrottle_provider.scheduling import Scheduler, State
from testsupport.helpers import in_own_process, lines_run_by
from testsupport.inbound.clients import ClosedLoop, callers, count_objects, in_batches, one_after_another

pytestmark = [pytest.mark.unit, pytest.mark.slow]

FEW = 10
MANY = 5_000
STEPS = 300


def lines_per_step(loop):
    """How many lines of Python one decision runs, on average."""
    loop.run(STEPS)
    return lines_run_by(lambda: loop.run(STEPS)) / STEPS


class ScanningScheduler:
    """The control: looks at all who wait to find the one who had least."""

    class Ticket:
        def __init__(self, caller):
            self.caller = caller
            self.state = State.WAITING

    def __init__(self):
        self._waiting = []
        self._had = {}
        self._busy = False

    def submit(self, now, caller):
        ticket = self.Ticket(caller)
        if self._busy:
            self._waiting.append(ticket)
        self._busy = True
        return ticket

    def dispatch(self, now):
        least = min(self._waiting, key=lambda ticket: self._had.get(ticket.caller.customer, 0.0))
        self._waiting.remove(least)
        return [least]

    def finish(self, now, ticket, cost):
        self._had[ticket.caller.customer] = self._had.get(ticket.caller.customer, 0.0) + cost


def test_a_decision_runs_as_many_lines_for_five_thousand_customers_as_for_ten():
    few, many = (lines_per_step(ClosedLoop(callers(number))) for number in (FEW, MANY))
    assert many <= 1.2 * few


def test_control_cost_of_a_scanning_scheduler_grows_with_the_customers():
    few, many = (lines_per_step(ClosedLoop(callers(number), scheduler=ScanningScheduler())) for number in (FEW, 500))
    assert many > 2 * few


def bytes_per_waiting_customer():
    customers = callers(MANY)
    tracemalloc.start()
    loop = ClosedLoop(customers)
    allocated, _ = tracemalloc.get_traced_memory()
    assert MANY == loop.scheduler.backlog.count
    return allocated / MANY


def test_a_waiting_customer_takes_at_most_a_kilobyte():
    assert in_own_process(bytes_per_waiting_customer) <= 1_000


def objects_left_by_one_off_customers(verified, size):
    scheduler = Scheduler(slots=8)
    customers = callers(MANY, verified=verified)
    now = in_batches(scheduler, customers[:100], 100.0, size=10)  # what is made once has been made
    before = count_objects(scheduler, now + 60.0, steps=100)
    if size == 1:
        now = one_after_another(scheduler, customers, now + 60.0)
    else:
        now = in_batches(scheduler, customers, now + 60.0, size=size)
    return count_objects(scheduler, now + 60.0, steps=2_000) - before


@pytest.mark.parametrize("verified", [True, False])
@pytest.mark.parametrize("size", [1, pytest.param(1_000, marks=pytest.mark.extended)])
def test_one_off_customers_leave_no_object_behind(verified, size):
    left = in_own_process(objects_left_by_one_off_customers, verified, size)
    assert {} == {kind: number for kind, number in left.items() if number > 20}


def objects_of_active_customers(number):
    scheduler = Scheduler(slots=8)
    before = count_objects()
    kept = [scheduler.submit(100.0, caller) for caller in callers(number)]
    assert number == len(kept)
    return count_objects() - before


def test_control_object_count_includes_active_customers():
    added = in_own_process(objects_of_active_customers, 100)
    assert 100 == added["Flow"] == added["Ticket"]
