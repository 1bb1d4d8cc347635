"""Sharing through Redis over sockets: the short versions of ``bench_skew``, ``bench_off_path``, ``bench_sharing_cost``.

A saturated core is left to the full ones. Limits are twice as wide as theirs; each has a control beside it that would
pass if the benchmark could not tell.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from loadtests import bench_off_path, bench_sharing_cost, bench_skew
from loadtests.harness.reports import Report, first_that_holds

pytestmark = [pytest.mark.slow, pytest.mark.timed]


@pytest.fixture(scope="module", params=[host.name for host in bench_skew.QUICK.hosts])
def host(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def skew(host: str) -> Report:
    plan = replace(bench_skew.QUICK, server=host, crowd=None)
    return first_that_holds(lambda placement: bench_skew.measure(plan, placement))


@pytest.fixture(scope="module")
def crowd() -> Report:
    return first_that_holds(lambda placement: bench_skew.measure(replace(bench_skew.QUICK, hosts=()), placement))


@pytest.fixture(scope="module")
def latency() -> Report:
    plan = replace(bench_off_path.QUICK, throughput=None)
    return first_that_holds(lambda placement: bench_off_path.measure(plan, placement))


@pytest.fixture(scope="module")
def at_work() -> Report:
    both, load = bench_off_path.QUICK.throughput, "10 ms, 8 slots"
    assert both is not None
    plan = replace(bench_off_path.QUICK, latency=None, throughput=replace(both, least={load: both.least[load]}))
    return first_that_holds(lambda placement: bench_off_path.measure(plan, placement))


@pytest.fixture(scope="module")
def cost() -> Report:
    return first_that_holds(lambda _: bench_sharing_cost.measure(bench_sharing_cost.QUICK))


def _holds(report: Report, *names: str) -> None:
    for name in names:
        assert report.checks[name].holds, report.checks


def test_customers_on_different_processes_share_the_whole_equally(skew: Report, host: str) -> None:
    _holds(skew, f"{host}, two customers: first ÷ second off by", f"{host}, two customers: lost connections")


def test_control_without_redis_the_customer_on_more_processes_gets_more(skew: Report, host: str) -> None:
    _holds(skew, f"{host}, two customers, control: first ÷ second")


def test_who_gets_its_share_elsewhere_is_not_shut_out(skew: Report, host: str) -> None:
    _holds(
        skew,
        f"{host}, two customers: longest wait where they meet (s)",
        f"{host}, two customers: refused where they meet",
        f"{host}, two customers: refused in all",
    )


def test_a_crowd_on_some_processes_each_shares_by_weight(crowd: Report) -> None:
    _holds(crowd, "crowd: least ÷ greatest", "crowd: lost connections")


def test_control_without_redis_a_crowd_does_not(crowd: Report) -> None:
    _holds(crowd, "crowd, control: least ÷ greatest")


def test_a_slow_redis_delays_nobody_who_need_not_wait(latency: Report) -> None:
    _holds(latency, "latency, Redis + 40 ms: p99 grows by (ms)", "latency, Redis + 40 ms: refused or failed")


def test_control_a_limiter_that_asks_first_is_as_slow_as_redis(latency: Report) -> None:
    _holds(latency, "latency, control: p99 grows by (ms)")


def test_sharing_keeps_the_throughput_where_slots_are_the_limit(at_work: Report) -> None:
    _holds(at_work, "10 ms, 8 slots: throughput ratio", "10 ms, 8 slots: lost connections")


def test_control_two_slots_of_eight_less_are_noticed(at_work: Report) -> None:
    _holds(at_work, "10 ms, 8 slots, control: throughput ratio")


def test_many_requests_share_a_script_call(at_work: Report) -> None:
    _holds(at_work, "10 ms, 8 slots: script calls per second")


def test_sharing_costs_a_small_part_of_a_limiter_that_asks_redis(cost: Report) -> None:
    _holds(cost, "ours with Redis ÷ slowapi with Redis")


def test_control_the_least_that_asks_redis_for_each_request_costs_more_than_that(cost: Report) -> None:
    _holds(cost, "control: one INCR ÷ slowapi with Redis")
