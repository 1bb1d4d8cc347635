"""The fair semaphore: whose turn it is, who may use the reserve, and that no place is ever lost."""

from collections import Counter
from math import inf
from random import Random

import pytest

from ezthrottle_provider.scheduling import Caller, Limits
from ezthrottle_provider.scheduling.protection.reserves.reserve import ALONE_S
from ezthrottle_provider.scheduling.semaphore.claims import Borrower, ClaimState, PlaceClaim
from ezthrottle_provider.scheduling.semaphore.order import Order
from ezthrottle_provider.scheduling.semaphore.reserve import SemaphoreReserve
from ezthrottle_provider.scheduling.semaphore.state import SemaphoreState
from testsupport.helpers import lines_run_by

pytestmark = pytest.mark.unit


def customer(name, weight=1.0):
    return Caller(f"id:{name}", f"key of {name}", True, Limits(weight=weight))


def credential(key, address="192.0.2.1"):
    return Caller(f"ip:{address}", key, False, Limits())


def member(name):
    return Caller(f"id:{name}", f"key of {name}", True, Limits(), tier="free", account_queue=False)


HEAVY, QUIET = customer("heavy"), customer("quiet")


class Places:
    """A semaphore, and the time."""

    def __init__(self, size):
        self.turns = SemaphoreState(size)
        self.now = 0.0

    def ask(self, caller, *, route="GET /", borrower=None, overdue_s=inf):
        claim = PlaceClaim(borrower or Borrower(), caller, route, is_limited=caller is not None)
        if not self.turns.take_at_once(self.now, claim):
            self.turns.enqueue(self.now, claim)
            claim.overdue_at = self.now + overdue_s
        return claim

    def ask_many(self, caller, number, **options):
        return [self.ask(caller, **options) for _ in range(number)]

    def end(self, claim):
        return self.turns.end(self.now, claim)

    def run_steadily(self, callers, *, load, seconds=30.0):
        """Let some customers hold ``load`` places on average, for 0.1 s each."""
        for step in range(round(seconds * load * 10)):
            claim = self.ask(callers[step % len(callers)])
            self.now += 0.1
            self.end(claim)
            self.now += 0.1 / load - 0.1

    def churn(self, claims, rounds):
        """Let each claim that ends be followed by another of its caller. Return the places that each has had."""
        running = [claim for claim in claims if not claim.is_waiting]
        had = Counter()
        for _ in range(rounds):
            self.now += 1.0
            ended = running.pop(0)
            had[ended.caller.account] += 1
            running += self.end(ended)
            if not (again := self.ask(ended.caller)).is_waiting:
                running.append(again)
        return had


def granted(claims):
    return sum(claim.state is ClaimState.GRANTED for claim in claims)


# -- the order


def test_the_next_place_goes_to_the_customer_that_holds_least():
    places = Places(3)
    heavy = places.ask_many(HEAVY, 10)
    quiet = places.ask(QUIET)
    assert [quiet] == places.end(heavy[0])


def test_customers_that_hold_nothing_take_turns_at_a_single_place():
    places = Places(1)
    claims = [*places.ask_many(HEAVY, 20), *places.ask_many(QUIET, 2)]
    assert {"id:heavy": 50, "id:quiet": 50} == pytest.approx(places.churn(claims, 100), abs=1)


def test_places_are_divided_by_weight():
    places = Places(40)
    claims = [*places.ask_many(customer("pro", 4.0), 100), *places.ask_many(customer("free"), 100)]
    had = places.churn(claims, 2_000)
    assert 3.0 < had["id:pro"] / had["id:free"] < 4.5


def test_a_shared_queue_counts_as_one_customer_whose_members_take_turns():
    places = Places(3)
    members = [claim for number in range(10) for claim in places.ask_many(member(number), 3)]
    had = places.churn([*members, *places.ask_many(HEAVY, 30)], 1_000)
    assert 450 < had.pop("id:heavy") < 550
    assert max(had.values()) - min(had.values()) <= 5


