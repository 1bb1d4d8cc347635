"""The reserve of a limit, and the queue of a customer that waits at a pool of the app."""

from random import Random

import pytest

from ezthrottle_provider.scheduling import Caller, Limits, State
from ezthrottle_provider.scheduling.protection.floods.customers import MAX_INSPECTED
from ezthrottle_provider.scheduling.protection.rules import protection_of
from ezthrottle_provider.scheduling.statement_time import StatementTime
from testsupport.inbound.scheduler_harness import SchedulerHarness, caller

pytestmark = pytest.mark.unit

EXPORT, ITEMS = "GET /export", "GET /items"
HEAVY, QUIET = caller("heavy", "h"), caller("quiet", "q")


def with_reserve(slots=8, *, is_fixed=True, is_kept=True):
    queue = SchedulerHarness(slots, max_queue=1_000, max_wait=1_000.0)
    protection_of(queue.pool).keep_reserve(is_kept=is_kept, is_fixed=is_fixed)
    return queue


def submit(queue, who, number, route=EXPORT):
    return [queue.submit(who, route=route) for _ in range(number)]


def serve_one(queue, who, route=ITEMS, seconds=0.05):
    ticket = queue.submit(who, route=route)
    assert State.GRANTED is ticket.state
    queue.now += seconds
    queue.finish(ticket)


def running(tickets):
    return [ticket for ticket in tickets if ticket.state is State.GRANTED]


def tick(queue, after_s=0.1):
    queue.now += after_s
    protection_of(queue.pool).review_blocked(queue.now)
    return queue.dispatch()


def unnamed(key):
    return Caller("ip:192.0.2.1", key, False, Limits())


# -- the reserve


@pytest.mark.parametrize(("is_kept", "exports"), [(True, 6), (False, 8)], ids=["reserve", "control"])
def test_the_first_wave_of_exports_leaves_room(is_kept, exports):
    queue = with_reserve(is_kept=is_kept)
    serve_one(queue, QUIET)
    assert exports == len(running(submit(queue, HEAVY, 20)))
    assert is_kept == (queue.submit(QUIET, route=ITEMS).state is State.GRANTED)


@pytest.mark.parametrize(("is_fixed", "exports"), [(True, 8), (False, 6)], ids=["fixed limit", "workers"])
def test_only_under_a_fixed_limit_the_only_customer_so_far_gets_every_slot(is_fixed, exports):
    assert exports == len(running(submit(with_reserve(is_fixed=is_fixed), HEAVY, 20)))


def test_a_customer_stays_the_only_one_when_the_app_names_it():
    queue = with_reserve()
    serve_one(queue, unnamed(HEAVY.key))
    assert 8 == len(running(submit(queue, HEAVY, 20)))


def test_a_flood_of_quick_requests_gets_every_slot_as_soon_as_they_end():
    queue = with_reserve()
    serve_one(queue, QUIET)
    flood = submit(queue, HEAVY, 50, ITEMS)
    queue.now += 0.05
    queue.finish(flood[0])
    assert 8 == len(running(flood))


def test_a_route_that_was_quick_gets_no_reserve_once_its_requests_stop_ending():
    queue = with_reserve()
    serve_one(queue, QUIET)
    serve_one(queue, HEAVY)
    queue.now += 0.1
    assert 6 == len(running(submit(queue, HEAVY, 20, ITEMS)))


def test_the_quick_requests_of_an_exporting_customer_pass():
    queue = with_reserve()
    serve_one(queue, QUIET)
    serve_one(queue, HEAVY)
    submit(queue, HEAVY, 20)
    serve_one(queue, HEAVY)


@pytest.mark.parametrize(("is_fixed", "calls"), [(False, 1), (True, 0)], ids=["workers", "fixed limit"])
def test_at_the_workers_an_exporting_customer_starts_one_request_on_a_quicker_route(is_fixed, calls):
    queue = with_reserve(is_fixed=is_fixed)
    serve_one(queue, QUIET)
    submit(queue, HEAVY, 6)
    assert calls == len(running(submit(queue, HEAVY, 3, ITEMS)))


def test_a_customer_whose_quick_requests_are_locked_gets_no_reserve_on_its_slower_routes():
    queue = with_reserve(is_fixed=False)
    routes = [f"GET /{name}" for name in ("list", "search", "chart")]
    serve_one(queue, QUIET)
    for route in routes:
        serve_one(queue, QUIET, route, seconds=0.1)
    submit(queue, HEAVY, 6, ITEMS)
    assert [] == running([queue.submit(HEAVY, route=route) for route in routes])


@pytest.mark.parametrize(("is_locked", "calls"), [(False, 1), (True, 0)], ids=["own calls", "lock"])
def test_a_customer_gets_the_last_worker_only_if_its_requests_wait_outside_the_database(is_locked, calls):
    queue = with_reserve(slots=4, is_fixed=False)
    serve_one(queue, QUIET)
    outer = running(submit(queue, HEAVY, 3))
    assert 3 == len(outer)
    inner = submit(queue, HEAVY, 2, ITEMS)
    assert [] == running(inner)

    for ticket in outer if is_locked else ():
        ticket.statement_time = StatementTime()
        ticket.statement_time.begin(queue.now)
    tick(queue, after_s=0.3)
    assert calls == len(running(inner))


