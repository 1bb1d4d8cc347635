"""Without Redis, the dashboard of one worker shows what happens in the others."""

import os
import stat
import time
from pathlib import Path

import pytest

from ezthrottle_provider import Customer
from ezthrottle_provider.dashboard.runtime_source import source_of
from ezthrottle_provider.dashboard.workers_source import WorkersSource
from testsupport.dashboard.simulation import MonitorSimulation

pytestmark = pytest.mark.slow


@pytest.fixture
def calm_worker(tmp_path: Path) -> WorkersSource:
    """A worker that gets only anna's requests, beside one that acme floods."""
    sources = []
    for flood in (0, 40):
        simulation = MonitorSimulation(slots=2)
        simulation.provider.runtime.identity.directory.remember(Customer("7", name="Acme" if flood else ""))
        simulation.client("anna", pause_s=0.2)
        simulation.client("7", pause_s=0.0, connections=flood)
        simulation.run(8.0)
        own = source_of(simulation.provider.runtime)
        sources.append(WorkersSource(own, state_dir=str(tmp_path), app="shop", workers=lambda: 1))

    calm, flooded = sources
    flooded.report()
    assert [] == list(tmp_path.iterdir()), "nothing is written until a dashboard is open"
    assert not flooded.is_reporting
    assert "calm" == calm.view().findings[0].kind
    flooded.report()
    assert flooded.is_reporting
    [report] = tmp_path.glob("*.view1")
    # Both workers have the id of this process.
    report.rename(str(report).replace(f"-{os.getpid()}-", "-1-"))
    return calm


def test_a_flood_in_another_worker_has_the_headline_a_row_and_a_page(calm_worker: WorkersSource, tmp_path) -> None:
    view = calm_worker.view()
    assert view.findings[0].text.startswith("Acme sends far more than its share, on GET /a")
    assert (4, ["id:7", "id:anna"]) == (view.slots, [row.customer for row in view.customers])
    assert ("Acme", 1) == (calm_worker.name_of("id:7"), len(calm_worker.customer("id:7").pools))
    assert {0o600} == {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()}


@pytest.mark.parametrize("fault", ["old", "damaged", "open to all"])
def test_a_report_that_cannot_be_trusted_is_left_out(calm_worker: WorkersSource, tmp_path: Path, fault: str) -> None:
    [report] = tmp_path.glob("*.view1")
    if fault == "old":
        os.utime(report, (0, time.time() - 10))
    elif fault == "damaged":
        report.write_text('{"running": "many"}')
    else:
        report.chmod(0o666)
    assert "calm" == calm_worker.view().findings[0].kind