@pytest.mark.slow
def test_unverified_callers_together_get_their_share_however_many_they_are():
    places = Places(40)
    crowd = [claim for number in range(50) for claim in places.ask_many(credential("-", f"192.0.2.{number}"), 3)]
    had = places.churn([*crowd, *places.ask_many(HEAVY, 100)], 2_000)
    assert 0.75 < had["id:heavy"] / had.total() < 0.85


def test_the_claims_of_one_customer_go_in_the_order_of_their_arrival():
    places = Places(1)
    old_request = Borrower()
    running = places.ask(HEAVY, borrower=old_request)
    claims = [places.ask(HEAVY, route="GET /a"), places.ask(HEAVY, route="GET /b"), places.ask(HEAVY, route="GET /a")]
    for claim in claims:
        assert [claim] == places.end(running)
        running = claim


def grants_until(places, claims, last):
    """Let 30 customers send one claim after the other. Return how many get a place before ``last`` does."""
    running = [claim for claim in claims if not claim.is_waiting]
    grants = 0
    while last.is_waiting and grants < 1_000:
        ended = running.pop(0)
        running += places.end(ended)
        if ended.caller is not HEAVY and ended.caller is not None:
            places.ask(ended.caller)
        grants += 1
    return grants


def busy_pool():
    places = Places(10)
    listener = places.ask(None)
    return places, listener, [places.ask(customer(number)) for number in range(30)]


def test_a_probe_beside_a_connection_that_is_held_for_good_waits_little_longer_than_in_the_plain_pool():
    places, _, claims = busy_pool()
    assert grants_until(places, claims, places.ask(None)) <= 1.5 * 21 + 2


def test_a_gather_among_many_customers_waits_little_longer_than_in_the_plain_pool():
    places, _, claims = busy_pool()
    page = Borrower()
    *_, last = (places.ask(HEAVY, borrower=page) for _ in range(8))
    assert grants_until(places, claims, last) <= 1.5 * 28 + 2


def test_control_by_fairness_alone_the_probe_starves(monkeypatch):
    monkeypatch.setattr(Order, "is_due", lambda *arguments: False)
    places, _, claims = busy_pool()
    assert 1_000 == grants_until(places, claims, places.ask(None))


def test_a_flood_gets_only_its_share_among_many_customers():
    places, _, claims = busy_pool()
    flood = places.ask_many(HEAVY, 100)
    grants_until(places, claims, flood[9])
    assert places.turns.order.grants > 10 * 20


def test_a_claim_that_is_close_to_its_timeout_goes_first():
    places, _, claims = busy_pool()
    probe = places.ask(None, overdue_s=1.0)
    places.now += 1.0
    assert [probe] == places.end(claims[0])


# -- the reserve


def test_a_heavy_customer_leaves_a_quarter_of_a_new_pool_to_whoever_comes():
    places = Places(16)
    assert 12 == granted(places.ask_many(HEAVY, 30))
    assert 4 == granted([places.ask(customer(number)) for number in range(5)])


def test_control_without_the_reserve_it_takes_everything(monkeypatch):
    monkeypatch.setattr(SemaphoreReserve, "admits", lambda *arguments: True)
    assert 16 == granted(Places(16).ask_many(HEAVY, 30))


@pytest.mark.parametrize(("load", "left"), [(0.05, 4), (3.0, 7), (8.0, 15), (40.0, 20)])
def test_the_reserve_is_what_the_others_need_but_at_least_a_tenth_and_at_most_half(load, left):
    places = Places(40)
    places.run_steadily([customer(number) for number in range(8)], load=load)
    assert 40 - left == granted(places.ask_many(HEAVY, 100))


def test_a_customers_own_past_load_reserves_nothing_against_it():
    places = Places(40)
    places.run_steadily([HEAVY], load=8.0)
    assert 36 == granted(places.ask_many(HEAVY, 100, route="GET /export"))


def test_a_customer_whose_places_have_stopped_coming_back_leaves_what_the_others_need():
    places = Places(15)
    places.run_steadily([HEAVY, *(customer(number) for number in range(8))], load=1.4)
    claims = []
    for _ in range(20):
        claims.append(places.ask(HEAVY))
        places.now += 0.1
    assert 12 == granted(claims)


