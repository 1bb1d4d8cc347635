"""Who counts as a flooder."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.scheduling.protection.floods.flooders import Count, Flooders

pytestmark = pytest.mark.unit

ACME = 1
LARGE_CUSTOMERS = dict.fromkeys((2, 3, 4), Count(30))


class Service:
    def __init__(self, *, has_others=False):
        self.has_others = has_others
        self.now = 0.0
        self.flooders = Flooders()

    def run(self, seconds, counts, *, is_slow=False, is_sure=False):
        """Return whether acme floods in the end."""
        for _ in range(round(10 * seconds)):
            self.now += 0.1
            if self.has_others:
                self.flooders.raise_levels(self.now, counts, are_others_quick=not is_slow)
            self.flooders.update(self.now, 0.1, counts, are_others_slow=is_slow, is_sure=is_sure)
        return ACME in self.flooders

    def burst(self, requests):
        self.flooders.note_burst(self.now, ACME, requests, 1.0)
        return ACME in self.flooders


def test_two_dozen_requests_at_once_are_a_flood():
    assert [False, True] == [Service().burst(requests) for requests in (23, 24)]


@pytest.mark.parametrize(("is_slow", "seconds"), [(False, 12), (True, 2)])
def test_eight_connections_become_a_flood_and_sooner_if_others_are_slow(is_slow, seconds):
    service = Service()
    assert not service.run(seconds - 0.2, {ACME: Count(8)}, is_slow=is_slow)
    assert service.run(0.4, {ACME: Count(8)}, is_slow=is_slow)


def test_a_larger_flood_does_not_hasten_a_sync_and_does_not_hide_a_second_flood():
    service = Service()
    counts = {ACME: Count(8), 2: Count(4, held=100)}
    assert [False, True] == [service.run(10, counts, is_slow=True) for _ in range(2)]


@pytest.mark.parametrize(("running", "weight", "floods"), [(80, 1, False), (120, 1, True), (120, 2, False)])
def test_a_customer_is_compared_with_the_others_by_weight(running, weight, floods):
    service = Service()
    service.run(5, LARGE_CUSTOMERS)
    assert not service.burst(60)
    assert floods == service.run(60, {ACME: Count(running, weight=weight), **LARGE_CUSTOMERS})


@pytest.mark.parametrize("weight", [0.01, 1, 100])
@pytest.mark.parametrize(("running", "floods"), [(80, False), (120, True)])
def test_only_the_ratio_of_weights_counts(running, floods, weight):
    counts = {tag: count._replace(weight=weight) for tag, count in {ACME: Count(running), **LARGE_CUSTOMERS}.items()}
    assert floods == Service().run(60, counts)


@pytest.mark.parametrize(("usual", "floods"), [(3.0, False), (0.1, True)], ids=["its usual part", "control"])
def test_the_largest_customer_is_no_flooder_when_everybodys_requests_pile_up(usual, floods):
    service = Service()
    service.run(30, {ACME: Count(usual), **dict.fromkeys((2, 3, 4), Count(0.5))})
    assert floods == service.run(20, {ACME: Count(60), **dict.fromkeys((2, 3, 4), Count(10))}, is_slow=True)


@pytest.mark.parametrize("has_grown", [True, False], ids=["it has grown", "control"])
def test_the_piles_of_its_victims_do_not_hide_a_flooder(has_grown):
    counts = {ACME: Count(12, has_grown=has_grown), **LARGE_CUSTOMERS}
    assert has_grown == Service().run(2, counts, is_slow=True)


def test_a_flood_lasts_while_it_is_held_back_and_through_a_pause():
    service = Service()
    service.burst(40)
    assert not service.flooders.is_certain(ACME)
    assert service.run(100, {ACME: Count(1, held=39)})
    assert service.flooders.is_certain(ACME)
    assert [True, False] == [service.run(20, {}) for _ in range(2)]


def test_requests_that_pile_up_for_a_moment_do_not_make_a_flood_certain():
    service = Service()
    service.burst(26)
    service.run(10, {ACME: Count(1, held=10)})
    service.run(1, {ACME: Count(1, held=28)})
    assert not service.flooders.is_certain(ACME)


def test_a_wave_that_has_drained_is_soon_forgotten():
    service = Service()
    service.burst(40)
    assert not service.run(3, {ACME: Count(1, held=2)})


@given(st.lists(st.tuples(st.floats(0, 3), st.lists(st.floats(0, 500), max_size=5), st.booleans()), max_size=10))
def test_three_requests_are_never_a_flood_whatever_the_others_do(steps):
    service = Service()
    for running, others, is_slow in steps:
        counts = {tag: Count(number) for tag, number in enumerate(others, 2)}
        assert not service.run(2, {ACME: Count(running), **counts}, is_slow=is_slow)


@pytest.mark.parametrize(("held", "floods"), [(40, False), (0, True)], ids=["beside a certain flood", "control"])
def test_a_dashboard_that_has_piled_up_is_no_second_flood(held, floods):
    service = Service()
    service.flooders.note_flood(service.now, 2)
    service.run(3, {2: Count(1, held=held)}, is_slow=True)
    assert floods == service.run(2, {2: Count(1, held=held), ACME: Count(8, has_grown=True)}, is_slow=True)


@pytest.mark.parametrize(("pause_s", "floods"), [(8, True), (12, False)])
def test_a_small_flood_is_remembered_for_as_long_as_it_was_held_back(pause_s, floods):
    service = Service()
    service.burst(24)
    service.run(10, {ACME: Count(2, held=15)})
    assert floods == service.run(pause_s, {})


@pytest.mark.parametrize(("is_slow", "floods"), [(False, False), (True, True)])
def test_a_flood_beside_quick_others_becomes_its_customers_level(is_slow, floods):
    service = Service(has_others=True)
    assert service.run(5, {ACME: Count(100)}, is_slow=is_slow)
    assert floods == service.run(15, {ACME: Count(100)}, is_slow=is_slow)
    assert floods != service.flooders.is_calm


def test_a_flood_that_is_held_back_does_not_become_its_customers_level():
    assert Service(has_others=True).run(60, {ACME: Count(20, held=80)})


@pytest.mark.parametrize(
    ("running", "is_sure", "floods"), [(120, True, False), (180, False, False), (180, True, True), (250, False, True)]
)
def test_a_customer_that_came_with_the_worker_floods_only_beyond_that_level(running, is_sure, floods):
    service = Service(has_others=True)
    assert not service.run(10, {ACME: Count(100, is_filling=True)})
    assert floods == service.run(10, {ACME: Count(running)}, is_slow=True, is_sure=is_sure)
