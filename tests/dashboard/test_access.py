"""Access control of the dashboard: it is closed by default, escapes all values, and rejects cross-site forms."""

import logging
import re
import socket
import time
import urllib.request
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean

import pytest
from click.testing import CliRunner

from ezthrottle_provider import Provider
from ezthrottle_provider.cli import main
from ezthrottle_provider.dashboard.app import Page, PageResponse
from ezthrottle_provider.dashboard.auth import COOKIE
from ezthrottle_provider.dashboard.render import render
from ezthrottle_provider.inbound.middleware import limit_checks
from ezthrottle_provider.scheduling import Caller, Limits, State
from ezthrottle_provider.testing import FakeClock
from tests.dashboard.visits import HOSTILE, visit, visit_with_token
from testsupport.dashboard.serving import TOKEN, served
from testsupport.dashboard.simulation import MonitorSimulation


@pytest.fixture(scope="module")
def simulation() -> MonitorSimulation:
    """A service with a hostile customer that has been rejected, on a hostile route."""
    simulation = MonitorSimulation(slots=2, max_queue=3, tiers={"default": {"quota": "5000/day"}})
    simulation.client("anna", pause_s=0.1)
    simulation.client(HOSTILE, pause_s=0.0, connections=30, route=f"/{HOSTILE}")
    simulation.run(20.0)
    return simulation


@contextmanager
def provider_of_one_slot() -> Iterator[Provider]:
    provider = Provider(max_concurrent=1, clock=FakeClock(1000.0))
    yield provider
    provider.close()


def hidden_fields(response: PageResponse) -> dict[str, str]:
    """The hidden fields of the first form in a page's content."""
    form = response.body.decode().partition("<main")[2].partition("<form")[2].partition("</form>")[0]
    return dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', form))


def customer_page(page: Page) -> PageResponse:
    return visit_with_token(page, "/customer", query={"name": "id:anna"})


# -- authentication


