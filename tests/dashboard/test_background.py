"""Dashboard work does not delay requests: it releases the GIL often, and a tick of the gate does none of it."""

import os
import sys
import threading
import warnings
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

import pytest

from ezthrottle_provider import Provider
from ezthrottle_provider.dashboard.auth import PageRequest
from ezthrottle_provider.monitor import background
from ezthrottle_provider.monitor.background import BackgroundWorker
from testsupport.dashboard.serving import LOGGED_IN
from testsupport.dashboard.simulation import MonitorSimulation

pytestmark = pytest.mark.slow

OVERVIEW_REQUEST = PageRequest(method="GET", path="/", client="127.0.0.1", headers={"host": "localhost", **LOGGED_IN})
MAX_LINES = 1_500  # of Python between two pauses: about a fifth of a millisecond


def longest_step(work: Callable[[], object], pause: CodeType = background.yield_gil.__code__) -> int:
    """Return the most lines that ``work`` runs without an occasion to pause."""
    steps = [0]

    def line(frame: FrameType, event: str, argument: Any) -> Any:
        steps[-1] += event == "line"
        return line

    def call(frame: FrameType, event: str, argument: Any) -> Any:
        if frame.f_code is not pause:
            return line
        steps.append(0)
        return None

    before = sys.gettrace()
    sys.settrace(call)
    try:
        work()
    finally:
        sys.settrace(before)
    return max(steps)


@pytest.fixture(scope="module")
def simulation() -> MonitorSimulation:
    """Return a service with hundreds of customers and a full chart."""
    simulation = MonitorSimulation(slots=100)
    for number in range(600):
        simulation.client(f"customer-{number}", pause_s=20.0)
    simulation.run(20.0)
    for _ in range(120):
        simulation.clock.advance(30.0)
        simulation.provider.runtime.monitor.take_sample()
    simulation.run(5.0)
    return simulation


def test_sampling_releases_the_gil_often(simulation: MonitorSimulation) -> None:
    simulation.clock.advance(1.0)
    assert longest_step(simulation.provider.runtime.monitor.take_sample) <= MAX_LINES


def test_rendering_the_overview_releases_the_gil_often(simulation: MonitorSimulation) -> None:
    page = simulation.provider.page()
    # The first response warms up the caches, and is not measured.
    page.respond(OVERVIEW_REQUEST)
    page = simulation.provider.page()
    assert longest_step(lambda: page.respond(OVERVIEW_REQUEST)) <= MAX_LINES
    nothing = (lambda: None).__code__
    assert longest_step(lambda: simulation.provider.page().respond(OVERVIEW_REQUEST), nothing) > MAX_LINES, (
        "the control"
    )


def test_a_tick_samples_in_a_background_thread() -> None:
    provider = Provider(max_concurrent=8)
    readers: list[threading.Thread] = []
    read = threading.Event()

    def destinations() -> dict[str, Any]:
        readers.append(threading.current_thread())
        read.set()
        return {}

    provider.runtime.monitor.destinations = destinations
    provider.runtime.gate.ticks.tick()
    assert read.wait(60.0)
    assert threading.current_thread() not in readers


def test_the_background_worker_runs_after_each_wake_and_after_a_fork() -> None:
    worked = threading.Semaphore(0)
    background = BackgroundWorker(worked.release, name="test")
    for _ in range(2):
        background.wake()
        assert worked.acquire(timeout=60.0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns where there are threads
        child = os.fork()
    if child == 0:
        background.wake()
        os._exit(0 if worked.acquire(timeout=60.0) else 1)
    assert 0 == os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
