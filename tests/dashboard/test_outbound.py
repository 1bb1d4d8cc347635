"""The dashboard with an outbound engine, which may be slow or deny access."""

import re
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.dashboard.app import Page
from ezthrottle_provider.dashboard.auth import PageRequest
from ezthrottle_provider.dashboard.job_source import JobSource
from ezthrottle_provider.dashboard.provider_pages import customers_of
from ezthrottle_provider.dashboard.runtime_source import source_of
from ezthrottle_provider.dashboard.token_file import TokenFile
from ezthrottle_provider.job_server.operator_api import OperatorAccess
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage
from testsupport.dashboard.serving import LOGGED_IN
from testsupport.dashboard.simulation import MonitorSimulation
from testsupport.helpers import until
from testsupport.outbound.fake_api import api
from testsupport.outbound.job_server import AS_OPERATOR, OPERATOR_KEY

pytestmark = pytest.mark.slow

OVERVIEW_REQUEST = PageRequest(
    method="GET",
    path="/",
    client="127.0.0.1",
    headers={"host": "localhost", **LOGGED_IN},
    original={"type": "http", "client": ("127.0.0.1", 50000), "headers": [(b"host", b"localhost")]},
)


class Engine(ThreadingHTTPServer):
    """Holds each request until ``may_respond`` is set, and then responds with 403."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.requested = threading.Event()
        self.may_respond = threading.Event()
        self.in_time = True


class Handler(BaseHTTPRequestHandler):
    server: Engine

    def do_GET(self) -> None:
        self.server.requested.set()
        self.server.in_time &= self.server.may_respond.wait(5.0)
        self.send_response(403)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None: ...


@pytest.fixture
def engine() -> Iterator[Engine]:
    with Engine() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def test_a_slow_or_failing_engine_blocks_neither_requests_nor_the_dashboard(engine: Engine) -> None:
    simulation = MonitorSimulation()
    with EZThrottle("a-key-of-a-tenant", url=f"http://127.0.0.1:{engine.server_port}") as client:
        page = simulation.provider.page(outbound=client)
        simulation.run(1.0)  # ticks, as the event loop of the app does
        assert engine.requested.wait(5.0)
        engine.may_respond.set()
        assert 200 == page.respond(OVERVIEW_REQUEST).status
    assert engine.in_time, "the tick waited for the engine"


def test_the_job_servers_dashboard_reports_an_unreachable_destination(tmp_path: Path, closed_url: str) -> None:
    simulation = MonitorSimulation()
    access = OperatorAccess(
        Keyring(FileKeyStorage(tmp_path / "keys"), own=OPERATOR_KEY), TokenFile(simulation.provider.config)
    )
    provider = simulation.provider
    page = Page(
        source_of(provider.runtime),
        access=access,
        customers=customers_of(provider.runtime),
        monitor=provider.runtime.monitor,
    )
    with EZThrottle(store=f"sqlite:///{tmp_path}/jobs.db", allow_private=True) as client:
        for number in range(2):
            client.submit_job(url=f"{closed_url}/{number}")
        deadline = time.monotonic() + 60.0
        while sum(one.calls.get("none", 0) for one in client.destinations()) < 2:
            assert time.monotonic() < deadline, "no call was made"
            time.sleep(0.01)
        page.attach_outbound(client)
        simulation.run(1.0)
        page.respond(replace(OVERVIEW_REQUEST, headers=AS_OPERATOR))
        simulation.run(1.0)
        assert f"{closed_url} does not respond: " in simulation.findings[0].text


def test_a_paused_destination_gets_no_calls_until_it_is_resumed(tmp_path: Path) -> None:
    page = MonitorSimulation().provider.page(actions=True)
    with api() as one, api() as other, EZThrottle(store=f"sqlite:///{tmp_path}/jobs.db", allow_private=True) as client:
        page.attach_outbound(client)
        client.wait(client.submit_job(url=f"{one.url}/first")["job_id"], timeout=30)

        def act(label: str) -> int:
            """Press the button of the destination."""
            form = (
                page.respond(OVERVIEW_REQUEST).body.decode().partition('<form method="post"')[2].partition("</form>")[0]
            )
            fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', form))
            assert label in form
            return page.respond(
                replace(OVERVIEW_REQUEST, method="POST", path=f"/actions/{label.lower()}", form=fields)
            ).status

        assert 303 == act("Pause")
        held = client.submit_job(url=f"{one.url}/held")["job_id"]
        client.wait(client.submit_job(url=f"{other.url}/meanwhile")["job_id"], timeout=30)
        assert ["/first"] == one.paths
        assert 303 == act("Resume")
        client.wait(held, timeout=30)
        assert ["/first", "/held"] == one.paths


def test_a_pause_that_the_api_asked_for_is_shown_and_lifted(tmp_path: Path) -> None:
    with api() as one, EZThrottle(store=f"sqlite:///{tmp_path}/jobs.db", allow_private=True, rps=100) as client:
        one.responses.append(web.Response(status=429, headers={"Retry-After": "7200"}))
        job_id = client.submit_job(url=one.url)["job_id"]
        until(lambda: any(status.paused_keys for status in client.destinations()))

        page = MonitorSimulation().provider.page(actions=True, outbound=client)
        until(lambda: b"Resume now" in page.respond(OVERVIEW_REQUEST).body)
        job_page = page.respond(replace(OVERVIEW_REQUEST, path="/job", query={"id": job_id}))
        assert b"that the API asked for, until" in job_page.body

        form = {"destination": one.url, "token": page.access.csrf_token()}
        assert 303 == page.respond(replace(OVERVIEW_REQUEST, method="POST", path="/actions/resume", form=form)).status
        assert client.wait(job_id, timeout=60).ok


def test_an_action_that_fails_in_the_engine_gets_400(tmp_path: Path, closed_url: str) -> None:
    with EZThrottle(store=f"sqlite:///{tmp_path}/jobs.db", allow_private=True) as client:
        client._backend.pause(frozenset({closed_url}))
        page = MonitorSimulation().provider.page(actions=True, outbound=client)
    form = {"destination": closed_url, "token": page.access.csrf_token()}
    assert 400 == page.respond(replace(OVERVIEW_REQUEST, method="POST", path="/actions/resume", form=form)).status


def test_a_queued_job_is_found_by_search_and_dropped_after_confirmation(tmp_path: Path, closed_url: str) -> None:
    with EZThrottle(store=f"sqlite:///{tmp_path}/jobs.db", allow_private=True) as client:
        client._backend.pause(frozenset({closed_url}))
        one, other = (client.submit_job(url=f"{closed_url}/{path}")["job_id"] for path in ("pay", "mail"))
        page = MonitorSimulation().provider.page(actions=True, outbound=client)

        def found(words: str) -> str:
            return page.respond(replace(OVERVIEW_REQUEST, path="/jobs", query={"q": words})).body.decode()

        def press(html: str) -> str:
            fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', html))
            return page.respond(
                replace(OVERVIEW_REQUEST, method="POST", path="/actions/drop", form=fields)
            ).body.decode()

        assert (True, False) == (one in found("PAY queued"), other in found("PAY queued"))
        assert "No job was found" in found("<nothing>")
        question = press(found(one))
        assert "queued" == client.status(one).status
        press(question)
        assert ["failed", "queued"] == [client.status(job).status for job in (one, other)]


@pytest.mark.parametrize(("most", "listed"), [(2, 2), (1, 0)])
def test_a_long_backlog_is_listed_only_by_the_search(
    tmp_path: Path, closed_url: str, monkeypatch: pytest.MonkeyPatch, most: int, listed: int
) -> None:
    monkeypatch.setattr("ezthrottle_provider.dashboard.job_source._MAX_QUEUED_JOBS", most)
    with EZThrottle(store=f"sqlite:///{tmp_path}/jobs.db", allow_private=True) as client:
        client._backend.pause(frozenset({closed_url}))
        client.submit_many([{"url": closed_url}] * 2)
        until(lambda: [2] == [one.waiting for one in client._backend.destinations()])
        shown = JobSource(client)
        until(lambda: shown.view()[1])
        assert (listed, 2) == (len(shown.view()[1].get("queued", ())), len(shown.search("queued")))
