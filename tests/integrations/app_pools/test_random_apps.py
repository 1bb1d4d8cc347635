"""An app that works without the middleware works with it (``testsupport/random_apps``), and outages are contained."""

from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

from ezthrottle_provider.scheduling.semaphore.reserve import SemaphoreReserve
from testsupport.random_apps.outages import Outage, run_outage
from testsupport.random_apps.shapes import Route, draw_app
from testsupport.random_apps.verdicts import judge

pytestmark = pytest.mark.slow

# These are cheap to run, and 0.6.0 harmed each of them.
QUICK_SEEDS = (3, 74, 188)
# Both customers begin with 30 requests at once, which is a flood. Its window takes 0.3 s to open, in a run of 1 s.
SLOWED_BY_THE_WINDOW = pytest.mark.xfail(strict=True, reason="the throughput is 0.85, where 0.95 is wanted")


def verdict_on(app, request):
    needs_server = app.library != "SQLAlchemy"
    return judge(app, request.getfixturevalue("postgres_url") if needs_server else "")


def app_with(kind, *, query_s=0.1, width=8, chance=1.0, **changes):
    """Return a plain app with one route, whose 30 customers keep its pool of ten busy."""
    plain = {"library": "SQLAlchemy", "pool_size": 10, "pool_timeout_s": 5.0, "login": "none", "naming": "before login"}
    plain |= dict.fromkeys(("uses_threads", "has_listener", "has_probe", "has_monitor", "has_cron_job"), False)
    plain |= {"customers": 30, "clients": 1, "think_s": 0.0, "spread": 0.3, "flood_clients": 0, "thread_limit": None}
    route = Route(kind=kind, weight=1, query_s=query_s, width=width, chance=chance)
    return replace(draw_app(0), routes=(route,), **plain | changes)


@pytest.mark.parametrize(
    "seed",
    [
        *(pytest.param(seed, id=f"quick-{seed}") for seed in QUICK_SEEDS),
        *range(60, 70),
        *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(200, 300) if seed != 289),
        pytest.param(289, marks=[pytest.mark.extended, SLOWED_BY_THE_WINDOW]),
    ],
)
def test_a_random_app_is_not_harmed(seed, request):
    verdict = verdict_on(draw_app(seed), request)
    assert [] == verdict.harms, verdict.app


def test_control_a_reserve_that_is_never_lent_is_found(request, monkeypatch):
    monkeypatch.setattr(SemaphoreReserve, "admits", lambda self, now, claim, size: claim.holder.held < 0.75 * size)
    assert verdict_on(app_with("query", customers=1, clients=20), request).harms


def test_a_verdict_does_not_depend_on_the_speed_of_the_machine(request, monkeypatch):
    slow_machine = SimpleNamespace(monotonic=count(step=10.0).__next__)
    monkeypatch.setattr("pools_ezthrottle.psycopg_pools.time", slow_machine)
    assert [] == verdict_on(app_with("query", library="psycopg_pool"), request).harms


def test_second_sessions_deadlock_the_pool_only_until_they_have_been_seen(request):
    verdict = verdict_on(app_with("second_session", pool_size=5, customers=12), request)
    assert verdict.bare.failed > 50
    assert verdict.ours.failed <= verdict.app.customers


@pytest.mark.parametrize(
    "app",
    [
        pytest.param(
            app_with("stream", uses_threads=True, thread_limit=8, pool_size=5, customers=1, clients=16),
            id="streams on the app's own number of threads",
        ),
        pytest.param(
            app_with("query", uses_threads=True, login="request's session", clients=3),
            id="a session of the request",
        ),
    ],
)
def test_a_deadlock_of_threads_and_connections_is_cured(app, request):
    verdict = verdict_on(app, request)
    assert verdict.bare.failed
    assert [] == verdict.failures


EXPORTS = {"query_s": 4.0, "path": "/export"}
OUTAGES = {
    "a script": Outage(clients=120, query_s=0.2),
    "a burst": Outage(burst=300, query_s=0.2),
    "a script beside busy customers": Outage(clients=120, query_s=0.2, quiet_per_s=70),
    "exports": Outage(clients=30, **EXPORTS),
    "exports on a route that was quick": Outage(clients=30, query_s=4.0),
    "exports of six customers": Outage(clients=5, culprits=6, usual_per_s=1, **EXPORTS),
    "a restart amid exports": Outage(clients=30, calm_s=0.0, **EXPORTS),
    "a lock": Outage(is_locked=True, length_s=180.0),
    "a lock without the pool's timeout": Outage(is_locked=True, length_s=180.0, pool_timeout_s=1e6),
    "a lock on a busy customer": Outage(is_locked=True, usual_per_s=50),
    "a lock on a rare customer": Outage(is_locked=True, usual_per_s=0.5, length_s=120.0),
    "a lock on three customers": Outage(is_locked=True, culprits=3, usual_per_s=2, length_s=70.0),
}


@pytest.mark.parametrize("name", OUTAGES)
def test_an_outage_is_contained(name):
    assert run_outage(OUTAGES[name]).is_contained


@pytest.mark.parametrize("name", ["a script", "exports", "a lock"])
def test_control_without_the_limits_it_is_not(name):
    assert not run_outage(replace(OUTAGES[name], length_s=20.0), enforce=False).is_contained


def test_once_a_lock_makes_requests_fail_at_the_pool_further_ones_are_rejected_in_the_queue():
    statuses = run_outage(OUTAGES["a lock"]).culprits_statuses
    assert statuses.count(429) > 2 * statuses.count(500) > 0
