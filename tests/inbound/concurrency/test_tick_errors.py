"""An error in the periodic work is logged once, and stops neither the ticks nor their other tasks."""

import logging

import pytest

from ezthrottle_provider import Provider
from ezthrottle_provider.testing import FakeClock
from testsupport.simulation.traffic import SentRequest, Service, Simulation

pytestmark = pytest.mark.unit


@pytest.fixture
def no_failed_tick():
    """Replace the check of ``conftest.py``: here ticks are meant to fail."""


def fail(*arguments):
    raise TypeError("planted")


def errors_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.parametrize("place", ["one task", "the whole tick"])
def test_a_queued_request_times_out_although_every_tick_fails(place, caplog):
    requests = [SentRequest(0.0, "slow", 60.0), SentRequest(1.0, "queued", 0.1)]
    simulation = Simulation(Service(), [requests], queue={"max_concurrent": 1, "max_wait": 5.0})
    (provider,) = simulation.providers
    if place == "one task":
        provider.runtime.cpu_s = fail
    else:
        provider.runtime.gate.ticks._on_tick = fail

    simulation.run(7.0)

    assert "max_wait" == simulation.requests[1].reason
    (error,) = errors_in(caplog)
    assert "TypeError at test_tick_errors.py" in error


def test_the_off_switch_works_while_an_earlier_task_fails(tmp_path, caplog):
    clock = FakeClock()
    provider = Provider(clock=clock, state_dir=str(tmp_path))
    provider.runtime.cpu_s = fail
    Provider(state_dir=str(tmp_path)).off()

    for _ in range(5):
        clock.advance(1.0)
        provider.runtime.gate.ticks.tick_from_thread()

    assert provider.runtime.current.is_off
    assert 1 == len(errors_in(caplog))