@pytest.fixture
def no_token_set(state_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("EZTHROTTLE_PAGE_TOKEN")


@pytest.mark.usefixtures("no_token_set")
@pytest.mark.parametrize("client", ["127.0.0.1", "127.8.0.1", "::1"])
def test_a_visitor_who_looks_local_gets_totals_but_no_name_and_no_action(
    simulation: MonitorSimulation, client: str
) -> None:
    page = simulation.provider.page(actions=True)
    with_token = {"authorization": f"Bearer {page.access.token_file.read()}"}
    assert b"anna" in visit(page, client=client, headers=with_token).body, "the control"

    overview = visit(page, client=client)
    assert 200 == overview.status
    assert b"rejected in the last minute" in overview.body
    assert [] == re.findall(rb"anna|alert\(1\)|/actions/", overview.body)

    own_form = {"sec-fetch-site": "same-origin"}
    denied = [
        visit(page, client=client, headers={"x-part": "1"}),
        visit(page, "/customer", client=client, query={"name": "id:anna"}),
        visit(page, "/jobs", client=client),
        visit(page, "/actions/pause", client=client, method="POST", headers=own_form, form={"customer": "anna"}),
    ]
    assert [401] * 4 == [response.status for response in denied]
    assert not simulation.provider.runtime.current.paused


@pytest.mark.usefixtures("no_token_set")
def test_workers_generate_one_private_token_and_only_say_where_it_is(
    simulation: MonitorSimulation, state_dir: Path, caplog
) -> None:
    workers = [simulation.provider.page() for _ in range(8)]
    with ThreadPoolExecutor(8) as pool:
        [token] = set(pool.map(lambda page: page.access.token_file.read(), workers))
    [file] = state_dir.iterdir()
    assert 0o600 == file.stat().st_mode & 0o777

    bodies = [visit(workers[0]).body.decode() for _ in range(2)]
    for text in (*bodies, caplog.text):
        assert 1 == text.count(str(file))
        assert token not in text

    login = visit(workers[0], "/login", method="POST", form={"key": file.read_text()})
    session = {"cookie": dict(login.headers)["set-cookie"].partition(";")[0]}
    assert {200} == {visit(page, client="10.0.0.7", headers=session).status for page in workers}
    file.unlink()
    assert {401} == {visit(page, client="10.0.0.7", headers=session).status for page in workers}


@pytest.mark.usefixtures("no_token_set")
@pytest.mark.parametrize("fault", ["none", "open to all", "a link", "empty"])
def test_a_token_file_that_others_could_know_opens_nothing(simulation: MonitorSimulation, fault: str, caplog) -> None:
    page = simulation.provider.page()
    file = page.access.token_file.path
    token = "" if fault == "empty" else TOKEN
    file.write_text(token)
    file.chmod(0o644 if fault == "open to all" else 0o600)
    if fault == "a link":
        file.symlink_to(file.rename(file.with_name("elsewhere")))
    response = visit(page, headers={"authorization": f"Bearer {token}"})
    assert (fault == "none") == (b"anna" in response.body)
    assert (fault != "none") == ("Set EZTHROTTLE_PAGE_TOKEN" in caplog.text)


@pytest.mark.usefixtures("no_token_set")
@pytest.mark.parametrize(
    ("client", "headers", "version"),
    [
        ("10.0.0.7", {}, "1.1"),
        ("", {}, "1.1"),  # a unix socket, where a proxy calls
        ("127.0.0.1", {"x-forwarded-for": "203.0.113.9"}, "1.1"),
        ("127.0.0.1", {"forwarded": "for=203.0.113.9"}, "1.1"),
        ("127.0.0.1", {}, "1.0"),  # an older nginx, with nothing set
        ("127.0.0.1", {"host": "evil.example"}, "1.1"),  # a name that was pointed to this machine
        ("127.0.0.1", {"host": ""}, "1.1"),
    ],
)
def test_a_remote_or_proxied_visitor_without_the_token_gets_401(
    simulation: MonitorSimulation, client: str, headers: Mapping[str, str], version: str
) -> None:
    response = visit(simulation.provider.page(), client=client, headers=headers, http_version=version)
    assert 401 == response.status
    assert b".token" not in response.body
    assert b"anna" not in response.body


def test_the_token_grants_access_as_a_bearer_token_or_by_login(simulation: MonitorSimulation) -> None:
    page = simulation.provider.page(token=TOKEN)
    assert 401 == visit(page).status
    assert 401 == visit(page, headers={"authorization": "Bearer wrong"}).status
    assert 200 == visit(page, client="10.0.0.7", headers={"authorization": f"Bearer {TOKEN}"}).status
    assert 403 == visit(page, "/login", method="POST", form={"key": "wrong"}).status
    login = visit(page, "/login", method="POST", form={"key": TOKEN})
    cookie = dict(login.headers)["set-cookie"]
    assert 303 == login.status
    assert "HttpOnly; SameSite=Strict" in cookie
    assert TOKEN not in cookie
    assert 200 == visit(page, client="10.0.0.7", headers={"cookie": cookie.partition(";")[0]}).status


def test_a_login_expires_whatever_the_browser_keeps(simulation: MonitorSimulation) -> None:
    page = simulation.provider.page(token=TOKEN)
    now = int(time.time())
    valid, expired = (page.access.session_cookie(now + seconds) for seconds in (3600, -1))
    extended = f"{now + 3600}.{expired.partition('.')[2]}"
    cookies = (valid, expired, extended, "9" * 5000 + ".x")
    assert [200, 401, 401, 401] == [visit(page, headers={"cookie": f"a=b; {COOKIE}={one}"}).status for one in cookies]


def test_the_apps_authorize_function_decides_access(simulation: MonitorSimulation) -> None:
    page = simulation.provider.page(authorize=lambda scope: scope["user"] == "admin")
    assert 200 == visit_with_token(page, client="10.0.0.7", original={"user": "admin"}).status
    assert 403 == visit_with_token(page, original={"user": "eve"}).status


def test_a_short_token_is_rejected(simulation: MonitorSimulation) -> None:
    with pytest.raises(ValueError, match="at least 16 characters"):
        simulation.provider.page(token="short")
    result = CliRunner().invoke(main, ["page", "--token", "short"])
    assert "at least 16 characters" in result.output
    assert "Other users can see the token in `ps`" in result.output


@pytest.mark.usefixtures("no_token_set")
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_the_page_command_listens_on_ipv4_and_ipv6_loopback(simulation: MonitorSimulation, host: str) -> None:
    try:
        socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError:
        pytest.skip(f"this machine does not have the address {host}")
    with served(simulation.provider.page(), host) as url, urllib.request.urlopen(url, timeout=10) as response:
        assert 200 == response.status


# -- escaping and caching


def test_hostile_names_and_routes_are_shown_as_text(simulation: MonitorSimulation) -> None:
    page = simulation.provider.page(actions=True)
    for response in (visit_with_token(page), visit_with_token(page, "/customer", query={"name": f"id:{HOSTILE}"})):
        body = response.body.decode()
        assert 200 == response.status
        assert "&lt;script&gt;alert(1)" in body
        assert "<script>alert" not in body
        assert "\u202e" not in body


def test_attribute_values_are_escaped() -> None:
    html = render("message", title="&", text="", back="/", base='"><script>')
    assert '<h1>&amp;</h1><p></p><p><a href="&#34;&gt;&lt;script&gt;/">' in html


def test_the_dashboard_has_no_inline_scripts_or_styles_and_no_external_urls(
    simulation: MonitorSimulation,
) -> None:
    response = visit_with_token(simulation.provider.page(actions=True))
    fields = dict(response.all_headers())
    assert fields["content-security-policy"].startswith("default-src 'none'; style-src 'self'; script-src 'self'")
    body = response.body.decode()
    assert [] == re.findall(r"<script>|<style|\sstyle=|\son\w+=|https?://", body)


def test_without_javascript_only_the_overview_reloads_and_that_can_be_stopped(simulation: MonitorSimulation) -> None:
    page = simulation.provider.page(actions=True)
    responses = {
        "overview": visit_with_token(page),
        "stopped": visit_with_token(page, query={"still": "1"}),
        "customer": customer_page(page),
    }
    reloads = {name: b'http-equiv="refresh"' in response.body for name, response in responses.items()}
    assert {"overview": True, "stopped": False, "customer": False} == reloads


def test_a_poll_with_the_current_etag_gets_304(simulation: MonitorSimulation) -> None:
    page = simulation.provider.page()
    tag = dict(visit_with_token(page, headers={"x-part": "1"}).headers)["etag"]
    again = visit_with_token(page, headers={"x-part": "1", "if-none-match": tag})
    assert (304, b"") == (again.status, again.body)
    assert 401 == visit(page, client="10.0.0.7", headers={"x-part": "1", "if-none-match": tag}).status


# -- actions ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def page_with_actions(simulation: MonitorSimulation) -> Iterator[Page]:
    yield simulation.provider.page(actions=True)
    simulation.provider.limit("anna")


def test_a_limit_change_is_applied_and_logged_with_the_client_address(
    simulation: MonitorSimulation, page_with_actions: Page, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    form = {**hidden_fields(customer_page(page_with_actions)), "weight": "4", "rps": "", "max_concurrent": "2"}
    question = visit_with_token(page_with_actions, "/actions/limits", method="POST", form=form)
    assert b"Change the limits of anna to weight: 4, requests at once: 2?" in question.body
    assert "anna" not in simulation.provider.config.customers
    assert (
        303
        == visit_with_token(page_with_actions, "/actions/limits", method="POST", form=hidden_fields(question)).status
    )
    assert b"Done: customer" in visit_with_token(page_with_actions).body
    changed = simulation.provider.config.customers["anna"]
    assert (4, None, 2) == (changed.weight, changed.rps, changed.max_concurrent)
    assert "changed on the dashboard, by 127.0.0.1: customer 'id:anna': weight = 4, max_concurrent = 2" in (
        caplog.messages
    )


def test_a_paused_customer_is_rejected_until_resumed(simulation: MonitorSimulation, page_with_actions: Page) -> None:
    provider = simulation.provider
    caller = Caller("id:anna", "a", True, Limits(), tier="default")
    plain = provider.runtime.current.policies["GET", "/", ""].skips_checks
    form = {name: value for name, value in hidden_fields(customer_page(page_with_actions)).items() if name != "ask"}
    assert 303 == visit_with_token(page_with_actions, "/actions/pause", method="POST", form=form).status
    rejection = limit_checks.check_pause(provider.runtime, caller, provider.runtime.current.policies["GET", "/", ""])
    assert rejection is not None
    assert (429, "paused") == (rejection.status, rejection.reason)
    assert rejection.retry_after_s >= 60.0
    assert (
        limit_checks.check_pause(
            provider.runtime, Caller("id:ben", "b", True, Limits()), provider.runtime.current.policies["GET", "/", ""]
        )
        is None
    )
    assert not provider.runtime.current.policies["GET", "/", ""].skips_checks, "the fast path would skip the check"
    assert "anna</a> is paused" in visit_with_token(page_with_actions).body.decode()
    assert 303 == visit_with_token(page_with_actions, "/actions/resume", method="POST", form=form).status
    assert limit_checks.check_pause(provider.runtime, caller, provider.runtime.current.policies["GET", "/", ""]) is None
    assert plain == provider.runtime.current.policies["GET", "/", ""].skips_checks


@pytest.mark.parametrize("configured", [{}, {"anna": {"rps": 9}}])
def test_an_override_is_listed_on_the_overview_until_it_is_undone(configured: dict) -> None:
    provider = MonitorSimulation(customers=configured).provider
    page = provider.page(actions=True)
    before = dict(provider.config.customers)
    provider.limit("anna", rps=0.01, weight=2)
    assert "anna</a> has rps = 0.01, weight = 2" in visit_with_token(page).body.decode()
    form = {"customer": "id:anna", "token": hidden_fields(visit_with_token(page))["token"]}
    assert 303 == visit_with_token(page, "/actions/undo", method="POST", form=form).status
    assert before == provider.config.customers
    assert "Changed by an operator" not in visit_with_token(page).body.decode()


def test_switching_the_queue_off_needs_confirmation(tmp_path: Path) -> None:
    provider = MonitorSimulation(state_dir=str(tmp_path)).provider
    page = provider.page(actions=True)
    question = visit_with_token(page, "/actions/off", method="POST", form=hidden_fields(visit_with_token(page)))
    assert (200, False) == (question.status, provider.runtime.current.is_off)
    visit_with_token(page, "/actions/off", method="POST", form=hidden_fields(question))
    assert provider.runtime.current.is_off
    visit_with_token(page, "/actions/on", method="POST", form=hidden_fields(visit_with_token(page)))
    assert not provider.runtime.current.is_off


@pytest.mark.slow
def test_the_page_of_a_customer_has_its_last_hour() -> None:
    simulation = MonitorSimulation()
    simulation.status = lambda route, customer: 500
    simulation.client("anna", pause_s=0.45)
    simulation.run(400.0)
    rows = re.findall(
        r'"requests" class="number">(\d+)<.*?>(\d+) ms<.*?>(\d+) %<',
        customer_page(simulation.provider.page()).body.decode(),
    )
    requests = [int(row[0]) for row in rows]
    assert pytest.approx(800, rel=0.02) == sum(requests)
    # The periods follow the time of day, so the first and the last may have few requests.
    assert pytest.approx(50, abs=1) == fmean([int(row[1]) for row in rows], weights=requests)
    assert {"100"} == {row[2] for row in rows}


def test_a_pause_rejects_only_the_customers_waiting_requests() -> None:
    with provider_of_one_slot() as provider:
        gate = provider.runtime.gate
        policy = provider.runtime.current.policies["GET", "/", ""]
        anna, ben = (Caller(f"id:{name}", name, True, Limits(), tier="default") for name in ("anna", "ben"))
        running, waiting, other = (gate.acquire(gate.clock(), caller, policy) for caller in (anna, anna, ben))
        provider.pause("anna")
        assert [State.GRANTED, State.REJECTED, State.WAITING] == [one.state for one in (running, waiting, other)]
        assert "paused" == limit_checks.reject_queued(provider.runtime, waiting).reason


@pytest.mark.parametrize("text", ["-1", "many", "nan", "inf", "0"])
def test_an_invalid_limit_is_explained_before_any_question(page_with_actions: Page, text: str) -> None:
    form = {**hidden_fields(customer_page(page_with_actions)), "weight": text}
    response = visit_with_token(page_with_actions, "/actions/limits", method="POST", form=form)
    assert 400 == response.status
    assert "“weight” must be a number above 0" in response.body.decode()


@pytest.mark.parametrize(
    ("method", "headers", "changed"),
    [
        ("GET", {}, {}),
        ("POST", {}, {"token": ""}),
        ("POST", {"origin": "https://evil.example"}, {}),
        ("POST", {"origin": "null"}, {}),
        ("POST", {"origin": "http://127.0.0.1:80001"}, {}),
        ("POST", {"origin": "http://["}, {}),
        ("POST", {"referer": "https://evil.example/http://127.0.0.1:8000/"}, {}),
        ("POST", {"sec-fetch-site": "cross-site"}, {}),
        ("POST", {"sec-fetch-site": "same-site", "origin": "http://127.0.0.1:8000"}, {}),
    ],
)
def test_a_cross_site_form_changes_nothing(
    simulation: MonitorSimulation,
    page_with_actions: Page,
    method: str,
    headers: Mapping[str, str],
    changed: Mapping[str, str],
) -> None:
    before = simulation.provider.config.customers.get("anna")
    form = {**hidden_fields(customer_page(page_with_actions)), "weight": "9", **changed}
    response = visit_with_token(page_with_actions, "/actions/limits", method=method, form=form, headers=headers)
    assert response.status in (403, 404)
    assert before == simulation.provider.config.customers.get("anna")


@pytest.mark.parametrize(
    ("headers", "secure", "status"),
    [
        ({"sec-fetch-site": "same-origin", "origin": "https://api.example"}, False, 303),  # a proxy has changed Host
        ({"origin": "http://127.0.0.1:8000"}, False, 303),
        ({"referer": "http://127.0.0.1:8000/-/queue/"}, False, 303),
        ({"origin": "http://127.0.0.1:8000"}, True, 403),
        ({}, False, 403),
    ],
)
def test_a_worker_accepts_the_form_of_another_if_the_browser_names_its_source(
    tmp_path: Path, headers: Mapping[str, str], secure: bool, status: int
) -> None:
    one, other = (
        MonitorSimulation(state_dir=str(tmp_path)).provider.page(actions=True, authorize=lambda _: True)
        for _ in range(2)
    )
    form = {"token": hidden_fields(visit_with_token(one))["token"]}
    assert (
        status
        == visit_with_token(other, "/actions/on", method="POST", form=form, headers=headers, secure=secure).status
    )


def test_a_worker_without_requests_shows_that_another_has_switched_the_queue_off(tmp_path: Path) -> None:
    busy, idle = (MonitorSimulation(state_dir=str(tmp_path)) for _ in range(2))
    busy.provider.off()
    idle.clock.advance(1.0)
    assert b"Switch the queue on" in visit_with_token(idle.provider.page(actions=True)).body


def test_without_permission_there_is_no_form_and_no_action(
    simulation: MonitorSimulation, page_with_actions: Page
) -> None:
    form = {**hidden_fields(customer_page(page_with_actions)), "weight": "9"}
    closed = simulation.provider.page()
    assert b"/actions/" not in customer_page(closed).body
    assert 403 == visit_with_token(closed, "/actions/limits", method="POST", form=form).status
