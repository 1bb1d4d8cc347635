"""Samples are rare while all is well. An incident is reported as soon, whenever between two of them it begins."""

import pytest

from testsupport.dashboard.simulation import TICK_S, MonitorSimulation
from testsupport.marks import slow_except

pytestmark = pytest.mark.slow


def slow_route(simulation):
    simulation.service = lambda route, running: 0.8 if route == "/reports" else 0.05


def every_other_key_is_refused(simulation):
    simulation.status = lambda route, customer: simulation.random.choice([200, 401])


def reported_after_s(incident, begins_s, *, has_reader):
    simulation = MonitorSimulation()
    for name in ("anna", "ben", "cleo"):
        simulation.client(name, pause_s=0.15, route="/orders")
        simulation.client(name, pause_s=0.25, route="/reports")
    if has_reader:
        simulation.provider.runtime.monitor.note_reader()
    simulation.run(begins_s)

    incident(simulation)
    for ticks in range(1, 40):
        simulation.run(TICK_S)
        if simulation.findings[0].kind != "calm":
            return ticks * TICK_S
    pytest.fail("nothing was reported")


@pytest.mark.parametrize("begins_s", slow_except([20.0, 21.0, 22.0, 23.0, 24.0], 21.0))
@pytest.mark.parametrize("incident", [slow_route, every_other_key_is_refused])
def test_an_incident_is_reported_at_most_a_second_later_than_with_every_sample(incident, begins_s):
    with_every_sample = reported_after_s(incident, begins_s, has_reader=True)
    assert reported_after_s(incident, begins_s, has_reader=False) <= with_every_sample + 1.0
