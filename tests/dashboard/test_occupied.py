"""The status names who occupies the service: once, on evidence, and only while it lasts."""

import pytest
from msgspec.structs import replace

from ezthrottle_provider.monitor.diagnosis import diagnose, merge_findings
from ezthrottle_provider.monitor.samples import Finding
from ezthrottle_provider.scheduling.protection.status import Flooder, ServerBacklog
from tests.dashboard.visits import visit_with_token
from testsupport.dashboard.simulation import MonitorSimulation


def service(*, slots: int, export_s: float, connections: int, quiet: int = 2) -> MonitorSimulation:
    simulation = MonitorSimulation(slots=slots)
    simulation.service = lambda route, running: export_s if route == "/export" else 0.05
    for number in range(quiet):
        simulation.client(f"quiet-{number}", pause_s=0.3)
    simulation.run(20.0)
    simulation.client("acme", pause_s=0.0, route="/export", connections=connections)
    simulation.run(15.0)
    return simulation


def blamed_on_one_thread(simulation: MonitorSimulation, wait_s: float = 1.0) -> list[str]:
    backlog = ServerBacklog(wait_s=wait_s)
    samples = [
        replace(one, has_one_thread=True, server_backlog=backlog, occupations=())
        for one in simulation.provider.runtime.monitor.samples()
    ]
    return [finding.text for finding in diagnose(samples) if finding.kind == "occupied"]


@pytest.mark.slow
def test_a_hog_has_one_message_and_a_reason_to_wait_until_it_stops() -> None:
    simulation = service(slots=8, export_s=3.0, connections=40)
    assert [("occupied", "id:acme")] == [(one.kind, one.customer) for one in simulation.findings]
    body = visit_with_token(simulation.provider.page(), "/").body.decode()
    assert ">acme</a> occupies the service with long requests to GET /export" in body
    assert "its requests would crowd out other customers" in body

    simulation.leave("acme")
    simulation.run(35.0)
    assert ["calm"] == [one.kind for one in simulation.findings]


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (Finding("calm", "calm", ""), [("occupied", "notice")]),
        (Finding("occupied", "notice", "", customer="id:ben"), [("occupied", "notice")]),
        (Finding("flood", "alarm", "", customer="id:acme"), [("occupied", "alarm")]),
        (Finding("flood", "notice", "", customer="id:ben"), [("occupied", "notice"), ("flood", "notice")]),
        (Finding("waits", "alarm", ""), [("occupied", "alarm"), ("waits", "alarm")]),
        (Finding("outbound", "alarm", ""), [("outbound", "alarm"), ("occupied", "notice")]),
    ],
)
def test_an_occupation_is_shown_once_beside_the_finding_of_another_worker(other: Finding, expected: list) -> None:
    merged = merge_findings([other, Finding("occupied", "notice", "", customer="id:acme")])
    assert expected == [(one.kind, one.level) for one in merged]


@pytest.mark.parametrize(("is_slow_now", "level", "verb"), [(True, "alarm", "is"), (False, "notice", "was")])
def test_the_main_user_of_a_slow_database_is_named(is_slow_now: bool, level: str, verb: str) -> None:
    simulation = MonitorSimulation(slots=8)
    simulation.client("quiet", pause_s=0.3)
    simulation.run(3.0)
    flooders = [Flooder("id:7", "GET /export", is_slow_now, "acme")]
    [finding] = diagnose([replace(one, flooders=flooders) for one in simulation.provider.runtime.monitor.samples()])
    assert ("occupied", level, "id:7") == (finding.kind, finding.level, finding.customer)
    assert finding.text.startswith(f"the database {verb} slow")
    assert "acme" in finding.text


def test_the_main_user_of_a_single_worker_is_named_until_it_stops() -> None:
    simulation = service(slots=1, export_s=0.6, connections=3)
    [text] = blamed_on_one_thread(simulation)
    assert text.startswith("acme occupies the only worker with requests to GET /export")

    simulation.leave("acme")
    simulation.run(6.0)
    assert [] == blamed_on_one_thread(simulation)


@pytest.mark.parametrize(("quiet", "wait_s"), [(0, 1.0), (2, 0.0), (10, 1.0)], ids=["alone", "no wait", "one of many"])
def test_nobody_is_blamed_for_a_single_worker_without_evidence(quiet: int, wait_s: float) -> None:
    simulation = service(slots=1, export_s=0.6, connections=3, quiet=quiet)
    assert [] == blamed_on_one_thread(simulation, wait_s)
