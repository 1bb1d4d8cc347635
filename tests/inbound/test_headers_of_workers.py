"""The rate headers let a client keep all workers busy, and promise nothing above a configured limit."""

import pytest

from ezthrottle_provider.scheduling.peers import FleetTotals
from ezthrottle_provider.scheduling.protection.rules import PoolProtection
from tests.inbound.middleware.wsgi_harness import AppHarness, hello

pytestmark = pytest.mark.unit


def announced(*, workers=3, cluster=None, keys=("anna",), **options):
    """Return the (rate, concurrency) that one of the workers settles on, if a request takes half a second."""

    def app(environ, start_response):
        harness.clock.advance(0.5)
        return hello(environ, start_response)

    harness = AppHarness(app, **{"threads": 2, "max_concurrent": "auto", **options})
    harness.provider.runtime.hosting.count_processes = lambda: workers
    harness.provider.runtime.gate.scheduler.pools["default"].peers.cluster = cluster
    if "max_concurrent_total" in options:
        harness.provider.runtime.gate.scheduler.pools["default"].peers.total = options["max_concurrent_total"]
    for key in keys * 8:
        harness.provider.runtime.gate.ticks.tick()
        response = harness.request(key=key)
        response.read()
    headers = dict(response.headers)
    return float(headers["x-ezthrottle-rps"]), int(headers["x-ezthrottle-max-concurrent"])


def in_redis(workers):
    return FleetTotals(slots=2 * workers, verified=1.0, unverified=0.0, processes=workers)


@pytest.mark.parametrize("cluster", [None, in_redis(1), in_redis(3)], ids=str)
@pytest.mark.parametrize("setting", [None, "auto"])
def test_a_customer_alone_may_open_spare_connections_at_the_rate_of_the_threads(setting, cluster):
    assert (12, 18) == announced(max_concurrent=setting, cluster=cluster)


@pytest.mark.parametrize(("known", "expected"), [(1, (12, 6)), (2, (12, 6)), (3, (12, 6)), (5, (20, 10))])
def test_workers_count_before_redis_knows_of_them(known, expected):
    assert expected == announced(max_concurrent=2, cluster=in_redis(known))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"max_concurrent": 2}, (12, 6)),
        ({"max_concurrent": "1-2"}, (12, 6)),
        ({"max_concurrent_total": 5}, (10, 5)),
        ({"max_concurrent_total": 5, "cluster": in_redis(1)}, (10, 5)),
        ({"pools": {"few": {"max_concurrent": "1-2"}}, "routes": [{"path": "/", "pool": "few"}]}, (12, 6)),
        ({"tiers": {"default": {"max_concurrent": 4}}}, (8, 4)),
        ({"tiers": {"default": {"max_concurrent": 8}}}, (12, 8)),
        ({"tiers": {"default": {"max_concurrent": 8, "shared_queue": True}}}, (12, 8)),
        ({"tiers": {"default": {"rps": 5}}}, (5, 18)),
    ],
    ids=str,
)
def test_configured_limits_cap_the_headers(options, expected):
    assert expected == announced(**options)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        pytest.param({"workers": 1}, (4, 2), id="one worker"),
        pytest.param({"threads": 1}, (6, 3), id="sync workers"),
        pytest.param({"threads": 32}, (24, 12), id="the window can still grow"),
        pytest.param({"keys": ("anna", "ben")}, (6, 3), id="another customer"),
    ],
)
def test_no_spare_connections_where_they_would_only_add_load(options, expected):
    assert expected == announced(**options)


def test_no_spare_connections_in_an_overload(monkeypatch):
    monkeypatch.setattr(PoolProtection, "is_capacity_known", True)
    assert (12, 6) == announced()
