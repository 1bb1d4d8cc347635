"""The log and the dashboard report an automatic limit with its evidence, its queued customers and its end."""

import re
from dataclasses import replace

import pytest

from ezthrottle_provider.dashboard.auth import PageRequest
from ezthrottle_provider.dashboard.local_source import AutomaticLimitRow
from ezthrottle_provider.dashboard.runtime_source import source_of
from ezthrottle_provider.instrumentation import CapacityFound, Event, LimitEnded
from ezthrottle_provider.sharing.fleet_status import ProcessRow
from testsupport.dashboard.serving import LOGGED_IN
from testsupport.dashboard.simulation import MonitorSimulation, Service


def service_with_capacity(capacity: float) -> Service:
    """A service that works on this many requests as fast as on one, and on more in proportion slower."""
    return lambda route, running: 0.05 * max(1.0, running / capacity)


def flooded(capacity: float, *, seconds: float, connections: int = 60) -> tuple[MonitorSimulation, list[Event]]:
    """Return a service after a flood of this many seconds, with what it reported of its limits."""
    simulation = MonitorSimulation(slots=None)
    found = []

    def record(event: Event) -> None:
        if isinstance(event, CapacityFound | LimitEnded):
            found.append(event)

    simulation.provider.hooks.add(record)
    simulation.service = service_with_capacity(capacity)
    for name in ("anna", "ben"):
        simulation.client(name, pause_s=0.3)
    simulation.run(30.0)
    assert [] == found
    simulation.client("scraper-7", pause_s=0.0, connections=connections)
    simulation.run(seconds)
    return simulation, found


@pytest.mark.slow
def test_an_automatic_limit_is_logged_within_seconds_with_customers_and_evidence(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "ezthrottle_provider")
    _, [event] = flooded(8.0, seconds=20.0)
    assert isinstance(event, CapacityFound)
    assert ("default", ("id:scraper-7",), 0) == (event.pool, event.customers, event.more)
    # This flood hardly overshoots, so only the cut after ten seconds shows that the limit helps.
    assert event.limited_s < 15.0
    took, takes = (int(time) for time in re.findall(r"(\d+) ms", event.reason))
    assert 1.4 < took / takes < 4.0  # the whole flood would take 7.5 times as long
    [line] = [message for message in caplog.messages if "is queued" in message]
    assert line.startswith("customer 'id:scraper-7' is queued: for ")
    assert line.endswith(f" requests at once, because {event.reason}")


@pytest.mark.extended
def test_an_automatic_limit_is_reported_once_a_minute_and_when_it_ends() -> None:
    simulation, events = flooded(8.0, seconds=80.0)
    simulation.leave("scraper-7")
    simulation.run(15.0)
    first, again, ended = events
    assert 60.0 == pytest.approx(again.at - first.at, abs=2.0)
    assert isinstance(ended, LimitEnded)
    assert 80.0 == pytest.approx(ended.limited_s, abs=3.0)


# -- the page --------------------------------------------------------------------------------------------------------


def overview_text(simulation: MonitorSimulation) -> str:
    """Return the text of the overview."""
    request = PageRequest(method="GET", path="/", client="127.0.0.1", headers={"host": "localhost", **LOGGED_IN})
    return " ".join(re.sub(r"<[^>]+>", " ", simulation.provider.page().respond(request).body.decode()).split())


@pytest.mark.slow
def test_the_dashboard_shows_the_automatic_limit_and_its_evidence() -> None:
    text = overview_text(flooded(8.0, seconds=20.0)[0])
    limit = r"Concurrency is limited to about (8|9|10)\. "
    reason = r"The limit was set because a request took \d+ ms with \d+ running at once, but only 50 ms with 1 "
    assert re.search(limit + reason + r"\(measured at \d\d:\d\d:\d\d UTC\)\. Queued: scraper-7\.", text), text
    assert "slots" not in text


@pytest.mark.parametrize(("limiting", "total"), [(3, "all 3 processes"), (2, "2 of 3 processes")])
def test_the_limit_of_several_processes_has_a_sentence_for_each_fact(limiting: int, total: str) -> None:
    simulation = MonitorSimulation(slots=None)
    processes = [ProcessRow(f"host:{number}", "sharing", 0.0, 0.0, 4, 4, 0, 0, 0) for number in range(3)]
    limit = AutomaticLimitRow("default", 8, "a request took long", limiting)
    view = replace(source_of(simulation.provider.runtime).view(), processes=processes, automatic_limits=[limit])

    html = simulation.provider.page()._render_overview(view, "/", "", "")
    assert f"limited to about 8. That is the total for {total}. One process found that a request took long." in html


@pytest.mark.slow
def test_no_limit_is_reported_while_the_service_has_spare_capacity() -> None:
    simulation, events = flooded(1000.0, seconds=20.0, connections=12)
    [pool] = simulation.provider.snapshot().pools
    assert ([], 0) == (events, pool.waiting)
    assert f" running {pool.in_flight} longest wait " in (text := overview_text(simulation))
    assert not re.search(r"slots|at once|\d of \d", text)


def test_the_dashboard_shows_a_fixed_limit() -> None:
    simulation = MonitorSimulation(slots=8)
    simulation.client("anna", pause_s=0.0)
    simulation.run(5.0)
    assert re.search(r" running [01] of 8 ", overview_text(simulation))