@pytest.mark.parametrize("culprits", [2, 3, 6])
def test_several_heavy_customers_together_leave_room_for_light_ones(culprits):
    places = Places(16)
    places.run_steadily([QUIET], load=1.5)
    claims = [places.ask(customer(number % culprits)) for number in range(60)]
    assert 12 == granted(claims)


@pytest.mark.parametrize("route", ["GET /", "GET /unknown"])
def test_a_light_customer_may_take_several_places_of_the_reserve(route):
    places = Places(16)
    places.end(places.ask(QUIET))
    places.ask_many(HEAVY, 30)
    assert 4 == granted(places.ask_many(QUIET, 4, route=route))


def test_a_customer_that_has_been_alone_for_a_minute_gets_every_place():
    places = Places(16)
    claims = places.ask_many(HEAVY, 30)
    places.now += ALONE_S
    places.turns.dispatch(places.now)
    assert 16 == granted(claims)


@pytest.mark.parametrize("size", [1, 2, 3])
def test_a_tiny_pool_keeps_nothing_for_newcomers(size):
    assert size == granted(Places(size).ask_many(HEAVY, 10))


@pytest.mark.parametrize(("held_s", "is_room_left"), [(30.0, True), (2.0, False)])
def test_on_a_slow_service_several_customers_leave_room_only_if_they_take_far_longer_than_others(held_s, is_room_left):
    places = Places(16)
    culprits = [customer(number) for number in range(4)]
    firsts = [places.ask(culprit, route="GET /export") for culprit in culprits]
    for step in range(30):
        ordinary = places.ask(QUIET)
        places.now += 2.0
        places.end(ordinary)
        for claim in firsts if 2.0 * (step + 1) == held_s else ():
            places.end(claim)

    claims = [places.ask(culprits[number % 4], route="GET /export") for number in range(24)]
    assert is_room_left == (granted(claims) < 16)


@pytest.mark.parametrize("size", [2, 3])
def test_a_tiny_pool_keeps_a_place_from_exports_if_light_customers_need_it(size):
    places = Places(size)
    places.run_steadily([QUIET], load=0.3)
    assert size - 1 == granted(places.ask_many(HEAVY, 10, route="GET /export"))


def test_customers_that_each_want_one_long_place_get_them_all():
    places = Places(16)
    places.run_steadily([QUIET], load=1.0)
    assert 16 == granted([places.ask(customer(number), route="GET /export") for number in range(30)])


def test_two_heavy_customers_keep_nothing_from_each_other():
    places = Places(16)
    claims = [places.ask(customer(number % 2)) for number in range(60)]
    assert 16 == granted(claims)


def after_quick_flood(others_load):
    """Return a pool, and the claims of a customer whose places come back after 0.1 s."""
    places = Places(16)
    places.run_steadily([QUIET], load=others_load)
    claims = places.ask_many(HEAVY, 60)
    places.now += 0.1
    places.end(claims.pop(0))
    return places, claims


@pytest.mark.parametrize(("others_load", "held"), [(0.01, 16), (0.5, 14)])
def test_quick_claims_leave_only_what_light_customers_need(others_load, held):
    _, claims = after_quick_flood(others_load)
    assert held == granted(claims)


def test_a_step_that_was_quick_leaves_a_place_until_it_is_seen_to_be_so_again():
    places = Places(16)
    places.run_steadily([QUIET, HEAVY], load=0.02)
    places.now += 1.0
    assert 15 == granted(places.ask_many(HEAVY, 60))


def test_a_quick_login_query_does_not_make_the_export_after_it_quick():
    places = Places(16)
    requests = [Borrower() for _ in range(30)]
    for request in requests:
        places.end(places.ask(HEAVY, borrower=request))
    assert 12 == granted([places.ask(HEAVY, borrower=request) for request in requests])


def test_a_quick_step_passes_its_customers_claims_that_only_the_reserve_stops():
    places = Places(16)
    places.end(places.ask(HEAVY, route="GET /page"))
    places.ask_many(HEAVY, 14, route="GET /report")
    assert not places.ask(HEAVY, route="GET /page").is_waiting


