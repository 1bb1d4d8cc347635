"""The chart has the last hour of all processes, whenever they have started."""

import re

import pytest

from ezthrottle_provider.dashboard.chart import Chart
from ezthrottle_provider.dashboard.runtime_source import source_of
from ezthrottle_provider.monitor.history import ChartPoint
from tests.dashboard.visits import visit_with_token
from testsupport.dashboard.simulation import MonitorSimulation
from testsupport.marks import extended_except


@pytest.mark.parametrize("every_s", extended_except([2, 10], 10))
def test_the_page_opens_with_the_last_hour_and_a_y_axis(every_s: int) -> None:
    simulation = MonitorSimulation(slots=2)
    simulation.service = lambda route, running: 10_000.0
    simulation.client("anna", pause_s=0.1, connections=30)
    simulation.run(1.0)
    for _ in range(3700 // every_s):
        simulation.clock.advance(every_s)
        simulation.provider.runtime.monitor.take_sample()
    view = source_of(simulation.provider.runtime).view()
    assert {30} == set(Chart(view.charts, view.slots, view.wall_time).stacked)
    body = visit_with_token(simulation.provider.page()).body.decode()
    assert "an hour ago" in body
    assert ["30", "15", "0"] == re.findall(r"<span>(\d+)</span>", body)


def test_a_column_adds_up_the_waits_and_rejections_of_an_old_and_a_new_process() -> None:
    old = [ChartPoint(3000, 1, 0, 0), ChartPoint(5970, 4, 10, 5)]
    new = [ChartPoint(5970, 1, 7, 1), ChartPoint(5972, 3, 2, 1)]
    chart = Chart([old, new, []], None, 6000.0)
    assert (4, 17, 7, 22) == (chart.running[-1], chart.waiting[-1], chart.rejected[-1], chart.top)


def test_a_wide_column_does_not_add_up_requests_that_ran_at_different_times() -> None:
    quiet = [ChartPoint(3000, 1, 0, 0, 0.0), ChartPoint(5970, 2, 0, 0, 10.0)]
    assert 4 == round(Chart([quiet] * 12, None, 6000.0).running[-1])
    assert 2 == Chart([quiet] * 2, None, 6000.0).running[-1]
