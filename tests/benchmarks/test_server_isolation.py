"""A flood beside a quiet customer on servers as they are deployed: the short version of ``bench_servers``."""

from __future__ import annotations

from dataclasses import replace

import pytest

from loadtests.bench_servers import QUICK, measure
from loadtests.harness.deployments import COMMANDS
from loadtests.harness.reports import Report, first_that_holds

pytestmark = [pytest.mark.slow, pytest.mark.timed]


@pytest.fixture(scope="module", params=list(COMMANDS))
def report(request: pytest.FixtureRequest) -> Report:
    return first_that_holds(lambda placement: measure(replace(QUICK, server=request.param), placement))


def _hold(report: Report, figure: str) -> None:
    checks = {name: check for name, check in report.checks.items() if name.partition(": ")[2] == figure}
    assert checks
    assert all(check.holds for check in checks.values()), checks


def test_on_every_server_a_quiet_customer_hardly_feels_a_flood(report: Report) -> None:
    _hold(report, "p99 ratio")


def test_on_no_server_is_it_refused(report: Report) -> None:
    _hold(report, "quiet refused or failed")


def test_control_behind_one_queue_for_all_it_feels_the_flood(report: Report) -> None:
    _hold(report, "control, p99 ratio")