@pytest.mark.parametrize(("wanted", "held"), [(15, 15), (16, 15), (17, 13)])
def test_an_overdue_claim_leaves_one_place_if_all_would_have_fitted_and_else_what_others_need(wanted, held):
    places = Places(16)
    places.run_steadily([QUIET], load=1.0)
    claims = places.ask_many(HEAVY, wanted, overdue_s=1.0)
    assert granted(claims) <= 13

    places.now += 1.0
    places.turns.dispatch(places.now)
    assert held == granted(claims)


@pytest.mark.parametrize(("route", "places"), [("GET /quicker", 1), ("GET /slower", 0)])
def test_a_heavy_customer_gets_one_place_of_the_reserve_only_for_a_route_that_is_usually_quicker(route, places):
    pool = Places(16)
    for name, held_s in (("GET /quicker", 0.01), ("GET /", 0.02), ("GET /slower", 0.03)):
        claim = pool.ask(QUIET, route=name)
        pool.now += held_s
        pool.end(claim)
    pool.ask_many(HEAVY, 20)
    assert places == granted(pool.ask_many(HEAVY, 3, route=route))


def test_code_outside_requests_may_use_the_reserve():
    places = Places(16)
    places.ask_many(HEAVY, 30)
    assert 4 == granted(places.ask_many(None, 10))


# -- requests that need a second place


def test_a_second_claim_goes_ahead_of_those_that_hold_nothing():
    places = Places(3)
    first, other, another, *_ = (places.ask(customer(number)) for number in range(10))
    second = places.ask(first.caller, borrower=first.borrower)
    assert [second] == places.end(other)
    assert [customer(3).account] == [claim.caller.account for claim in places.end(another)]


def test_one_nested_request_of_a_customer_at_a_time_may_use_the_reserve():
    places = Places(16)
    holders = places.ask_many(HEAVY, 12)
    seconds = [places.ask(HEAVY, borrower=holder.borrower) for holder in holders]
    assert 1 == granted(seconds)
    places.now += 1.0
    assert [seconds[1]] == places.end(seconds[0])


def test_a_gather_does_not_get_the_reserve():
    places = Places(16)
    request = Borrower()
    claims = [places.ask(HEAVY, borrower=request) for _ in range(40)]
    assert 12 == granted(claims)


def one_inside_the_other(places, request, number, **options):
    """Let a request ask for each place once it has the one before. Return its claims."""
    claims = []
    while len(claims) < number and granted(claims) == len(claims):
        claims.append(places.ask(HEAVY, borrower=request, **options))
        if claims[-1].is_waiting:
            places.now += 0.25
            places.turns.dispatch(places.now)
    return claims


def side_by_side(places, request, number, **options):
    claims = places.ask_many(HEAVY, number, borrower=request, **options)
    places.now += 0.25
    places.turns.dispatch(places.now)
    return claims


@pytest.mark.parametrize("size", [2, 3, 4, 5, 15, 40])
@pytest.mark.parametrize("ask", [one_inside_the_other, side_by_side])
@pytest.mark.parametrize("others_load", [0.01, 1.0])
@pytest.mark.parametrize("keeps_last", [False, True])
def test_a_lone_request_gets_the_whole_pool_after_one_short_wait(size, ask, others_load, keeps_last):
    places = Places(size)
    places.run_steadily([QUIET], load=others_load)
    places.turns.keeps_last = lambda: keeps_last
    for _ in range(3):
        began_at = places.now
        claims = ask(places, Borrower(), size)
        assert size == granted(claims)
        assert places.now - began_at < 0.3
        for claim in claims:
            places.end(claim)


def test_a_lone_request_gets_the_whole_pool_before_a_very_short_timeout():
    places = Places(4)
    claims = places.ask_many(HEAVY, 4, borrower=Borrower(), overdue_s=0.0)
    places.turns.dispatch(places.now)
    assert 4 == granted(claims)


def test_an_overdue_request_gets_the_last_place_that_it_needs_beside_a_stream_of_its_customer():
    places = Places(5)
    places.ask(HEAVY, route="GET /stream")
    claims = places.ask_many(HEAVY, 4, borrower=Borrower(), overdue_s=10.0)
    places.now += 1.0
    places.turns.dispatch(places.now)
    assert granted(claims) < 4

    places.now += 10.0
    places.turns.dispatch(places.now)
    assert 4 == granted(claims)


