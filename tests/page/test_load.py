"""The short form of the benchmark of open pages, with its control."""

from __future__ import annotations

import pytest

from loadtests.bench_dashboard import QUICK, measure
from loadtests.harness.reports import first_that_holds


@pytest.mark.slow
@pytest.mark.timed
def test_ten_open_pages_cost_a_service_with_many_customers_next_to_nothing() -> None:
    report = first_that_holds(lambda placement: measure(QUICK, placement))
    assert report.ok, report.checks
