"""The uses and the fair shares in the table of customers add up to 100 %."""

import re

import pytest

from ezthrottle_provider.monitor.history import recent_rates
from ezthrottle_provider.monitor.samples import CustomerState
from ezthrottle_provider.monitor.shares import with_fair_shares
from ezthrottle_provider.sharing.fleet_status import _merge_customers
from ezthrottle_provider.sharing.process_status import PoolStatus, ProcessStatus
from tests.dashboard.visits import visit_with_token
from testsupport.dashboard.simulation import MonitorSimulation


def worker(*customers: CustomerState) -> ProcessStatus:
    pool = PoolStatus("", slots=1, in_flight=0, waiting=0, automatic=True)
    return ProcessStatus("web", 0.0, False, 3, 1, 0, 0, 0, 0, list(customers), [], [], pools=[pool])


@pytest.mark.parametrize("customers", [1, 3, 7, 40])
def test_the_percentages_of_customers_that_are_mostly_idle_add_up(customers: int) -> None:
    simulation = MonitorSimulation(slots=None)
    simulation.service = lambda route, running: 0.005
    for number in range(customers):
        simulation.client(f"c{number}", pause_s=1.0)
    simulation.run(20.0)

    body = visit_with_token(simulation.provider.page(), "/").body.decode()
    assert 100 == sum(map(int, re.findall(r"uses (\d+) %", body)))
    assert 100 == sum(map(int, re.findall(r"fair share is (\d+) %", body)))


@pytest.mark.slow
@pytest.mark.parametrize("long_s", [3.0, 1000.0])
def test_use_counts_running_requests_and_more_quick_ones_than_leave_a_record(long_s: float) -> None:
    simulation = MonitorSimulation(slots=None)
    simulation.service = lambda route, running: long_s if route == "/export" else 0.001
    simulation.client("slow", pause_s=0.0, route="/export", connections=3)
    simulation.client("quick", pause_s=0.0, connections=2)
    simulation.run(14.0)

    uses = {row.customer: row.use for row in recent_rates(simulation.provider.runtime.monitor.samples())}
    assert pytest.approx({"id:slow": 0.75, "id:quick": 0.25}, abs=0.02) == uses


def test_shared_queues_and_unverified_callers_divide_the_share_of_their_group() -> None:
    members = [CustomerState(queue="tier:free", queue_weight=1.0)] * 2
    addresses = [CustomerState(verified=False, unverified_share=0.2)] * 4
    rows = with_fair_shares([CustomerState(weight=3.0), *members, *addresses], is_complete=True)
    assert pytest.approx([0.6, 0.1, 0.1, 0.05, 0.05, 0.05, 0.05]) == [row.share for row in rows]


def test_unlisted_customers_keep_their_shares() -> None:
    assert [0.01] == [row.share for row in with_fair_shares([CustomerState(share=0.01)], is_complete=False)]


def test_workers_count_by_their_load_and_an_idle_one_not_at_all() -> None:
    busy = worker(CustomerState(customer="anna", use=1.0, load=1.0))
    calm = worker(CustomerState(customer="ben", use=1.0, load=0.25))
    assert [(0.8, 0.5), (0.2, 0.5)] == [(row.use, row.share) for row in _merge_customers([busy, calm, worker()])]
