"""The headline names who takes the service, what it takes and what to do; it names no victim, and feeds no flood."""

import logging
import re
import shlex

import pytest

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.inbound.scope import User
from ezthrottle_provider.instrumentation import AppPoolSnapshot, PlacesHeld, Refused
from ezthrottle_provider.monitor import pool_diagnosis
from ezthrottle_provider.monitor.commands import customer_argument
from ezthrottle_provider.monitor.diagnosis import merge_findings
from ezthrottle_provider.monitor.formatting import describe_occupations
from ezthrottle_provider.monitor.samples import CustomerState, Finding
from ezthrottle_provider.scheduling.protection.status import Occupation
from tests.dashboard.visits import visit_with_token
from testsupport.dashboard.serving import TOKEN
from testsupport.dashboard.simulation import MonitorSimulation

CALM = Finding("calm", "calm", "all is well")
GIVES_MORE = re.compile(r"(?i)\braise\b|overage")


def pool(*holders: tuple[str, int, float], name: str = "SQLAlchemy pool", waiting: int = 0) -> AppPoolSnapshot:
    rows = tuple(PlacesHeld(customer=who, route="GET /items", held=held, longest_s=s) for who, held, s in holders)
    return AppPoolSnapshot(name=name, size=15, in_use=sum(row.held for row in rows), waiting=waiting, holders=rows)


def flood(**options: object) -> MonitorSimulation:
    simulation = MonitorSimulation(**{"slots": 2, **options})
    simulation.client("anna", pause_s=0.2)
    simulation.run(10.0)
    simulation.client("acme", pause_s=0.0, connections=120, route="/search")
    return simulation


@pytest.mark.parametrize(
    ("snapshot", "expected"),
    [
        (
            pool(("id:acme", 11, 9.2), ("id:anna", 4, 0.1)),
            "acme holds 11 of 15 database connections, on GET /items, for up to 9 s",
        ),
        (pool(("id:anna", 9, 0.1), ("id:acme", 5, 2.0)), "acme holds 5 of 15 database connections"),
        (pool(("id:acme", 12, 1.0), waiting=2), "acme holds 12 of 15 database connections"),
        (pool(("id:acme", 6, 3.0), name="GPU"), "acme holds 6 of 15 permits of GPU"),
        (pool(("id:acme", 12, 0.3)), CALM.text),
        (pool(("id:acme", 2, 60.0)), CALM.text),
        (pool(("id:acme", 6, 9.0), ("id:anna", 5, 9.0), ("id:ben", 4, 9.0)), CALM.text),
        (pool(("", 9, 60.0), ("id:acme", 4, 3.0)), CALM.text),
        (pool(), CALM.text),
    ],
    ids="long locked held-back semaphore short few all-alike outside-requests empty".split(),
)
def test_the_main_holder_of_a_pool_is_named(snapshot: AppPoolSnapshot, expected: str) -> None:
    [finding] = merge_findings([CALM], app_pools=[snapshot])
    assert finding.text.startswith(expected)


@pytest.mark.parametrize(("waiting", "expected"), [(20, "id:acme"), (5, "")])
def test_a_flood_of_short_requests_is_named_for_connections_and_not_threads(waiting: int, expected: str) -> None:
    def held(name: str, places: int) -> AppPoolSnapshot:
        row = PlacesHeld(customer="id:acme", route="GET /items", held=places, longest_s=0.2, waiting=waiting)
        return AppPoolSnapshot(name=name, size=15, in_use=places, waiting=waiting, holders=(row,))

    [finding] = merge_findings([CALM], app_pools=[held("AnyIO threads", 14), held("SQLAlchemy pool", 11)])
    assert (expected, bool(expected)) == (finding.customer, "database connections" in finding.text)


def test_the_holder_stands_before_the_alarms_about_its_victims() -> None:
    waits = Finding("waits", "alarm", "requests of anna wait")
    first, second = merge_findings([waits], app_pools=[pool(("id:acme", 11, 9.0))])
    assert [("id:acme", "alarm"), ("", "alarm")] == [(one.customer, one.level) for one in (first, second)]


@pytest.mark.parametrize(("waiting", "expected"), [(6, ["id:acme"]), (90, ["id:anna", "id:acme"])])
def test_the_flooder_of_one_worker_is_dropped_if_it_is_small_in_all(waiting: int, expected: list[str]) -> None:
    findings = [Finding("flood", "alarm", "", customer="id:anna"), Finding("flood", "notice", "", customer="id:acme")]
    customers = [CustomerState(customer="id:anna", waiting=waiting), CustomerState(customer="id:acme", waiting=100)]
    assert expected == [one.customer for one in merge_findings(findings, customers=customers)]


def test_a_small_hog_is_not_named_beside_a_large_one() -> None:
    sizes = {"acme": (12, 9.0), "ben": (8, 9.0), "anna": (1, 2.0)}
    text = describe_occupations([Occupation(f"id:{name}", "GET /a", *size) for name, size in sizes.items()])
    assert text.endswith("together with ben")


@pytest.mark.slow
@pytest.mark.parametrize(("small_part", "is_named"), [(pool_diagnosis.SMALL_PART, False), (0.0, True)])
def test_a_victim_whose_requests_pile_up_is_no_flooder(monkeypatch, small_part: float, is_named: bool) -> None:
    monkeypatch.setattr(pool_diagnosis, "SMALL_PART", small_part)
    simulation = flood()
    simulation.client("ben", pause_s=0.0, connections=8)
    simulation.run(5.0)
    assert simulation.findings[0].text.startswith("acme ")
    assert is_named == ("ben" in simulation.findings[0].text)


