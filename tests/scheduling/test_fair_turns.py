"""The fair semaphore: whose turn it is, who may use the reserve, and that no place is ever lost."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from ezthrottle_provider.scheduling import Caller, Limits
from ezthrottle_provider.scheduling.fair_turns import Borrower, ClaimState, FairTurns, PlaceClaim
from ezthrottle_provider.scheduling.headroom import ALONE_S, Headroom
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

    def __init__(self, size, **options):
        self.turns = FairTurns(size, **options)
        self.now = 0.0

    def ask(self, caller, *, route="GET /", borrower=None):
        claim = PlaceClaim(borrower or Borrower(self.now), caller, route, is_limited=caller is not None)
        if not self.turns.take_at_once(self.now, claim):
            self.turns.enqueue(self.now, claim)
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


def test_the_oldest_request_of_a_customer_goes_first():
    places = Places(1)
    first = places.ask(HEAVY)
    places.ask(HEAVY, borrower=Borrower(0.0))
    older = places.ask(HEAVY, borrower=Borrower(-1.0))
    assert [older] == places.end(first)


# -- the reserve


def test_a_heavy_customer_leaves_a_quarter_of_a_new_pool_to_whoever_comes():
    places = Places(16)
    assert 12 == granted(places.ask_many(HEAVY, 30))
    assert 4 == granted([places.ask(customer(number)) for number in range(5)])


def test_control_without_the_reserve_it_takes_everything(monkeypatch):
    monkeypatch.setattr(Headroom, "admits", lambda *arguments: True)
    assert 16 == granted(Places(16).ask_many(HEAVY, 30))


@pytest.mark.parametrize(("load", "left"), [(0.05, 4), (3.0, 6), (8.0, 13), (40.0, 20)])
def test_the_reserve_is_what_the_others_need_but_at_least_a_tenth_and_at_most_half(load, left):
    places = Places(40)
    places.run_steadily([customer(number) for number in range(8)], load=load)
    assert 40 - left == granted(places.ask_many(HEAVY, 100))


def test_a_customers_own_past_load_reserves_nothing_against_it():
    places = Places(40)
    places.run_steadily([HEAVY], load=8.0)
    assert 36 == granted(places.ask_many(HEAVY, 100))


def test_a_customer_whose_places_have_stopped_coming_back_leaves_more():
    places = Places(15)
    places.run_steadily([customer(number) for number in range(8)], load=1.2)
    claims = []
    for _ in range(20):
        claims.append(places.ask(HEAVY))
        places.now += 0.1
    assert 10 == granted(claims)


@pytest.mark.parametrize("culprits", [2, 3, 6])
def test_several_heavy_customers_together_leave_room(culprits):
    places = Places(16)
    claims = [places.ask(customer(number % culprits)) for number in range(60)]
    assert 12 == granted(claims)


def test_a_light_customer_may_take_several_places_of_the_reserve_on_a_route_that_was_quick():
    places = Places(16)
    places.end(places.ask(QUIET))
    places.ask_many(HEAVY, 30)
    assert 3 == granted(places.ask_many(QUIET, 4))


def test_control_on_an_unknown_route_it_gets_one():
    places = Places(16)
    places.end(places.ask(QUIET))
    places.ask_many(HEAVY, 30)
    assert 1 == granted(places.ask_many(QUIET, 4, route="GET /export"))


def test_a_customer_that_has_been_alone_for_a_minute_gets_every_place():
    places = Places(16)
    claims = places.ask_many(HEAVY, 30)
    places.now += ALONE_S
    places.turns.dispatch(places.now)
    assert 16 == granted(claims)


@pytest.mark.parametrize("size", [1, 2, 3])
def test_a_tiny_pool_keeps_no_reserve_from_unknown_requests(size):
    assert size == granted(Places(size).ask_many(HEAVY, 10))


def after_exports(size, exporters, *, has_quick_requests=True):
    """Return a pool at which each of the exporters has had two exports of 4 s."""
    places = Places(size)
    for exporter in exporters * 2:
        claim = places.ask(exporter, route="GET /export")
        places.now += 4.0
        places.end(claim)
    if has_quick_requests:
        places.run_steadily([QUIET], load=0.2)
    return places


@pytest.mark.parametrize("size", [2, 3, 4, 8])
@pytest.mark.parametrize("kind", [customer, member, lambda number: credential("-", f"192.0.2.{number}")])
def test_customers_with_one_export_each_leave_a_place_to_quick_requests(kind, size):
    exporters = [kind(number) for number in range(size + 1)]
    places = after_exports(size, exporters)
    exports = [places.ask(exporter, route="GET /export") for exporter in exporters]
    running = granted(exports)
    assert size - 1 == running

    quick = places.ask(QUIET)
    assert not quick.is_waiting
    assert [] == places.end(quick)
    assert [exports[running]] == places.end(exports[0])


def test_control_where_all_requests_are_long_they_get_every_place():
    exporters = [customer(number) for number in range(5)]
    places = after_exports(4, exporters, has_quick_requests=False)
    assert 4 == granted([places.ask(exporter, route="GET /export") for exporter in exporters])


def test_an_export_does_not_wait_for_ever_behind_places_that_never_come_back():
    exporters = [customer(number) for number in range(2)]
    places = after_exports(2, exporters)
    _, waiting = (places.ask(exporter, route="GET /export") for exporter in exporters)
    places.now += 17.0
    assert [waiting] == places.turns.dispatch(places.now)


def test_code_outside_requests_may_use_the_reserve():
    places = Places(16)
    places.ask_many(HEAVY, 30)
    assert 4 == granted(places.ask_many(None, 10))


def test_a_request_that_holds_a_connection_may_use_the_reserve():
    places = Places(16)
    holder, *_ = places.ask_many(HEAVY, 30)
    assert not places.ask(HEAVY, borrower=holder.borrower).is_waiting


def test_control_holding_a_thread_is_no_such_reason():
    places = Places(16, are_connections=False)
    holder, *_ = places.ask_many(HEAVY, 30)
    assert places.ask(HEAVY, borrower=holder.borrower).is_waiting


# -- callers that are not named yet


def test_a_credential_does_not_wait_behind_the_flooder_of_its_address():
    places = Places(16)
    places.ask_many(credential("flooder"), 30)
    assert not places.ask(credential("quiet")).is_waiting


def test_invented_keys_get_no_more_than_one_key():
    places = Places(16)
    assert 12 == granted([places.ask(credential(f"invented {number}")) for number in range(100)])
    assert not places.ask(QUIET).is_waiting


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
    threads = Places(random.choice([2, 5, 12]), are_connections=False)
    requests = [(Borrower(float(number)), random.choice(CALLERS)) for number in range(25)]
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
            places.turns.privilege(places.now, claim)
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
    # Whoever asked while it held a connection waits only if nothing is free, and nobody waits at an empty pool.
    if any(claim.may_use_reserve for claim in waiting):
        assert turns.in_use == turns.size
    assert turns.in_use or not waiting


@pytest.mark.parametrize("seed", range(40))
def test_no_place_is_lost_and_a_request_with_a_connection_never_waits_for_the_reserve(seed):
    connections, threads, claims, requests = run_at_random(seed)
    for places, claim in claims:
        places.end(claim)

    assert [0] * len(requests) == [borrower.connections for borrower, _ in requests]
    for places in (connections, threads):
        assert (0, 0, 0) == (places.turns.in_use, places.turns.waiting, places.turns.holders.root.single_holders)
        assert places.turns.size == granted(places.ask_many(None, places.turns.size))


def test_control_the_property_fails_if_such_a_request_must_leave_the_reserve(monkeypatch):
    def admits(self, now, claim):
        return self.headroom.admits(now, claim.holder, claim.route, self.size)

    monkeypatch.setattr(FairTurns, "_admits", admits)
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
    assert all(len(waiters.claims) < 50 for waiters in places.turns._waiters.values())
