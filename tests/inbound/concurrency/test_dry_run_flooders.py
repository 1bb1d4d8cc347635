"""A dry run names who would count as a flooder, and holds nobody back."""

import pytest

from ezthrottle_provider import Provider
from ezthrottle_provider.instrumentation import Hinted
from ezthrottle_provider.scheduling import State, Ticket
from ezthrottle_provider.scheduling.statement_time import StatementTime
from ezthrottle_provider.testing import FakeClock, RecordingHook

pytestmark = pytest.mark.unit


class Service:
    def __init__(self, **options: object) -> None:
        self.clock = FakeClock(100.0)
        self.provider = Provider(clock=self.clock, **options)
        self.seen = RecordingHook()
        self.provider.hooks.add(self.seen)

    def send(self, customer: str, requests: int) -> list[Ticket]:
        provider = self.provider
        caller = provider.runtime.identity.directory.caller_of(f"id:{customer}")
        policy = provider.runtime.current.policies["GET", "/export"]
        return [
            provider.runtime.queueing.submit(self.clock(), caller, policy, {"headers": []}) for _ in range(requests)
        ]

    def pass_time(self, seconds: int) -> None:
        for _ in range(10 * seconds):
            self.clock.advance(0.1)
            self.provider.runtime.gate.ticks.tick()

    def logged(self) -> list[str]:
        return [event.text.partition(" ")[0] for event in self.seen.of(Hinted) if event.id == "W069"]

    def shown(self) -> list[str]:
        return [finding.customer for finding in self.provider.runtime.monitor.findings if finding.kind == "flooder"]


@pytest.mark.parametrize(("requests", "after_s"), [(40, 3), (20, 25)], ids=["a wave", "many for long"])
def test_a_flooder_is_named_once_and_all_its_requests_run(requests: int, after_s: int) -> None:
    service = Service(enforce=False)
    tickets = service.send("anna", 2)
    # What a customer runs when the worker starts is its usual level.
    service.pass_time(60)
    tickets += service.send("acme", requests)
    assert {State.GRANTED} == {ticket.state for ticket in tickets}

    service.pass_time(after_s)
    assert (["acme"], ["id:acme"]) == (service.logged(), service.shown())
    assert {State.GRANTED} == {ticket.state for ticket in service.send("acme", 40)}


def test_a_page_of_requests_makes_no_flooder() -> None:
    service = Service(enforce=False)
    service.send("anna", 2)
    service.send("acme", 12)
    service.pass_time(3)

    assert ([], []) == (service.logged(), service.shown())


def test_a_flood_that_has_ended_is_no_longer_shown() -> None:
    service = Service(enforce=False)
    tickets = service.send("acme", 40)
    service.send("anna", 1)
    service.pass_time(2)
    for ticket in tickets:
        service.provider.runtime.gate.release(ticket)
    service.pass_time(30)

    assert (["acme"], []) == (service.logged(), service.shown())


def test_under_a_fixed_limit_the_first_statement_starts_the_count() -> None:
    service = Service(enforce=False, max_concurrent=64)
    [first] = service.send("anna", 1)
    service.provider.runtime.windows.note_statement(first, StatementTime())
    tickets = service.send("acme", 40)
    service.pass_time(1)

    assert {State.GRANTED} == {ticket.state for ticket in tickets}
    assert ["acme"] == service.logged()


def test_the_same_wave_waits_once_limits_are_enforced() -> None:
    service = Service(enforce=False)
    service.provider.update(enforce=True)
    tickets = service.send("anna", 2) + service.send("acme", 40)
    assert State.WAITING in {ticket.state for ticket in tickets}

    service.pass_time(3)
    assert ([], []) == (service.logged(), service.shown())
