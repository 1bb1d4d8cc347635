"""The rate headers let a client keep all workers busy, and promise nothing above a configured limit."""

from __future__ import annotations

import pytest

from ezthrottle_provider.scheduling.peers import ClusterTotals
from tests.inbound.middleware.wsgi_harness import AppHarness, hello

pytestmark = pytest.mark.unit


def announced(*, workers=3, cluster=None, keys=("anna",), **options):
    """Return the (rate, concurrency) that one of the workers settles on, if a request takes half a second."""

    def app(environ, start_response):
        harness.clock.advance(0.5)
        return hello(environ, start_response)

    harness = AppHarness(app, **{"threads": 2, "max_concurrent": "auto", **options})
    harness.provider.hosting.count_processes = lambda: workers
    harness.provider.gate.scheduler.pools["default"].peers.cluster = cluster
    for key in keys * 8:
        harness.provider.gate.tick()
        response = harness.request(key=key)
        response.read()
    headers = dict(response.headers)
    return float(headers["x-ezthrottle-rps"]), int(headers["x-ezthrottle-max-concurrent"])


def in_redis(workers):
    return ClusterTotals(slots=2 * workers, verified=1.0, unverified=0.0, processes=workers)


@pytest.mark.parametrize(("known", "expected"), [(1, (12, 6)), (2, (12, 6)), (3, (12, 6)), (5, (20, 10))])
def test_workers_count_before_redis_knows_of_them(known, expected):
    assert expected == announced(max_concurrent=2, cluster=in_redis(known))