@pytest.mark.slow
@pytest.mark.parametrize(("stalled", "expected"), [(["acme"], "id:acme"), (["acme", "ben"], "")])
def test_a_stall_names_a_customer_only_if_it_is_the_only_one(stalled: list[str], expected: str) -> None:
    simulation = MonitorSimulation(slots=32)
    simulation.client("anna", pause_s=0.1)
    simulation.run(20.0)
    simulation.leave("anna")
    simulation.run(0.5)
    simulation.service = lambda route, running: 1e6
    for name in stalled:
        simulation.client(name, pause_s=0.0, connections=5)
    simulation.run(3.5 if expected else 5.5)
    assert ("stuck", expected) == (simulation.findings[0].kind, simulation.findings[0].customer)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"max_queue": 20}, {"max_queue_total": 20}, {"max_wait": 1.0}, {"tiers": {"default": {"quota": "100/day"}}}],
    ids=str,
)
def test_no_message_advises_giving_a_flooder_more(caplog: pytest.LogCaptureFixture, options: dict) -> None:
    simulation = flood(**options)
    simulation.provider.runtime.cpu_s = lambda: 0.0
    advice = set()
    for _ in range(70):
        simulation.run(1.0)
        advice.update(one.advice for one in simulation.findings)
    assert [] == [text for text in [*advice, *caplog.messages] if GIVES_MORE.search(text)]


@pytest.mark.slow
def test_control_a_rush_of_equal_customers_is_advised_more_slots() -> None:
    simulation = MonitorSimulation(slots=2)
    for number in range(60):
        simulation.client(f"customer-{number}", pause_s=0.05)
    simulation.run(10.0)
    assert GIVES_MORE.search(simulation.findings[0].advice)


@pytest.mark.slow
@pytest.mark.usefixtures("state_dir")
@pytest.mark.parametrize("actions", [True, False])
def test_the_headline_offers_buttons_or_says_how_to_get_them_and_has_the_commands(actions: bool) -> None:
    simulation = flood(namespace="shop")
    simulation.run(5.0)
    body = visit_with_token(simulation.provider.page(actions=actions, token=TOKEN), "/").body.decode()
    headline = body[body.index("<h1>") : body.index("</section>")]
    assert "ezthrottle pause acme --namespace shop" in headline
    assert "ezthrottle limit acme --max-concurrent 2 --namespace shop" in headline
    assert (actions, actions) == ("/actions/pause" in headline, "/customer?name=id%3Aacme#change" in headline)
    assert actions != ("page(actions=True)" in headline)


@pytest.mark.slow
def test_an_alarm_in_the_log_has_the_name_and_the_command(caplog: pytest.LogCaptureFixture) -> None:
    simulation = MonitorSimulation(slots=32)
    simulation.provider.runtime.identity.directory.remember(Customer("7", name="Acme"))
    simulation.client("anna", pause_s=0.1)
    simulation.run(20.0)
    simulation.service = lambda route, running: 1e6
    simulation.client("7", pause_s=0.0, connections=5)
    simulation.run(10.0)
    assert any(line.startswith("Acme ") and "`ezthrottle pause 7`" in line for line in caplog.messages)


@pytest.mark.parametrize(
    ("account", "expected"),
    [("id:4", "4"), ("id:a; rm x", "a; rm x"), ("id:-h", "id:-h"), ("id:ip:1", "id:ip:1"), ("ip:::1", "ip:::1")],
)
def test_a_command_has_a_customer_as_one_argument_that_means_that_account(account: str, expected: str) -> None:
    assert [expected] == shlex.split(customer_argument(account))


def test_a_command_shows_no_password(monkeypatch: pytest.MonkeyPatch) -> None:
    url = "redis://:hunter2@127.0.0.1:1/0"
    options = {"redis_url": url, "secret": "s" * 32, "enabled": False}
    assert "ezthrottle pause 4" == Provider(**options).runtime._commands.pause("id:4")
    monkeypatch.setenv("SHOP_REDIS", url)
    assert "ezthrottle pause 4 --redis-url env:SHOP_REDIS" == Provider(**options).runtime._commands.pause("id:4")


@pytest.mark.parametrize(
    ("options", "user", "expected"),
    [({}, "4", "user 4"), ({"identify": "user"}, "4", "user 4"), ({"identify": "user"}, "a-session-token", "")],
)
def test_a_user_is_called_so_unless_its_id_may_be_a_secret(options: dict, user: str, expected: str) -> None:
    provider = Provider(**options)
    assert expected == provider.runtime.identity.name_of(provider.runtime.auto_identify.account_of(User(user)))


def test_the_log_has_the_name_of_the_dashboard_and_the_account(caplog: pytest.LogCaptureFixture) -> None:
    provider = Provider()
    account = provider.runtime.auto_identify.account_of(User("4"))
    request = {"at": 0.0, "customer": account, "key": "", "tier": "", "pool": "default", "route": "GET /"}
    event = Refused(**request, reason="max_queue", retry_after_s=1.0, position=None, enforced=True)
    with caplog.at_level(logging.INFO):
        provider.runtime.reporter.report(event)
    assert [True, True] == ["'user 4' (customer 'user:4')" in line for line in caplog.messages]
    assert caplog.messages[-1].endswith("To stop it, run `ezthrottle pause user:4`.")
