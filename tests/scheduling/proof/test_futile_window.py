"""A window whose cut has not made requests quicker is as tight as is worth trying."""

from math import log

import pytest

from ezthrottle_provider.scheduling.protection.automatic.latency_baseline import LogMean, RouteLatency
from ezthrottle_provider.scheduling.protection.automatic.window import ConcurrencyWindow, Slowdown


def measured(latency_s, running):
    return LogMean(weight=32.0, latency=log(latency_s), concurrency=log(running))


@pytest.mark.parametrize(
    ("latency_s", "running", "expected"),
    [(0.05, 3, True), (0.02, 3, False), (0.05, 5, False)],
    ids=["no bottleneck", "a queue", "hardly cut"],
)
def test_a_cut_is_in_vain_if_fewer_requests_take_as_long(latency_s, running, expected):
    window = ConcurrencyWindow(0.0, Slowdown(loaded=measured(0.05, 8), unloaded=measured(0.02, 2)))
    route = RouteLatency("GET /items", 0.0, recent=measured(latency_s, running))
    assert expected == window.has_cut_in_vain(route)
