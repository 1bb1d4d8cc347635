"""The rules at the database, one by one, in a real scheduler. The test says how long each statement takes."""

from itertools import count
from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler, State
from ezthrottle_provider.scheduling.protection.floods.customers import MAX_REPORTED
from ezthrottle_provider.scheduling.protection.floods.flooders import Count
from ezthrottle_provider.scheduling.protection.floods.locks import Unanswered
from ezthrottle_provider.scheduling.protection.floods.neighbours import Neighbours
from ezthrottle_provider.scheduling.protection.floods.reports import Report
from ezthrottle_provider.scheduling.protection.floods.slowdown import Sample, Slowdown, measure
from ezthrottle_provider.scheduling.protection.floods.window import Load, Window
from ezthrottle_provider.scheduling.protection.long_requests.occupancy import Occupancy
from ezthrottle_provider.scheduling.protection.rules import PoolProtection, protection_of
from ezthrottle_provider.scheduling.statement_time import StatementTime

USUAL_S = 0.05
TICK_S = 0.1
ROUTES = ("/items", "/orders", "/users")


def caller(name, **options):
    return Caller(name, f"key-of-{name}", True, options.pop("limits", Limits()), **options)


def unnamed(name):
    return Caller("ip:192.0.2.1", f"key-of-{name}", True, Limits(), is_anonymous=True)


class Worker:
    """The test's requests run until it ends them. In each tick, a quiet customer has one. Streams only idle."""

    def __init__(self, usual_s=USUAL_S, calm_s=8.0):
        self.now = 0.0
        self.scheduler = Scheduler(slots=10_000, max_queue=1_000, max_wait=1_000, protect=PoolProtection)
        self.rules = protection_of(self.scheduler.pools["default"])
        self.rules.count_floods(self.now).ledger.sees_statements = True
        self._occupancy = Occupancy(self.scheduler.pools["default"], self.now, lambda caller, route: caller)
        self.acme = caller("acme")
        self.running = []
        self._numbers = count()
        self.run(calm_s, quiet_s=lambda running: usual_s)
        self.floods = self.rules.floods

    def send(self, route, number=1, who=None):
        """Return how many of these requests start at once."""
        tickets = (self.scheduler.submit(self.now, who or self.acme, RequestClass(route)) for _ in range(number))
        return sum(self._begin(ticket) for ticket in tickets)

    def _begin(self, ticket):
        if ticket.state is not State.GRANTED:
            return False
        ticket.statement_time = StatementTime()
        if ticket.request_class.route != "/stream":
            ticket.statement_time.begin(self.now)
        self.running.append(ticket)
        return True

    def end(self, place=0, after_s=0.0):
        ticket = self.running.pop(place)
        if ticket.statement_time.running:
            ticket.statement_time.end(self.now + after_s)
        self.scheduler.finish(self.now + after_s, ticket)
        self.dispatch()

    def dispatch(self):
        for ticket in self.scheduler.dispatch(self.now):
            self._begin(ticket)

    def run(self, seconds, *, quiet_s=lambda running: USUAL_S):
        """Return how many requests run in the end."""
        for _ in range(round(seconds / TICK_S)):
            number = next(self._numbers)
            if quiet_s is not None and self.send(ROUTES[number % 3], who=caller(f"quiet-{number % 5}")):
                self.end(-1, quiet_s(len(self.running) - 1))
            self.now += TICK_S
            self._occupancy.update(self.now, threads=inf, may_cap=False, may_shed=False)
            self.rules.review_blocked(self.now)
            self.dispatch()
        return len(self.running)

    def export(self, seconds, wanted=40, **options):
        """Keep exports coming, of which one ends in each tick. Return how many have run in each."""
        seen = []
        for _ in range(round(seconds / TICK_S)):
            self.send("/export", wanted - len(self.running) - self.scheduler.backlog.count)
            seen.append(self.run(TICK_S, **options))
            self.end()
        return seen


def shared_by(cores):
    return lambda running: USUAL_S * max(1.0, (running + 1) / cores)


def neighbours(number):
    memory = memoryview(bytearray(Neighbours.MEMORY_SIZE))
    workers = [Worker() for _ in range(number)]
    for row, worker in enumerate(workers):
        worker.scheduler.pools["default"].set_processes(number)
        worker.floods.census.neighbours = Neighbours(memory, row=row, workers=number)
        worker.run(TICK_S)
    return workers


# -- bursts ------------------------------------------------------------------------------------------------------


def test_a_page_of_eight_quick_requests_starts_at_once():
    assert 8 == Worker().send("/items", 8)


@pytest.mark.parametrize("route", ["/items", "/export"])
def test_a_burst_starts_after_a_tenth_of_a_second_without_a_tick(route):
    worker = Worker()
    assert worker.send(route, 23) < 23
    assert pytest.approx(worker.now + 0.1) == worker.scheduler.next_due()

    worker.now = worker.scheduler.next_due()
    worker.dispatch()
    assert 23 == len(worker.running)