@pytest.mark.parametrize(("others", "held"), [([], 16), ([QUIET], 15)])
def test_a_gather_beyond_the_pool_gets_all_of_it_only_when_it_is_overdue_and_nobody_else_has_come(others, held):
    places = Places(16)
    for other in others:
        places.end(places.ask(other))
    claims = side_by_side(places, Borrower(), 40, overdue_s=10.0)
    assert 12 == granted(claims)

    places.now += 10.0
    places.turns.dispatch(places.now)
    assert held == granted(claims)


def test_a_place_of_another_pool_does_not_open_the_reserve():
    database, gpu = Places(16), Places(16)
    requests = [database.ask(HEAVY).borrower for _ in range(12)] * 2
    gpu.ask_many(HEAVY, 12)
    assert 0 == granted([gpu.ask(HEAVY, borrower=request) for request in requests])


def after_requests_that_nest(every):
    """Return a pool at which one in this many requests to "POST /" has taken a second place."""
    places = Places(8)
    for number in range(100):
        first = places.ask(QUIET, route="POST /")
        if number % every == 0:
            places.end(places.ask(QUIET, route="POST /", borrower=first.borrower))
        places.end(first)
    return places


@pytest.mark.parametrize(
    ("every", "routes", "first_places"),
    [(1, ["POST /"], 7), (10, ["POST /"], 8), (1, ["POST /", "GET /"], 8)],
    ids=["all nest", "few nest", "others hold places too"],
)
def test_the_last_place_is_kept_only_if_all_holders_may_need_it(every, routes, first_places):
    places = after_requests_that_nest(every)
    claims = [places.ask(customer(number), route=routes[number % len(routes)]) for number in range(30)]
    assert first_places == granted(claims)


def test_no_place_is_kept_for_requests_that_use_two_side_by_side():
    places = Places(2)
    for _ in range(10):
        first = places.ask(QUIET)
        second = places.ask(QUIET, borrower=first.borrower)
        places.end(first)
        places.end(second)
    assert 2 == granted([places.ask(customer(number)) for number in range(3)])


def test_the_last_place_is_kept_beside_one_that_is_held_for_good():
    places = after_requests_that_nest(1)
    places.ask(None)
    first, *others = (places.ask(customer(number), route="POST /") for number in range(30))
    assert 5 == granted(others)
    assert not places.ask(first.caller, route="POST /", borrower=first.borrower).is_waiting


# -- callers that are not named yet


def test_a_credential_does_not_wait_behind_the_flooder_of_its_address():
    places = Places(16)
    places.ask_many(credential("flooder"), 30)
    assert not places.ask(credential("quiet")).is_waiting


def test_the_new_credentials_of_one_address_wait_little_longer_than_in_the_plain_pool():
    places, _, claims = busy_pool()
    new = [places.ask(Caller("ip:192.0.2.1", f"key {n}", True, Limits(), is_anonymous=True)) for n in range(20)]
    assert grants_until(places, claims, new[-1]) <= 1.5 * 40 + 2


def test_invented_keys_get_no_more_than_one_key():
    places = Places(16)
    places.end(places.ask(QUIET))
    assert 12 == granted([places.ask(credential(f"invented {number}")) for number in range(100)])
    assert not places.ask(QUIET).is_waiting


def test_a_customers_own_requests_from_before_it_was_named_are_no_light_customer():
    places = Places(8)
    places.end(places.ask(credential(HEAVY.key)))
    places.end(places.ask(HEAVY))
    places.now += 1.0
    assert 8 == granted(places.ask_many(HEAVY, 20))


def test_a_customer_that_is_named_late_gets_no_second_share():
    places = Places(16)
    places.ask_many(credential(HEAVY.key), 12)
    assert places.ask(HEAVY).is_waiting


# -- for any sequence of events

