"""A process that knows a key only under the balancer's address shows the customer that another has learned."""

from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest
from msgspec.structs import replace

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.monitor.figures import Figures, UnknownKey
from ezthrottle_provider.monitor.samples import CustomerState
from ezthrottle_provider.sharing.exchange.state import ProcessState
from ezthrottle_provider.sharing.fleet_status import story_of, with_all_owners
from ezthrottle_provider.sharing.known_owners import with_customers
from ezthrottle_provider.sharing.process_status import (
    FindingStatus,
    ProcessStatus,
    RejectionStatus,
    encode_status,
    parse_statuses,
)
from ezthrottle_provider.testing import FakeClock

BALANCER = "ip:10.0.0.1"
RAW_KEY = "raw-key-of-acme"
SLOW = f"the database is slow, and {BALANCER} uses most of it"


def a_status(process: str, **fields) -> ProcessStatus:
    return replace(ProcessStatus(process, 0.0, False, 2, 8, 0, 0, 0, 0, [], [], []), **fields)


def unaware(*keys: UnknownKey, finding: FindingStatus | None = None) -> ProcessStatus:
    return a_status(
        "a",
        findings=[finding or FindingStatus("occupied", "alarm", SLOW, customer=BALANCER)],
        refusals=[RejectionStatus(BALANCER, 5)],
        figures=Figures(unknown_keys=list(keys)),
    )


def key(name: str, lately: int, rejected: int = 0) -> UnknownKey:
    return UnknownKey("default", BALANCER, name, rejected=rejected, lately=lately)


def renamed(status: ProcessStatus, *owners: dict[str, str]) -> ProcessStatus:
    others = [a_status(f"other{n}", figures=Figures(owners=own)) for n, own in enumerate(owners)]
    return with_all_owners({one.process: one for one in (status, *others)})[status.process]


def test_a_finding_and_the_rejections_go_to_the_customer() -> None:
    status = renamed(unaware(key("k", 9, rejected=4), key("-", 1, rejected=1)), {"k": "id:acme"})
    assert [("id:acme", "the database is slow, and acme uses most of it")] == [
        (one.customer, one.text) for one in status.findings
    ]
    assert {RejectionStatus("id:acme", 4), RejectionStatus(BALANCER, 1)} == set(status.refusals)


@pytest.mark.parametrize(
    ("keys", "owners"),
    [
        pytest.param([key("k", 9)], [{"other": "id:acme"}], id="nobody knows the key"),
        pytest.param([key("k", 9)], [{"k": "id:acme"}, {"k": "id:ben"}], id="two customers share it"),
        pytest.param([key("k", 2), key("-", 9)], [{"k": "id:acme"}], id="most requests have no key"),
    ],
)
def test_no_customer_is_blamed_for_an_address(keys: list[UnknownKey], owners: list[dict[str, str]]) -> None:
    assert [(BALANCER, SLOW)] == [(one.customer, one.text) for one in renamed(unaware(*keys), *owners).findings]


def test_the_first_requests_of_several_customers_are_no_flood_and_their_waits_are_theirs() -> None:
    status = unaware(key("k", 5), key("l", 5))
    status = replace(status, figures=replace(status.figures, waits={BALANCER: 2.0}))
    status = renamed(status, {"k": "id:acme", "l": "id:ben"})
    assert [] == status.findings
    assert {"id:acme": 2.0, "id:ben": 2.0} == status.figures.waits


def test_anonymous_callers_that_are_one_customer_are_named() -> None:
    flood = FindingStatus("flood", "alarm", "anonymous callers together send far more than their share; others wait")
    [finding] = renamed(unaware(key("k", 9), finding=flood), {"k": "id:acme"}).findings
    assert ("id:acme", "acme sends far more than its share; others wait") == (finding.customer, finding.text)


def test_a_longer_address_is_left_alone() -> None:
    text = with_customers("ip:10.0.0.1 and ip:10.0.0.12 wait", {BALANCER: "id:1"}, lambda account: r"A\1")
    assert r"A\1 and ip:10.0.0.12 wait" == text


@pytest.mark.parametrize(("is_likely_customer", "expected"), [(True, []), (False, [BALANCER])])
def test_an_address_has_no_row_for_first_requests_that_have_ended(is_likely_customer: bool, expected: list) -> None:
    row = CustomerState("default", BALANCER, verified=is_likely_customer, per_s=0.1)
    status = renamed(a_status("a", customers=[row], figures=Figures(owners={"k": "id:acme"})))
    assert expected == [row.customer for row in status.customers]


@pytest.fixture
def providers() -> Iterator[list[Provider]]:
    with ExitStack() as stack:
        options = {"secret": "s" * 32, "max_concurrent": 2, "max_wait": 60.0}
        yield [stack.enter_context(closing(Provider(clock=FakeClock(1000.0), **options))) for _ in range(2)]


def send(provider: Provider, requests: int):
    scope = {"type": "http", "headers": [(b"x-api-key", RAW_KEY.encode())], "client": ("10.0.0.1", 1)}
    caller = provider.runtime.identity.directory.lookup(*provider.runtime.identity.directory.key_and_address(scope))
    for _ in range(requests):
        provider.runtime.gate.acquire(
            provider.runtime.gate.clock(), caller, provider.runtime.current.policies["GET", "/export"]
        )
    return caller


def status_of(provider: Provider, process: str) -> bytes:
    monitor = provider.runtime.monitor
    for _ in range(5):
        provider.runtime.gate.clock.advance(1.0)
        monitor.take_sample()
    state = ProcessState(provider.runtime.gate.scheduler, process=process, totals={})
    now = provider.runtime.gate.clock()
    return encode_status(
        state, provider.runtime.gate.scheduler, at=0.0, now=now, findings=monitor.findings, figures=monitor.figures()
    )


@pytest.mark.parametrize("is_known", [True, False], ids=["known", "control: known nowhere"])
def test_requests_that_wait_under_the_address_count_for_the_customer(providers: list[Provider], is_known: bool) -> None:
    new, old = providers
    hashed = send(new, 30).key
    if is_known:
        old.runtime.identity.directory.remember_id(Customer("acme"))
        old.runtime.identity.directory.key_owners.record_owner(hashed, "id:acme", old.runtime.gate.clock())
        send(old, 1)

    texts = {"new": status_of(new, "new"), "old": status_of(old, "old")}
    assert not any(RAW_KEY.encode() in text for text in texts.values())
    story = story_of(with_all_owners({one.process: one for one in parse_statuses(texts)}).values())
    expected = "id:acme" if is_known else BALANCER
    assert {expected: 28} == {row.customer: row.waiting for row in story.customers if row.waiting}
    assert story.findings()[0].text.startswith((story.label(expected), f"requests of {story.label(expected)} "))
