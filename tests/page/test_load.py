"""The short form of the benchmark of open pages, with its control."""

from __future__ import annotations

import pytest

from loadtests.bench_dashboard import QUICK, measure
from loadtests.harness.servers import Placement


@pytest.mark.slow
@pytest.mark.timed
def test_ten_open_pages_cost_a_service_with_many_customers_next_to_nothing() -> None:
    with Placement() as placement:
        report = measure(QUICK, placement)
    assert report.ok, report.checks
