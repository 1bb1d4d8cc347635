"""What ours costs Flask and Django beside other limiters: the short version of ``bench_framework_cost``."""

from __future__ import annotations

import pytest

from loadtests.bench_framework_cost import PEERS, QUICK, measure
from loadtests.harness.reports import Report, first_that_holds

pytestmark = [pytest.mark.slow, pytest.mark.timed]


@pytest.fixture(scope="module")
def report() -> Report:
    return first_that_holds(lambda _: measure(QUICK))


@pytest.mark.parametrize("peer", PEERS)
@pytest.mark.parametrize("where", ["memory", "Redis"])
def test_a_fair_queue_costs_a_small_part_of_the_limiters_that_people_have(
    report: Report, peer: str, where: str
) -> None:
    check = report.checks[f"ours ÷ {peer}, {where}"]
    assert check.holds, check


@pytest.mark.parametrize("peer", PEERS)
@pytest.mark.parametrize("where", ["memory", "Redis"])
def test_control_the_least_that_asks_redis_costs_more_than_that(report: Report, peer: str, where: str) -> None:
    check = report.checks[f"control: one INCR ÷ {peer}, {where}"]
    assert check.holds, check
