"""The headline about a customer goes soon after it has been paused, or has stopped."""

import asyncio

import pytest

from ezthrottle_provider.scheduling.protection.rules import protection_of
from testsupport.dashboard.simulation import MonitorSimulation
from testsupport.fleets import Fleet, _Trial
from testsupport.virtual_time import VirtualLoop

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_paused", [True, False], ids=["paused", "control: the monitor is not told"])
def test_the_headline_is_clear_six_seconds_after_a_pause(is_paused: bool) -> None:
    simulation = MonitorSimulation(slots=4, max_queue=30)
    simulation.client("anna", pause_s=0.2)
    simulation.run(20.0)
    simulation.client("acme", pause_s=0.0, connections=80, route="/search")
    simulation.run(10.0)
    assert {"flood", "refused"} == {one.kind for one in simulation.findings}

    simulation.provider.pause("acme")
    if not is_paused:
        simulation.provider.runtime.monitor._sampler._paused = tuple
    simulation.run(6.0)
    assert is_paused == all("acme" not in one.text for one in simulation.findings)


def test_a_flooder_of_the_database_is_not_reported_for_the_ordinary_requests_that_follow_its_flood() -> None:
    fleet = Fleet(
        workers=1, cores=4, pool_size=0, clients=60, query_s=1.0, is_repeated=False, usual_per_s=8.0, length_s=45.0
    )
    trial = _Trial(fleet, 0)
    reported_at, remembered_at = [], []

    async def watch() -> None:
        running = asyncio.create_task(trial.run({}))
        while await asyncio.sleep(0.25, result=not running.done()):
            provider = trial._apps[0].provider
            floods = protection_of(provider.runtime.gate.scheduler.pools["default"]).floods
            if provider.runtime.windows.flooders(provider.runtime.gate.clock()):
                reported_at.append(trial._now())
            if floods is not None and floods.window.flooder is not None:
                remembered_at.append(trial._now())

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(watch())
    ended_at = max(at + latency for at, latency, _ in trial._outcome.heavy)
    assert ended_at - 5.0 < reported_at[-1] < ended_at + 3.0
    # The control: the rules' own record would keep the headline.
    assert remembered_at[-1] > ended_at + 10.0