def test_a_wave_begins_with_three_requests_and_all_run_within_seconds_while_the_others_are_quick():
    worker = Worker()
    worker.send("/export", 40)
    assert [3, 40] == [worker.run(0.2), worker.run(3.0)]
    assert worker.floods.window.flooder is None


@pytest.mark.parametrize(("parts", "floods"), [((10, 10, 10), True), ((14, 0, 0), False)])
def test_a_burst_is_counted_over_the_workers_of_a_server_also_where_only_its_key_is_known(parts, floods):
    workers = neighbours(3)
    for worker, number, who in zip(workers, parts, (None, None, unnamed("acme")), strict=True):
        worker.send("/export", number, who)
    assert [floods] * 3 == [worker.run(0.2) < number for worker, number in zip(workers, parts, strict=True)]


def test_control_a_worker_that_knows_no_neighbours_takes_its_part_of_a_wave_for_a_burst():
    worker = Worker()
    worker.send("/export", 10)
    assert 10 == worker.run(0.2)


def test_a_keys_flood_counts_for_the_customer_that_it_turns_out_to_have():
    worker = Worker()
    worker.send("/export", 40, unnamed("acme"))
    worker.send("/export")
    assert 3 == worker.run(0.2)


def test_requests_that_have_piled_up_in_a_queue_are_no_flood():
    worker = Worker()
    pool = worker.scheduler.pools["default"]
    pool.pause(paused=True)
    for _ in range(50):
        worker.send("/export", who=unnamed("acme"))
        worker.run(TICK_S, quiet_s=None)
    for ticket in worker.scheduler.backlog.tickets():
        worker.scheduler.reassign(worker.now, ticket, worker.acme)
    pool.pause(paused=False)
    assert 50 == worker.run(0.2)


def test_a_customer_that_is_alone_is_not_held_back():
    worker = Worker()
    worker.send("/items")
    worker.run(61, quiet_s=None)
    assert 40 == worker.send("/export", 40)


def test_idle_streams_count_as_nothing():
    worker = Worker()
    worker.send("/stream", 500)
    assert 500 == worker.run(0.5)
    worker.run(5, quiet_s=lambda running: 5 * USUAL_S)
    assert not worker.floods.floods(worker.acme)
    assert 8 == worker.send("/items", 8)


# -- the window --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("calm_s", "sizes"), [(12.0, range(7, 12)), (8.0, range(7, 15))], ids=["warm", "new worker"])
def test_the_window_settles_where_the_others_become_slow(calm_s, sizes):
    worker = Worker(calm_s=calm_s)
    # The window hardly overshoots, so only a cut shows that it helps.
    worker.export(15, quiet_s=shared_by(8))
    assert set(worker.export(30, quiet_s=shared_by(8))) <= set(sizes)
    assert ("acme", "/export") == worker.floods.window.flooder[:2]


def test_a_page_passes_the_exports_of_its_customer_a_few_requests_at_a_time():
    worker = Worker()
    worker.export(10, quiet_s=shared_by(4))
    assert 3 == worker.send("/items", 10)
    for _ in range(10):
        assert "/items" == worker.running[-1].request_class.route
        worker.end(-1, USUAL_S)


def test_a_request_that_passes_keeps_to_its_customers_own_limit():
    worker = Worker()
    worker.acme = caller("acme", limits=Limits(max_concurrent=4))
    worker.send("/export", 40)
    worker.run(0.2)
    worker.send("/items", 5)
    assert 4 == worker.run(1.0)


def test_a_flooder_does_not_hold_back_the_other_members_of_its_shared_queue():
    worker = Worker()
    worker.acme = caller("acme", tier="free", account_queue=False)
    worker.export(10, quiet_s=shared_by(4))
    assert 3 == worker.send("/export", 3, caller("anna", tier="free", account_queue=False))


def test_a_flood_is_not_let_into_a_line_at_the_apps_pool():
    worker = Worker()
    worker.send("/export", 300)
    for _ in range(100):
        worker.run(TICK_S)
        for ticket in worker.running[15:]:
            worker.rules.note_app_pool_wait(worker.now, ticket)
    assert 18 <= len(worker.running) <= 21


def test_a_request_behind_a_flood_that_does_no_harm_is_not_rejected():
    worker = Worker()
    worker.scheduler.set_limits(max_queue=100, max_wait=10, max_wait_in_outage=60)
    worker.send("/report")
    worker.end(0, 2.0)
    worker.send("/export", 40)
    report = worker.scheduler.submit(worker.now, worker.acme, RequestClass("/report"))
    for _ in range(110):
        worker.run(TICK_S)
        for ticket in worker.running:
            worker.rules.note_app_pool_wait(worker.now, ticket)
    assert report.state is State.WAITING


