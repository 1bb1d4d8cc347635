"""An API that calls itself without ``nested_headers``: the reserve must not stop the calls for which pages wait."""

from dataclasses import replace

import pytest

from testsupport.fleets import HEAVY, Action, Fleet, Query, run_fleet

pytestmark = pytest.mark.slow

SERVER = Fleet(workers=1, pool_size=0, keeps_connection=True, usual_per_s=0.0, quiet_per_s=10.0, length_s=15.0)


def page(customer, *, widgets, call_s, at_s=1.0):
    """Each widget calls the API three times."""
    widget = Query("/widget", 0.002, calls=((Query("/list", call_s),),) * 3)
    return Action(at_s, "overview", customer, (widget,) * widgets, widgets)


def assert_works_as_without_us(server):
    bare = run_fleet(server, has_middleware=False)
    ours = run_fleet(server)
    assert 0 == ours.quiet_failed
    assert max(ours.action_s.values()) < 2 * max(bare.action_s.values())


@pytest.mark.parametrize("places", ["threads", "pool_size"])
@pytest.mark.parametrize(
    ("size", "widgets", "call_s"), [(9, 7, 0.1), (10, 8, 0.3), (16, 14, 0.3), (4, 3, 0.3), (6, 5, 0.1), (9, 8, 0.1)]
)
def test_a_page_that_nearly_fills_the_workers_or_the_pool_loads(places, size, widgets, call_s):
    pages = (page("anna", widgets=widgets, call_s=call_s),)
    assert_works_as_without_us(replace(SERVER, actions=pages, **{places: size}))


@pytest.mark.parametrize(("size", "widgets", "call_s"), [(6, 2, 0.3), (10, 4, 0.1), (15, 6, 0.8), (7, 3, 0.1)])
def test_so_do_the_pages_of_two_customers_that_nearly_fill_the_pool_together(size, widgets, call_s):
    pages = [page(name, widgets=widgets, call_s=call_s, at_s=at_s) for at_s in (1.0, 15.0) for name in ("anna", "ben")]
    assert_works_as_without_us(replace(SERVER, actions=tuple(pages), pool_size=size, length_s=25.0))


@pytest.mark.parametrize("places", ["threads", "pool_size"])
def test_a_locked_customer_does_not_get_the_last_place_for_what_could_be_an_inner_call(places):
    def locked(at_s, path, number):
        return Action(at_s, "overview", HEAVY, (Query(path, 0.002),) * number, number)

    actions = (locked(1.0, "/widget", 5), locked(13.0, "/list", 1))
    outcome = run_fleet(replace(SERVER, actions=actions, is_locked=True, length_s=20.0, **{places: 6}))
    assert outcome.quiet_p95_s(start=14.0) < 1.0


def test_control_a_page_that_takes_every_thread_fails_without_the_middleware():
    server = replace(SERVER, threads=9, actions=(page("anna", widgets=9, call_s=0.1),))
    assert run_fleet(server, has_middleware=False).quiet_failed > 0
