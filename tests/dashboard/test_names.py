"""``Customer.name`` is shown instead of the id. It is text, and no part of a plan."""

import json
import pickle

import pytest

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.monitor.formatting import with_names
from tests.dashboard.visits import HOSTILE, visit_with_token
from testsupport.dashboard.simulation import MonitorSimulation

ID = "0b0f6a52-6f0e-4d0c-9a39-3f4c1f6c8e11"


def test_the_page_shows_the_name_as_text_and_the_id_only_on_the_page_of_the_customer() -> None:
    simulation = MonitorSimulation(slots=2)
    simulation.provider.runtime.identity.directory.remember(Customer(ID, name=HOSTILE))
    simulation.client("anna", pause_s=0.1)
    simulation.client(ID, pause_s=0.0, connections=30)
    simulation.run(20.0)
    simulation.provider.limit(ID, weight=2)
    page = simulation.provider.page(actions=True)
    overview, details = (
        visit_with_token(page, path, query={"name": f"id:{ID}"}).body.decode() for path in ("/", "/customer")
    )
    for body in (overview, details):
        assert "&lt;script&gt;alert(1)" in body
        assert "<script>alert" not in body
    overview = overview.replace(f"ezthrottle pause {ID}", "").replace(f"ezthrottle limit {ID}", "")
    assert ID not in overview.replace(f"id%3A{ID}", "").replace(f"id:{ID}", "")  # links and form fields
    assert f"<dd>{ID}</dd>" in details


def test_messages_and_the_timeline_show_the_name_of_a_customer_with_a_short_id() -> None:
    simulation = MonitorSimulation(slots=2, max_queue=20)
    simulation.provider.runtime.identity.directory.remember(Customer("1", name="Acme"))
    simulation.client("anna", pause_s=0.1)
    simulation.client("1", pause_s=0.0, connections=30)
    simulation.run(20.0)
    simulation.provider.limit("1", weight=1)
    simulation.provider.pause("1")

    body = visit_with_token(simulation.provider.page(), "/").body.decode()
    status, _, timeline = body.partition("The last hour")
    assert ">Acme</a> sends " in status
    for text in ("Acme sends ", "requests of Acme are rejected", "limits of Acme were changed", "Acme was paused"):
        assert text in timeline


def test_a_message_that_begins_with_several_customers_keeps_their_spelling() -> None:
    simulation = MonitorSimulation(slots=2)
    for name in ("anna", "ben", "cleo", "dora", "emil", "fay"):
        simulation.client(name, pause_s=0.5)
    simulation.client("importer", pause_s=0.0, connections=30)
    simulation.client("scraper", pause_s=0.0, connections=60)
    simulation.run(20.0)
    body = visit_with_token(simulation.provider.page(), "/").body.decode()
    assert "importer and scraper each send" in body.partition("The last hour")[0]


def test_a_number_in_a_message_is_not_taken_for_an_id() -> None:
    assert "42 requests of Acme wait" == with_names(f"42 requests of {ID} wait", lambda account: "Acme")


@pytest.mark.parametrize(("name", "kept"), [(None, ""), ("A\nB\ud800", "A B"), ("x" * 999, "x" * 60)])
def test_a_display_name_is_sanitized_instead_of_rejected(name: str | None, kept: str) -> None:
    assert kept == Customer("7", name=name).name


def test_a_plan_neither_carries_a_name_nor_removes_one() -> None:
    provider = Provider()
    provider.runtime.identity.directory.remember(Customer("7", name="Acme"))
    provider.change(Customer("7", weight=2, name="Acme"))
    sent = json.loads(provider.runtime.controls.messages.entries["plan/7"][1])
    assert {"id", "tier", "weight", "priority", "timezone", "quota"} == sent.keys()
    assert Customer("7", weight=2, name="Acme") == provider.runtime.identity.directory.accounts["7"]


def test_a_pickle_keeps_the_name() -> None:
    assert "Acme" == pickle.loads(pickle.dumps(Customer("7", name="Acme"))).name


def test_a_paused_id_does_not_pass_for_the_customer_with_that_name() -> None:
    simulation = MonitorSimulation()
    provider = simulation.provider
    provider.runtime.identity.directory.remember(Customer("org-1", name="acme"))
    simulation.client("org-1", pause_s=0.1)
    simulation.run(5.0)
    note = "is paused (this is an id, and not the customer with that name)"
    for customer, notes in (("org-1", 0), ("acme", 1)):
        provider.pause(customer)
        assert notes == visit_with_token(provider.page()).body.decode().count(note)
