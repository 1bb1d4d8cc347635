"""Clients that read or send a byte per second: the short version of ``bench_slow_readers``, its limit twice as wide."""

from __future__ import annotations

import pytest

from loadtests.bench_slow_readers import QUICK, measure
from loadtests.harness.reports import Report, first_that_holds

pytestmark = [pytest.mark.slow, pytest.mark.timed]


@pytest.fixture(scope="module")
def report() -> Report:
    return first_that_holds(lambda placement: measure(QUICK, placement))


def test_slow_clients_delay_nobody_else(report: Report) -> None:
    check = report.checks["beside slow clients: p95 ratio"]
    assert check.holds, check


def test_nobody_is_refused_because_others_are_slow(report: Report) -> None:
    check = report.checks["beside slow clients: quiet refused or failed"]
    assert check.holds, check


def test_control_in_one_shared_queue_they_shut_others_out(report: Report) -> None:
    check = report.checks["control: p95 ratio"]
    assert check.holds, check
