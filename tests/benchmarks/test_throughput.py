"""What fair queues complete beside a plain limiter: the short version of ``bench_throughput``, limits twice as wide."""

from __future__ import annotations

from dataclasses import replace

import pytest

from loadtests.bench_throughput import QUICK, measure
from loadtests.harness.reports import Report, first_that_holds

pytestmark = [pytest.mark.slow, pytest.mark.timed]


@pytest.fixture(scope="module")
def at_work() -> Report:
    return first_that_holds(lambda placement: measure(replace(QUICK, saturated=None), placement))


@pytest.fixture(scope="module")
def trivial() -> Report:
    return first_that_holds(lambda placement: measure(replace(QUICK, at_work=None), placement))


def test_fair_queues_complete_nearly_what_a_shared_fifo_does(at_work: Report) -> None:
    assert at_work.checks["10 ms, 8 slots: throughput ratio"].holds, at_work.checks
    assert at_work.checks["10 ms, 8 slots, fair: lost connections"].holds, at_work.checks


def test_control_one_slot_of_eight_less_is_noticed(at_work: Report) -> None:
    assert at_work.checks["10 ms, 8 slots, control: throughput ratio"].holds, at_work.checks


def test_fair_queues_leave_most_of_a_saturated_core_to_a_trivial_handler(trivial: Report) -> None:
    assert trivial.checks["trivial handler: throughput ratio"].holds, trivial.checks
    assert trivial.checks["trivial handler, fair: lost connections"].holds, trivial.checks


def test_control_a_middleware_that_does_nothing_is_seen(trivial: Report) -> None:
    assert trivial.checks["with an empty middleware, control: throughput ratio"].holds, trivial.checks