@pytest.mark.parametrize(("report_s", "calls"), [(1.0, 1), (5.0, 0)], ids=["quicker", "slower"])
def test_a_customer_gets_the_last_worker_only_for_a_route_that_is_quicker_than_its_exports(report_s, calls):
    queue = with_reserve(slots=4, is_fixed=False)
    serve_one(queue, HEAVY, EXPORT, seconds=3.0)
    serve_one(queue, HEAVY, "GET /report", seconds=report_s)
    serve_one(queue, QUIET)
    assert 3 == len(running(submit(queue, HEAVY, 3)))
    reports = submit(queue, HEAVY, 2, "GET /report")
    tick(queue, after_s=0.3)
    assert calls == len(running(reports))


def test_a_request_on_another_route_may_pass_however_many_customers_are_active():
    others = 2 * MAX_INSPECTED
    queue = with_reserve(slots=others + 1)
    floods = protection_of(queue.pool).count_floods(queue.now)
    floods.may_hold = False
    for number in range(others):
        queue.submit(caller(f"customer-{number}", f"key-{number}"), route=ITEMS)
    exports = submit(queue, HEAVY, 3)
    [call] = submit(queue, HEAVY, 1, ITEMS)
    assert [exports[1], call] == list(floods.passing_candidates(has_reserve=True))

    queue.scheduler.cancel(queue.now, call)
    assert {} == floods.ledger.on_several_routes


def test_ever_quicker_routes_do_not_give_one_customer_the_last_slot():
    queue = with_reserve(is_fixed=False)
    routes = [f"GET /{number}" for number in range(1, 5)]
    for number, route in enumerate(routes, 1):
        serve_one(queue, QUIET, route, seconds=0.1 / number)
    submit(queue, HEAVY, 6)
    assert 1 == len(running([queue.submit(HEAVY, route=route) for route in routes]))
    assert State.GRANTED is queue.submit(QUIET, route=ITEMS).state


def test_a_customer_whose_exports_are_known_to_be_slow_gets_no_reserve_even_if_it_runs_nothing():
    queue = with_reserve()
    other = caller("other", "o")
    for _ in range(2):
        serve_one(queue, other, EXPORT, seconds=4.0)
    serve_one(queue, QUIET)
    submit(queue, HEAVY, 20)
    waiting = queue.submit(other, route=EXPORT)
    assert State.WAITING is waiting.state

    # But it does not wait for ever behind requests that never end.
    queue.now += 16.0
    serve_one(queue, QUIET)
    assert State.GRANTED is waiting.state


def test_a_slow_customer_has_its_turn_beside_a_flood_that_has_borrowed_the_reserve():
    queue = with_reserve()
    for _ in range(2):
        serve_one(queue, QUIET, EXPORT, seconds=1.0)
    flood = submit(queue, HEAVY, 200, ITEMS)
    slow = None
    for step in range(40):
        queue.now += 0.01
        queue.finish(running(flood)[0])
        if step == 20:
            slow = queue.submit(QUIET, route=EXPORT)
    assert State.GRANTED is slow.state


def test_a_credential_does_not_wait_behind_the_flooder_of_its_address():
    queue = with_reserve(is_fixed=False)
    submit(queue, unnamed("flooder"), 20)
    assert 1 == len(running([queue.submit(unnamed(key), route=ITEMS) for key in "abc"]))
    assert State.GRANTED is queue.submit(QUIET, route=ITEMS).state


def test_invented_keys_gain_no_slot():
    queue = with_reserve(is_fixed=False)
    assert 6 == len(running([queue.submit(unnamed(str(number))) for number in range(50)]))


def test_a_credential_skips_the_slow_start_of_the_flooder_of_its_address():
    queue = with_reserve(is_kept=False)
    protection_of(queue.pool).set_automatic(queue.now, (1, float("inf")))
    flood = submit(queue, unnamed("flooder"), 50)
    invented = [queue.submit(unnamed(str(number))) for number in range(50)]
    assert len(running(flood)) < 15
    assert invented[:4] == running(invented)


# -- waits at a pool of the app


def start_waiting(queue, who=HEAVY):
    ticket = queue.submit(who, route=EXPORT)
    protection_of(queue.pool).note_app_pool_wait(queue.now, ticket)
    return ticket


def stop_waiting(queue, ticket, status):
    protection_of(queue.pool).app_pool_waits.end(queue.now, ticket)
    ticket.note_status(status)
    return queue.finish(ticket)


def after_timeout(who=HEAVY, status=500):
    """Return a queue in which a request has waited at a pool and then failed, and another that still waits there."""
    queue = with_reserve(1_000, is_kept=False)
    first, waiter = start_waiting(queue, who), start_waiting(queue, who)
    tick(queue, 30.0)
    stop_waiting(queue, first, status)
    tick(queue)
    return queue, waiter


