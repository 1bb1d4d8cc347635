"""The rules of the windows at the database, one by one. The test says how long each statement takes."""

from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.scheduling import Caller, Limits
from ezthrottle_provider.scheduling.protection.app_pool_waits import AppPoolWaits
from ezthrottle_provider.scheduling.protection.database.crowding import Crowding
from ezthrottle_provider.scheduling.protection.database.neighbours import Neighbours
from ezthrottle_provider.scheduling.protection.database.statement_time import StatementTime
from ezthrottle_provider.scheduling.protection.database.window import CustomerWindow
from ezthrottle_provider.scheduling.protection.database.witnesses import Hearing, Strain

USUAL_S = 0.05
TICK_S = 0.1


def caller(name):
    return Caller(name, f"key-of-{name}", True, Limits())


ACME = caller("acme")


class Worker:
    """Requests of ``acme`` run until the test ends them. In each tick, a quiet customer has one."""

    def __init__(self, *, calm_s=5.0):
        self.now = 0.0
        self.waits = AppPoolWaits()
        self.crowding = Crowding(self.now, self.waits)
        self.running = []
        self._numbers = count()
        self.run(calm_s)

    def start(self, who, route, *, is_in_statement=True):
        request = StatementTime()
        self.crowding.note_start(self.now, request, who, route)
        if is_in_statement:
            self.crowding.note_statement(request, request)
            request.begin(self.now)
        return request

    def end(self, request, after_s=0.0):
        if request.running:
            request.end(self.now + after_s)
        self.crowding.note_end(self.now + after_s, request, has_failed=False)

    def fill(self, route, wanted, **options):
        """Start requests of ``acme`` until so many run, as far as it may. Return how many run."""
        while len(self.running) < wanted and self.crowding.admits(self.now, ACME, route):
            self.running.append(self.start(ACME, route, **options))
        return len(self.running)

    def end_oldest(self, number=1):
        for _ in range(number):
            self.end(self.running.pop(0))

    def run(self, seconds, *, quiet_s=lambda running: USUAL_S, meanwhile=lambda: None):
        for _ in range(round(seconds / TICK_S)):
            if quiet_s is not None:
                quiet = self.start(caller(f"quiet-{next(self._numbers) % 5}"), "/items")
                self.end(quiet, quiet_s(len(self.running)))
            self.now += TICK_S
            self.crowding.tick(self.now)
            meanwhile()

    def export(self, seconds, wanted=40, **options):
        """Keep exports running, of which one ends in each tick. Return the most that have run at the end of a tick."""
        seen = []

        def replace_one():
            self.end_oldest(min(1, len(self.running)))
            seen.append(self.fill("/export", wanted))

        self.run(seconds, meanwhile=replace_one, **options)
        return max(seen)


def shared_by(cores):
    return lambda running: USUAL_S * max(1.0, (running + 1) / cores)


def test_a_customer_begins_with_a_small_window_which_is_smaller_in_a_fleet():
    assert 3 == Worker().fill("/export", 40)

    worker = Worker()
    worker.crowding.processes = 8
    assert 1 == worker.fill("/export", 40)


def test_a_page_of_eight_quick_requests_starts_at_once():
    worker = Worker()
    worker.crowding.processes = 8
    assert 8 == worker.fill("/items", 40)


def neighbours(number):
    memory = memoryview(bytearray(Neighbours.MEMORY_SIZE))
    workers = [Worker() for _ in range(number)]
    for row, worker in enumerate(workers):
        worker.crowding.processes = number
        worker.crowding.neighbours = Neighbours(memory, row=row, workers=number)
    return workers


def test_a_page_is_counted_over_the_workers_of_a_server():
    first, second, third = neighbours(3)
    assert [5, 3, 1] == [first.fill("/items", 5), second.fill("/items", 40), third.fill("/items", 1)]

    first.end_oldest(5)
    assert 5 == third.fill("/items", 40)


def test_the_page_of_a_worker_that_has_died_stops_counting():
    dead, living = neighbours(2)
    dead.fill("/items", 8)
    living.run(2.5)
    assert 8 == living.fill("/items", 40)


