"""Workers with the real middleware before one simulated database. Each outage has a control without the window."""

from dataclasses import replace

import pytest

from testsupport.fleets import Action, Fleet, Flood, Query, random_fleet, run_fleet

pytestmark = pytest.mark.slow

SCRIPT = {"clients": 120, "query_s": 0.25}
EXPORTS = {"clients": 40, "query_s": 3.0, "path": "/export"}
LOCKED = {"is_locked": True, "usual_per_s": 6.0}
OUTAGES = {
    "a script on few cores": Fleet(workers=1, cores=4, pool_size=0, **SCRIPT),
    "exports on few cores": Fleet(workers=4, cores=6, **EXPORTS),
    "a script behind PgBouncer": Fleet(workers=2, bouncer=12, pool_size=0, **SCRIPT),
    "a lock behind PgBouncer": Fleet(workers=4, bouncer=16, **LOCKED),
}


@pytest.mark.parametrize("name", OUTAGES)
def test_an_outage_is_contained_from_its_first_second(name):
    outcome = run_fleet(OUTAGES[name])
    assert outcome.is_contained()
    assert outcome.work >= 0.6 or OUTAGES[name].is_locked


@pytest.mark.parametrize("name", ["exports on few cores", "a lock behind PgBouncer"])
def test_control_without_the_reserve(name):
    assert not run_fleet(replace(OUTAGES[name], length_s=12.0), reserve=False).is_contained()


@pytest.mark.parametrize("servers", [1, 4])
def test_the_first_wave_of_a_script_is_contained(servers):
    fleet = Fleet(workers=4, servers=servers, has_redis=servers > 1, cores=6, length_s=12.0, **SCRIPT)
    assert run_fleet(fleet).is_contained()


@pytest.mark.parametrize("workers", [1, 2])
def test_two_locked_customers_leave_room_in_pools_of_six(workers):
    fleet = Fleet(workers=workers, pool_size=6, is_locked=True, culprits=("acme", "globex"), usual_per_s=16.0)
    assert run_fleet(replace(fleet, length_s=8.0)).is_contained()


@pytest.mark.parametrize("workers", [1, 3])
def test_flooders_share_the_window_by_weight(workers):
    floods = (Flood("acme", 60, "/search", 0.25), Flood("globex", 60, "/search", 0.25))
    served = run_fleet(Fleet(workers=workers, cores=8, floods=floods, weights={"acme": 3})).served_by_flooder
    assert pytest.approx(3.0, rel=0.25) == served["acme"] / served["globex"]


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("flood", [SCRIPT, EXPORTS], ids=["script", "exports"])
def test_a_flooders_people_can_log_in_and_open_a_page(flood, workers):
    login = Action(6.0, "login", "acme", (Query("/login", 0.02),), 1)
    page = Action(8.0, "page", "acme", (Query("/profile", 0.02),) * 12, 12)
    outcome = run_fleet(Fleet(workers=workers, cores=6, length_s=12.0, actions=(login, page), **flood))
    assert 0 == outcome.quiet_failed
    assert max(outcome.action_s.values()) < 0.4


def test_exports_fill_pgbouncer_only_for_a_moment():
    outcome = run_fleet(Fleet(workers=2, bouncer=12, pool_size=0, **EXPORTS))
    assert 0 == outcome.quiet_failed
    assert outcome.quiet_p95_s(5.0) <= 0.25


def test_a_flood_that_grows_slowly_does_not_become_usual():
    fleet = Fleet(workers=1, cores=4, clients=60, query_s=0.25, quiet_per_s=10, ramp_s=90.0, length_s=100.0)
    assert run_fleet(fleet).is_contained(start=70.0)


def test_a_flood_that_began_in_a_night_without_others_is_contained_in_the_morning():
    fleet = Fleet(workers=1, cores=4, clients=12, query_s=1.0, path="/export", night_s=90.0, length_s=125.0)
    assert run_fleet(fleet).is_contained(start=105.0)


def test_the_log_says_who_uses_the_database():
    text = "the database is slow, and acme uses most of it, on GET /export, so its further requests wait"
    assert ("W062", text) in run_fleet(replace(OUTAGES["exports on few cores"], length_s=10.0)).hints


def served_part(fleet, seed=0):
    ours = run_fleet(fleet, seed)
    assert 0 == ours.heavy_failed + ours.quiet_failed
    return ours.served(fleet.length_s) / run_fleet(fleet, seed, has_middleware=False).served(fleet.length_s)


@pytest.mark.parametrize(
    "heavy",
    [
        {"query_s": 0.25},
        {"query_s": 1.0, "path": "/export"},
        {"query_s": 0.02, "then_s": 2.0, "path": "/chat"},
    ],
    ids=str,
)
def test_a_heavy_customer_on_a_large_database_loses_little(heavy):
    assert served_part(Fleet(workers=2, clients=14, **heavy)) >= 0.9


@pytest.mark.parametrize("slower_from_s", [0.5, 10.0])
def test_a_heavy_customer_is_not_blamed_for_a_database_that_is_slower_for_everybody(slower_from_s):
    fleet = Fleet(workers=2, clients=14, query_s=0.5, path="/export", slower_from_s=slower_from_s, length_s=40.0)
    assert served_part(fleet) >= 0.7


def test_a_page_of_eight_is_not_delayed():
    page = Fleet(workers=1, clients=8, query_s=0.05, ramp_s=0.0, is_repeated=False, usual_per_s=0.0, length_s=1.0)
    slowest_s = [max(one[1] for one in run_fleet(page, has_middleware=ours).heavy) for ours in (True, False)]
    assert slowest_s[0] <= 1.2 * slowest_s[1]


@pytest.mark.parametrize("options", [{}, {"max_wait": 2}], ids=str)
def test_long_queries_that_look_like_a_lock_are_delayed_but_do_not_fail(options):
    fleet = Fleet(workers=1, pool_size=0, clients=14, query_s=50.0, ramp_s=7.0, is_repeated=False, quiet_per_s=2.0)
    assert [200] * 14 == [status for _, _, status in run_fleet(replace(fleet, usual_per_s=0.0), **options).heavy]


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "least"), [("ample", 0.9), ("slowdown", 0.7)])
@pytest.mark.parametrize("seed", range(8))
def test_random_heavy_customers_that_do_no_harm(kind, least, seed):
    assert served_part(random_fleet(kind, seed), seed) >= least