CALLERS = [
    None,
    *(customer(number, weight) for number, weight in enumerate((1.0, 1.0, 4.0))),
    *(member(name) for name in "ab"),
    *(credential(key, address) for key in ("-", "one", "key of 0") for address in ("192.0.2.1", "192.0.2.2")),
    Caller("ip:192.0.2.1", "one", True, Limits(), is_anonymous=True),
]


def run_at_random(seed):
    """Let requests take connections and threads, return them, and give up, while the pool changes its size."""
    random = Random(seed)
    connections = Places(random.choice([1, 2, 4, 7, 15]))
    threads = Places(random.choice([2, 5, 12]))
    requests = [(Borrower(), random.choice(CALLERS)) for _ in range(25)]
    claims = []
    for _ in range(300):
        connections.now = threads.now = connections.now + random.choice([0.0, 0.01, 0.3, 7.0])
        action = random.random()
        if action < 0.55 or not claims:
            places = random.choice([connections, threads])
            borrower, caller = random.choice(requests)
            claims.append((places, places.ask(caller, route=random.choice("ab"), borrower=borrower)))
        elif action < 0.95:
            # A claim that still waits ends like this when it is cancelled or times out.
            places, claim = claims.pop(random.randrange(len(claims)))
            places.end(claim)
            places.end(claim)
        elif action < 0.98:
            places, claim = random.choice(claims)
            places.turns.hurry(places.now, claim)
        else:
            connections.turns.size += 1
            connections.turns.dispatch(connections.now)

        for places in (connections, threads):
            check_counts(places.turns, [claim for owner, claim in claims if owner is places])
    return connections, threads, claims, requests


def check_counts(turns, claims):
    waiting = [claim for claim in claims if claim.is_waiting]
    assert (granted(claims), len(waiting)) == (turns.in_use, turns.waiting)
    assert turns.in_use <= turns.size
    # What may use the reserve waits only for the last place, and nobody waits at an empty pool.
    if any(claim.may_use_reserve and not claim.is_limited for claim in waiting):
        assert turns.in_use >= turns.size - 1
    assert turns.in_use or not waiting


@pytest.mark.parametrize("seed", range(40))
def test_no_place_is_lost_and_code_outside_requests_never_waits_for_the_reserve(seed):
    connections, threads, claims, requests = run_at_random(seed)
    for places, claim in claims:
        places.end(claim)

    assert not any(visit.held or visit.waiting for borrower, _ in requests for visit in borrower.visits.values())
    for places in (connections, threads):
        assert (0, 0, 0) == (places.turns.in_use, places.turns.waiting, places.turns.holders.root.single_holders)
        assert places.turns.size == granted(places.ask_many(None, places.turns.size))


def test_control_the_property_fails_if_such_code_must_leave_the_reserve(monkeypatch):
    monkeypatch.setattr(SemaphoreState, "_admits", lambda self, now, claim: 2 * self.in_use < self.size)
    with pytest.raises(AssertionError):
        [run_at_random(seed) for seed in range(10)]


# -- cost


@pytest.mark.parametrize("kind", [customer, member, credential, lambda number: credential("-", str(number))])
def test_a_decision_costs_no_more_with_a_hundred_times_the_customers(kind):
    def lines_with(customers):
        places = Places(15)
        claims = [places.ask(kind(number)) for number in range(customers)]
        return lines_run_by(lambda: (places.end(claims[0]), places.ask(kind(customers))))

    assert lines_with(5_000) <= 1.25 * lines_with(50)


def test_idle_customers_and_claims_that_gave_up_are_forgotten():
    places = Places(1)
    for number in range(5_000):
        places.end(places.ask(customer(number)))
    places.ask_many(HEAVY, 2)
    for _ in range(5_000):
        places.end(places.ask(HEAVY))

    assert len(places.turns.holders._table) <= 1_024
    assert 1 == len(places.turns.order.all_claims())


def test_two_customers_whose_quick_places_stop_coming_back_leave_a_third_of_a_small_pool():
    places = Places(6)
    locked = [customer("acme"), customer("globex")]
    places.run_steadily([*locked, QUIET], load=0.9)
    claims = [places.ask(caller) for caller in 5 * locked]
    assert 4 == sum(not claim.is_waiting for claim in claims)
    assert not places.ask(QUIET).is_waiting