@pytest.mark.parametrize("is_shared", [True, False])
def test_a_worker_without_witnesses_hears_those_of_its_neighbour(is_shared):
    busy, other = neighbours(2)
    if not is_shared:
        busy.crowding.neighbours = None
    for _ in range(40):
        other.run(TICK_S, quiet_s=lambda running: 4 * USUAL_S)
        busy.export(TICK_S, quiet_s=None)
    assert is_shared == (len(busy.running) < 4)


def test_a_cut_while_nothing_runs_is_judged_like_any_other():
    window = CustomerWindow(4.0)
    slow = Hearing(Strain.SLOW, 1.0, 0.1, 0.0)
    window.cut(0.0, 4.0, slow.slowdown, is_running=False)
    assert [False, True] == [window.judge_cut(now, 2.0, slow, slow) for now in (0.1, 4.0)]
    assert 4.0 == window.size


def test_a_page_passes_the_exports_of_its_customer():
    worker = Worker()
    worker.fill("/export", 40)
    assert worker.crowding.admits(worker.now, ACME, "/items")


def test_a_customer_that_is_alone_is_not_held_back():
    assert 40 == Worker(calm_s=0).fill("/export", 40)

    worker = Worker()
    worker.end(worker.start(ACME, "/items"), USUAL_S)
    worker.run(61, quiet_s=None)
    assert 40 == worker.fill("/export", 40)


def test_requests_that_turn_out_not_to_use_the_database_are_not_counted():
    worker = Worker()
    worker.run(0.5, meanwhile=lambda: worker.fill("/poll", 500, is_in_statement=False))
    assert 500 == len(worker.running)


def test_the_window_opens_within_seconds_while_the_others_are_quick():
    worker = Worker()
    worker.run(3.5, meanwhile=lambda: worker.fill("/export", 40))
    assert 40 == len(worker.running)
    assert [] == worker.crowding.crowders(worker.now)


def send_burst(worker, *, connections):
    """Let 300 exports start as they may for ten seconds, and wait for so many connections. Return how many run."""

    def start_more():
        worker.fill("/export", min(connections, 300))
        before = len(worker.running)
        worker.fill("/export", 300, is_in_statement=False)
        for request in worker.running[before:]:
            worker.waits.begin(worker.now, request, ACME, "/export")

    worker.run(10, meanwhile=start_more)
    return len(worker.running)


def test_a_window_stops_growing_at_a_long_line_at_the_pool_and_grows_again_without_it():
    worker = Worker()
    assert 15 + 32 <= send_burst(worker, connections=15) <= 15 + 45

    for request in worker.running:
        worker.waits.end(worker.now, request)
    assert 300 == send_burst(worker, connections=300)


def test_a_long_line_does_not_keep_the_customers_other_routes_waiting():
    worker = Worker()
    send_burst(worker, connections=15)
    worker.run(0.5, meanwhile=lambda: worker.fill("/report", len(worker.running) + 1))
    assert worker.crowding.admits(worker.now, ACME, "/report")


def test_a_new_workers_first_requests_do_not_decide_what_is_usual():
    worker = Worker(calm_s=0)
    worker.run(TICK_S, quiet_s=lambda running: 0.001)
    worker.run(6, meanwhile=lambda: worker.fill("/export", 40))
    assert 40 == len(worker.running)


def test_the_window_settles_where_the_others_become_slow():
    worker = Worker()
    worker.export(10, quiet_s=shared_by(8))
    assert 7 <= worker.export(30, quiet_s=shared_by(8)) <= 20
    assert [("acme", "/export")] == [(one.customer, one.route) for one in worker.crowding.crowders(worker.now)]
    assert not worker.crowding.holds_without_evidence(worker.now, ACME)


def test_a_cut_that_does_not_help_is_undone_and_proves_nothing():
    worker = Worker()
    worker.export(1)
    before = len(worker.running)
    worker.export(2, quiet_s=lambda running: 3 * USUAL_S)
    assert len(worker.running) < before
    assert worker.crowding.holds_without_evidence(worker.now, ACME)

    assert 40 == worker.export(15, quiet_s=lambda running: 3 * USUAL_S)
    assert [] == worker.crowding.crowders(worker.now)