def test_further_requests_to_a_stalled_route_stay_in_the_queue_and_no_others():
    queue, _ = after_timeout()
    assert [False, True] == [bool(running(submit(queue, HEAVY, 1, route))) for route in (EXPORT, ITEMS)]
    assert running(submit(queue, QUIET, 1))


def test_control_a_long_wait_that_ends_well_holds_nothing_back():
    queue, _ = after_timeout(status=200)
    tick(queue, 60.0)
    assert running(submit(queue, HEAVY, 1))


def test_a_route_that_often_needs_no_connection_is_not_held_back():
    queue = with_reserve(1_000, is_kept=False)
    first, _ = start_waiting(queue), start_waiting(queue)
    tick(queue, 25.0)
    serve_one(queue, HEAVY, EXPORT)
    tick(queue)
    stop_waiting(queue, first, 500)
    tick(queue, 5.0)
    assert running(submit(queue, HEAVY, 1))


def test_one_request_at_a_time_tries_the_pool_and_its_success_ends_the_stall():
    queue, waiter = after_timeout()
    further = submit(queue, HEAVY, 20)
    stop_waiting(queue, waiter, 500)
    assert further[:1] == tick(queue)
    assert further[1:] == queue.finish(further[0])


def test_a_request_that_ends_while_it_waits_at_the_pool_is_forgotten():
    queue, waiter = after_timeout()
    queue.finish(waiter)
    tick(queue, 3.0)
    assert (False, 0) == (protection_of(queue.pool).is_reserving, protection_of(queue.pool).app_pool_waits.waiting)


def test_waits_that_overlap_count_once():
    queue = with_reserve(1_000, is_kept=False)
    ticket = start_waiting(queue)
    protection_of(queue.pool).note_app_pool_wait(queue.now + 1.0, ticket)
    for after_s in (2.0, 3.0):
        protection_of(queue.pool).app_pool_waits.end(queue.now + after_s, ticket)
    assert 3.0 == protection_of(queue.pool).app_pool_waits.waited_s(queue.now + 9.0, ticket)


def test_max_wait_and_max_queue_hold_under_an_automatic_limit_too():
    queue, _ = after_timeout()
    protection_of(queue.pool).set_automatic(queue.now, (1, float("inf")))
    queue.scheduler.set_limits(max_queue=2, max_wait=10.0, max_wait_in_outage=60.0)
    further = submit(queue, HEAVY, 3)
    tick(queue, 10.0)
    assert ["max_wait", "max_wait", "max_queue"] == [ticket.reason for ticket in further]


def test_only_the_credential_that_is_stalled_is_held_back_and_stays_so_when_it_is_named():
    queue, _ = after_timeout(unnamed(HEAVY.key))
    assert not running(submit(queue, unnamed(HEAVY.key), 3))
    assert running(submit(queue, unnamed("another"), 1))
    assert not running(submit(queue, HEAVY, 1))


@pytest.mark.parametrize("seed", range(30))
def test_whatever_happens_every_request_is_decided_and_every_slot_comes_back(seed):
    random = Random(seed)
    queue = with_reserve(random.choice([2, 4, 9]), is_fixed=bool(seed % 2))
    scheduler = queue.scheduler
    if seed % 3 == 0:
        protection_of(queue.pool).set_automatic(queue.now, (1, queue.pool.limit))
    callers = [HEAVY, QUIET, caller("heavy", "second key"), *map(unnamed, "-hxy")]
    callers += [Caller(name, name, True, Limits(), tier="free", account_queue=False) for name in "ab"]

    tickets = []
    for _ in range(400):
        queue.now += random.choice([0.0, 0.02, 0.4])
        tickets = [one for one in tickets if one.state in (State.GRANTED, State.WAITING)]
        action = random.random()
        ticket = random.choice(tickets) if tickets else None
        if action < 0.45 or ticket is None:
            tickets.append(queue.submit(random.choice(callers), route=random.choice([EXPORT, ITEMS])))
        elif action < 0.5:
            protection_of(queue.pool).update_limit(queue.now)
            tick(queue)
        elif action < 0.52:
            protection_of(queue.pool).keep_reserve(is_kept=random.random() < 0.7, is_fixed=False)
            scheduler.parking.unpark_all()
        elif ticket.state is State.WAITING and action < 0.6:
            scheduler.reassign(queue.now, ticket, random.choice(callers))
        elif ticket.state is State.WAITING:
            scheduler.cancel(queue.now, ticket)
        elif action < 0.62:
            protection_of(queue.pool).note_app_pool_wait(queue.now, ticket)
        elif action < 0.7:
            protection_of(queue.pool).app_pool_waits.end(queue.now, ticket)
        else:
            ticket.note_status(random.choice([200, 500, 500]))
            queue.finish(ticket)
        queue.dispatch()

    for _ in range(2 * len(tickets) + 30):
        for ticket in running(tickets):
            queue.finish(ticket)
        protection_of(queue.pool).update_limit(queue.now)
        tick(queue)
    assert (0, 0, False) == (
        queue.pool.in_flight,
        queue.pool.waiting,
        protection_of(queue.pool).app_pool_waits.is_active,
    )
