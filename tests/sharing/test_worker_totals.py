"""The metrics of several workers are added up."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from ezthrottle_provider.instrumentation import SharingLost, SharingResumed
from ezthrottle_provider.metrics import MetricsApp
from ezthrottle_provider.sharing.worker_totals import WorkerTotals
from testsupport.dashboard.simulation import MonitorSimulation
from testsupport.helpers import until


def values_of(app: MetricsApp) -> dict[str, float]:
    """Scrape an app, and sum each metric over its labels."""
    values: dict[str, float] = {}
    for family in text_string_to_metric_families(app.render()[0].decode()):
        for sample in family.samples:
            name = sample.name.removeprefix("ezthrottle_inbound_")
            values[name] = values.get(name, 0.0) + sample.value
    return values


@pytest.mark.slow
def test_any_worker_reports_all_of_its_namespace_and_counts_outlive_a_worker(tmp_path: Path) -> None:
    simulations = [
        MonitorSimulation(slots=1, state_dir=str(tmp_path), namespace=name) for name in ("shop", "shop", "blog")
    ]
    apps = [MetricsApp(simulation.provider) for simulation in simulations]
    for simulation, seconds in zip(simulations, (3.0, 5.0, 7.0), strict=True):
        simulation.service = lambda route, running: 60.0
        simulation.client("anna", pause_s=0.0, connections=3)
        simulation.run(seconds)
    simulations[0].provider.runtime.reporter.report(SharingResumed(at=0.0, away_s=1.0, processes=2))
    simulations[1].provider.runtime.reporter.report(SharingLost(at=0.0, reason="timeout", processes=2))
    expected = {"slots": 2, "waiting": 4, "oldest_wait_seconds": 5, "sharing": 0, "sharing_processes": 2}
    until(lambda: expected.items() <= values_of(apps[0]).items())
    assert expected.items() <= values_of(apps[1]).items()
    for simulation in simulations[1:]:
        simulation.provider.close()
    assert {"slots": 1, "waiting": 2, "wait_seconds_count": 2}.items() <= values_of(apps[0]).items()
    simulations[0].provider.close()


def test_workers_that_write_at_once_lose_nothing(tmp_path: Path) -> None:
    def work(_: int) -> None:
        worker = WorkerTotals(tmp_path / "file")
        for count in range(101):
            worker.exchange({"requests": count}, {}, now=0.0)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert {"requests": 400} == WorkerTotals(tmp_path / "file").exchange({}, {}, now=0.0)[0]


def test_a_killed_worker_leaves_its_counts_and_for_a_while_its_customers(tmp_path: Path) -> None:
    killed = WorkerTotals(tmp_path / "file")
    other = WorkerTotals(tmp_path / "file")
    counters = {"requests": 5.0, '{"customer": "anna"}': 5.0}
    killed.exchange(counters, {"waiting": 3}, now=0.0)
    assert (counters, [{"waiting": 3}, {}]) == other.exchange({}, {}, now=4.0)
    assert (counters, [{}]) == other.exchange({}, {}, now=6.0)
    assert ({"requests": 5}, [{}]) == other.exchange({}, {}, now=601.0)


@pytest.mark.parametrize("stored", ['{"totals": {"requ', '{"parent": -1, "totals": {"requests": [7, 0]}}'])
def test_a_damaged_file_or_that_of_an_earlier_server_starts_at_zero(stored: str, tmp_path: Path) -> None:
    (tmp_path / "file").write_text(stored)
    worker = WorkerTotals(tmp_path / "file")
    assert [{"requests": 1}, {"requests": 2}] == [worker.exchange({"requests": n}, {}, now=0.0)[0] for n in (1, 2)]


def test_the_file_is_private_and_never_a_link(tmp_path: Path) -> None:
    WorkerTotals(tmp_path / "file").exchange({}, {}, now=0.0)
    assert 0o600 == (tmp_path / "file").stat().st_mode & 0o777
    (tmp_path / "link").symlink_to(tmp_path / "file")
    with pytest.raises(OSError, match="link"):
        WorkerTotals(tmp_path / "link").exchange({}, {}, now=0.0)
    if os.geteuid() == 0:
        os.chown(tmp_path / "file", 1, 1)
        with pytest.raises(PermissionError, match="another user"):
            WorkerTotals(tmp_path / "file").exchange({}, {}, now=0.0)