def test_a_worker_that_starts_in_a_flood_leaves_the_flooder_to_the_other_rules_too():
    worker = Worker()
    worker.rules.stop_counting_floods()
    worker.rules.count_floods(worker.now).ledger.sees_statements = True
    worker.run(TICK_S)
    worker.send("/items", 40)
    worker.run(0.5)
    assert worker.rules.floods.floods(worker.acme)
    assert not worker.rules.is_in_window(worker.acme, "/items")


@pytest.mark.parametrize(("calm_s", "doubling_s"), [(20.0, 3.0), (float("inf"), 0.6)], ids=["after harm", "control"])
def test_exports_that_have_done_harm_double_only_once_in_their_own_time(calm_s, doubling_s):
    window = Window(4.0)
    window.calm_s = calm_s
    window.update(
        doubling_s, Load(use=4.0, others_burst=0.0, is_held_back=True, request_s=3.0), Slowdown(0.0, 0.1, 0.2)
    )
    assert pytest.approx(8.0) == window.size


def test_a_hiccup_convicts_nobody():
    worker = Worker()
    worker.export(1)
    worker.export(0.2, quiet_s=lambda running: 3 * USUAL_S)
    assert 40 == max(worker.export(4))
    assert worker.floods.window.flooder is None


def test_a_steady_customer_is_not_held_back_when_the_database_becomes_slower_for_everybody():
    worker = Worker()
    worker.export(15, wanted=12)
    assert {12} == set(worker.export(10, wanted=12, quiet_s=lambda running: 3 * USUAL_S))


def test_a_slowdown_that_stays_without_the_flood_is_accepted():
    assert 40 == Worker().export(30, quiet_s=lambda running: 3 * USUAL_S)[-1]


@pytest.mark.parametrize(("slow_customers", "is_slow"), [(1, False), (2, True)])
def test_one_customers_slow_queries_are_no_slow_database(slow_customers, is_slow):
    samples = [Sample(0.0, 0.0, 2.0 * (tag < slow_customers), 0.25, tag) for tag in 3 * list(range(4))]
    assert is_slow == measure(0.0, samples, 0.0).is_slow


# -- locks -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("routes", [ROUTES[:1], ROUTES])
def test_requests_that_stop_coming_back_get_few_successors_until_one_does(routes):
    worker = Worker()
    for number in range(20):
        worker.send(routes[number % len(routes)])
        worker.run(0.3)
    assert len(worker.running) <= 6
    assert not any(worker.rules.may_reject(worker.now, ticket) for ticket in worker.scheduler.backlog.tickets())

    worker.end()
    assert 19 == worker.run(0.2)


def test_a_lock_shows_on_a_route_that_hardly_uses_the_database():
    worker = Worker()
    for _ in range(5):
        worker.send("/chat")
        worker.running[0].statement_time.end(worker.now + 0.001)
        worker.run(0.2)
        worker.end()
    for _ in range(20):
        worker.send("/chat")
        worker.run(0.3)
    assert len(worker.running) <= 7


def test_a_lock_on_one_route_leaves_the_others_open():
    worker = Worker()
    for _ in range(10):
        worker.send("/items")
        worker.run(0.3)
    assert [0, 1] == [worker.send("/items"), worker.send("/orders")]


@pytest.mark.parametrize("bursts", [[4], [12], [1, 1, 1, 1], [8, 8]], ids=str)
def test_slow_queries_do_not_close_their_route(bursts):
    worker = Worker()
    for number in bursts:
        worker.send("/items", number)
        worker.run(1.0)
    for _ in range(5):
        assert 1 == worker.send("/items")
        worker.end(-1, USUAL_S)
        worker.run(0.5)


# -- the fast path -----------------------------------------------------------------------------------------------

QUICK_S = 0.005


@pytest.mark.parametrize(("route", "is_fast"), [("/items", True), ("/export", False)])
def test_a_request_takes_the_fast_path_if_its_route_is_known_to_be_quick(route, is_fast):
    worker = Worker(QUICK_S)
    worker.send(route)
    assert is_fast == worker.running[0].on_fast_path


def test_a_wave_gets_no_more_than_a_page_through_the_fast_path_and_closes_it():
    worker = Worker(QUICK_S)
    assert worker.send("/items", 100) <= 9
    assert worker.floods.floods(worker.acme)
    worker.send("/items", who=caller("anna"))
    assert not worker.running[-1].on_fast_path


def test_a_baseline_from_the_fast_path_shows_a_floods_harm():
    worker = Worker(QUICK_S)
    worker.export(25, quiet_s=lambda running: QUICK_S * (1 if running < 8 else 10))
    assert ("acme", "/export") == worker.floods.window.flooder[:2]