def test_a_hiccup_cuts_no_window():
    worker = Worker()
    worker.export(1)
    worker.export(0.3, quiet_s=lambda running: 6 * USUAL_S)
    assert 40 == worker.export(4)
    assert [] == worker.crowding.crowders(worker.now)


def test_a_steady_customer_is_not_cut_when_the_database_becomes_slower_for_everybody():
    worker = Worker()
    worker.export(15, wanted=12)
    for _ in range(50):
        assert 12 == worker.export(TICK_S, wanted=12, quiet_s=lambda running: 3 * USUAL_S)


def test_quick_requests_that_stop_coming_back_get_no_successors():
    worker = Worker()
    for _ in range(40):
        worker.fill("/items", len(worker.running) + 1)
        worker.run(0.5)
    assert 2 == len(worker.running)
    assert worker.crowding.holds_without_evidence(worker.now - 0.5, ACME)

    worker.end_oldest()
    assert worker.crowding.admits(worker.now, ACME, "/items")


def test_one_slow_request_on_a_quick_route_stops_no_other():
    worker = Worker()
    worker.fill("/items", 1)
    worker.run(5)
    assert worker.crowding.admits(worker.now, ACME, "/items")


def test_a_keys_first_requests_count_for_the_customer_that_it_turns_out_to_have():
    worker = Worker()
    unnamed = Caller("ip:192.0.2.1", ACME.key, True, Limits(), is_anonymous=True)
    for _ in range(3):
        worker.start(unnamed, "/export")
    assert not worker.crowding.admits(worker.now, ACME, "/export")


def test_statements_that_overlap_count_once():
    time = StatementTime()
    time.begin(1.0)
    time.begin(2.0)
    time.end(3.0)
    assert 3.0 == time.total_s(4.0)
    time.end(5.0)
    assert 4.0 == time.total_s(9.0)


def test_what_is_kept_of_customers_is_bounded():
    worker = Worker()
    for number in range(2_000):
        who = caller(f"customer-{number}")
        for request in [worker.start(who, f"/route/{number}") for _ in range(3)]:
            worker.end(request, USUAL_S)
    worker.run(TICK_S)
    assert len(vars(worker.crowding)["_customers"]) <= 32
    assert len(vars(worker.crowding)["_routes"]) <= 512


STEP = st.tuples(
    st.sampled_from(["start", "start", "end", "tick"]),
    st.sampled_from(["a", "b", "c"]),
    st.sampled_from(["/items", "/export"]),
    st.sampled_from([0.0, 0.01, 0.3, 5.0]),
    st.booleans(),
)


@given(st.lists(STEP, max_size=120))
@pytest.mark.slow
def test_whatever_has_happened_a_customer_that_runs_nothing_may_start_after_a_rest(steps):
    worker = Worker(calm_s=0.5)
    for action, name, route, seconds, is_named in steps:
        who = caller(name) if is_named else Caller("ip:192.0.2.1", f"key-of-{name}", False, Limits())
        if action == "start" and worker.crowding.admits(worker.now, who, route):
            worker.running.append(worker.start(who, route))
        elif action == "end" and worker.running:
            worker.end_oldest()
        worker.now += seconds
        if action == "tick":
            worker.crowding.tick(worker.now)

    worker.end_oldest(len(worker.running))
    worker.run(5.1, quiet_s=None)
    for name in "abc":
        assert worker.crowding.admits(worker.now, caller(name), "/export")


@pytest.mark.parametrize("weight", [0.1, 0.5])
def test_a_request_counts_by_the_part_of_its_time_that_it_spends_in_statements(weight):
    worker = Worker()
    request = worker.start(ACME, "/report")
    request.end(worker.now + 10 * weight)
    worker.end(request, 10.0)
    assert pytest.approx(3 / weight, abs=1) == worker.fill("/report", 100)