def test_a_lock_shows_although_its_first_requests_took_the_fast_path():
    worker = Worker(QUICK_S)
    for _ in range(20):
        worker.send("/items")
        worker.run(0.3, quiet_s=lambda running: QUICK_S)
    assert len(worker.running) <= 6


def test_a_wave_of_instant_requests_is_let_in_within_half_a_second():
    worker = Worker(QUICK_S)
    for _ in range(50):
        while worker.running and worker.running[0].granted_at < worker.now:
            worker.end()
        worker.send("/items", 60 - len(worker.running) - worker.scheduler.backlog.count)
        worker.now += 0.01
        worker.rules.review_blocked(worker.now)
    assert 60 == len(worker.running)


# -- large fleets ------------------------------------------------------------------------------------------------


@pytest.fixture(params=[2, 5, 100])
def one_of_many(request):
    """A load balancer may send all of one browser's requests to this worker."""
    worker = Worker()
    worker.scheduler.pools["default"].set_processes(request.param)
    worker.run(TICK_S)
    return worker


def test_a_dashboard_on_one_of_many_servers_is_no_wave(one_of_many):
    one_of_many.send("/export", 14)
    assert 14 == one_of_many.run(0.2)


def test_three_slow_queries_on_one_of_many_servers_are_no_lock(one_of_many):
    for _ in range(4):
        assert 1 == one_of_many.send("/items")
        one_of_many.run(0.5)


def test_a_few_requests_behind_a_lock_on_one_of_many_servers_are_not_rejected(one_of_many):
    worker = one_of_many
    for _ in range(10):
        worker.send("/items")
        worker.run(0.3)
    assert 5 == len(worker.running)
    assert {False} == {worker.rules.may_reject(worker.now, ticket) for ticket in worker.scheduler.backlog.tickets()}


def test_a_page_passes_its_customers_flood_on_one_of_many_servers(one_of_many):
    worker = one_of_many
    worker.export(10, quiet_s=shared_by(4))
    worker.send("/items", 14)
    for _ in range(14):
        assert "/items" == worker.running[-1].request_class.route
        worker.end(-1, USUAL_S)


# -- the records -------------------------------------------------------------------------------------------------


def test_the_largest_report_reaches_a_neighbour_unless_it_is_old_or_half_written():
    memory = memoryview(bytearray(Neighbours.MEMORY_SIZE))
    writer, reader = (Neighbours(memory, row=row, workers=2) for row in range(2))
    tags = range(2**32 - MAX_REPORTED, 2**32)
    counts = {tag: Count(0.1, 0.1, 0.1, tag, locked=0.1) for tag in tags}
    samples = [Sample(0.1, 0.1, 0.1, 0.1, tag) for tag in tags]
    report = Report(5.0, 0.1, 0.1, counts, samples, [Unanswered(0.1, 0.1, 0.1, tag, tag) for tag in tags])
    writer.show_report(report)
    assert ([report], []) == (reader.reports(5.5), reader.reports(7.0))

    memory[500] ^= 1
    assert [] == reader.reports(5.5)


def test_statements_that_overlap_count_once():
    time = StatementTime()
    time.begin(1.0)
    time.begin(2.0)
    time.end(3.0)
    assert 3.0 == time.total_s(4.0)
    time.end(5.0)
    assert 4.0 == time.total_s(9.0)


def test_what_is_kept_of_customers_and_routes_is_bounded():
    worker = Worker()
    for number in range(2_000):
        worker.send(f"/route/{number}", who=caller(f"customer-{number}"))
        worker.end(0, USUAL_S)
    assert (0, 512) == (len(worker.floods.ledger.customers), len(worker.floods.ledger.routes))


STEP = st.tuples(
    st.sampled_from([caller, unnamed]),
    st.sampled_from("abc"),
    st.sampled_from(["/items", "/export", "/stream"]),
    st.sampled_from([0, 1, 5, 30]),
    st.sampled_from([0.0, 0.1, 0.5]),
)


@given(st.lists(STEP, max_size=25))
@pytest.mark.slow
def test_whatever_has_happened_all_requests_run_in_the_end_and_nothing_stays_counted(steps):
    worker = Worker()
    for identify, name, route, number, seconds in steps:
        if not worker.send(route, number, identify(name)) and worker.running:
            worker.end()
        worker.run(seconds, quiet_s=shared_by(4))

    while worker.run(1.0):
        while worker.running:
            worker.end()
    ledger = worker.floods.ledger
    assert 0 == worker.scheduler.backlog.count
    assert ({}, {}, {}, {}) == (ledger.customers, ledger.active, ledger.runs, ledger.waiting)
    assert pytest.approx(0.0, abs=1e-6) == ledger.use
