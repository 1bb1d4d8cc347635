"""A failed webhook names its receiver and its cause, and a receiver's waiting events can get new credentials."""

import socket
import time
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import httpx
import pytest
from aiohttp import web
from click.testing import CliRunner

from ezthrottle_provider import EZThrottle, verify_webhook_signature
from ezthrottle_provider.cli import main
from ezthrottle_provider.dashboard.app import PageRequest
from ezthrottle_provider.errors import JobError
from ezthrottle_provider.job_server.app import make_app
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage
from testsupport.dashboard.simulation import MonitorSimulation
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, closed_port, respond_by_path, respond_when
from testsupport.outbound.fixtures import Clients, stores
from testsupport.outbound.job_server import serving

pytestmark = pytest.mark.slow

SECRET = "at-least-16-characters"
NEW_SECRET = "another-16-characters"
ALL_STORES = stores("sqlite", "redis", extended=("cluster",))


@pytest.fixture
def sender(clients: Clients) -> EZThrottle:
    """A client that tries each webhook once."""
    return clients(webhook_secret=SECRET, webhook_schedule=[])


@pytest.fixture
def refusing() -> Iterator[str]:
    with closed_port() as url:
        yield url


def send(client: EZThrottle, *urls: str) -> list[str]:
    """Send an event, and return the ids of its finished deliveries."""
    return [client.wait(receipt["job_id"], 60).job_id for receipt in client.send_event(urls, "paid")]


@ALL_STORES
def test_each_kind_of_failure_has_its_cause(sender: EZThrottle, destination: API, refusing: str, monkeypatch) -> None:
    async def unknown_host(*_, **__):
        raise socket.gaierror(socket.EAI_NONAME, "unknown")

    monkeypatch.setattr(aiohttp.DefaultResolver, "resolve", unknown_host)
    destination.always = respond_by_path(denied=401, gone=410)
    causes = {
        refusing: "connection_refused",
        refusing.replace("127.0.0.1", "localhost"): "dns_failed",
        destination.url.replace("http:", "https:"): "tls_failed",
        f"{destination.url}/denied": "status_401",
        f"{destination.url}/gone": "status_410",
        destination.url: "",
    }
    ids = send(sender, *causes)

    assert list(causes.values()) == [sender.status(job_id).cause for job_id in ids]
    assert dict(zip(ids, causes.values(), strict=True)) == {one.job_id: one.cause for one in sender.list()}


@pytest.mark.timed
def test_a_silent_receiver_has_the_cause_timeout(clients: Clients) -> None:
    client = clients(webhook_secret=SECRET, webhook_schedule=[], timeout=0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        [job_id] = send(client, f"http://127.0.0.1:{silent.getsockname()[1]}")
    assert "timeout" == client.status(job_id).cause


@ALL_STORES
def test_the_webhook_of_a_result_shows_its_cause_while_it_waits(clients: Clients, destination: API, refusing) -> None:
    client = clients(webhook_schedule=[3600])
    client.submit_job(url=destination.url, webhook_url=refusing)
    until(lambda: ["connection_refused"] == [one.cause for one in client.deliveries(refusing, "queued")])


@ALL_STORES
def test_a_resent_event_loses_the_notes_of_its_last_run(sender: EZThrottle, destination: API) -> None:
    destination.responses.append(web.Response(status=500))
    [job_id] = send(sender, destination.url)
    assert 1 == sender.resend_events(sender.status(job_id).receiver_id)
    assert sender.wait(job_id, 60).ok

    reader = sender._backend.store.reader
    assert ("", []) == (sender.status(job_id).cause, reader.route_notes(reader.find(job_id)))


@ALL_STORES
def test_deliveries_are_listed_by_url_or_id_in_any_process(sender: EZThrottle, clients: Clients, destination) -> None:
    anna, ben = (f"{destination.url}/hook?token={name}" for name in ("anna", "ben"))
    destination.responses.append(web.Response(status=500))
    [failed] = send(sender, anna)
    completed, _ = send(sender, anna, ben)
    receiver_id = sender.status(failed).receiver_id

    for client in (sender, clients(idle=True, webhook_secret=SECRET, webhook_schedule=[])):
        assert (receiver_id, anna) == (client.receiver(anna).receiver_id, client.receiver(receiver_id).url)
        assert [completed, failed] == [one.job_id for one in client.deliveries(anna)]
        assert [completed] == [one.job_id for one in client.deliveries(receiver_id, limit=1)]
        assert [failed] == [one.job_id for one in client.deliveries(receiver_id, "failed")]
        assert [] == client.deliveries(destination.url)
        for options in ({"status": "dead"}, {"limit": 0}, {"limit": "1"}):
            with pytest.raises(JobError):
                client.deliveries(anna, **options)


def test_command_and_dashboard_explain_a_failure_without_secrets(sender: EZThrottle, store_config, refusing) -> None:
    job_id, other = send(sender, f"{refusing}/hush?key=hush#hush", refusing)
    receiver_id = sender.status(job_id).receiver_id
    page = MonitorSimulation().provider.page(outbound=sender)

    commands = (["show", job_id], ["dead", "--receiver", receiver_id], ["list", "--json", "--receiver", receiver_id])
    shown = [CliRunner().invoke(main, ["jobs", *words, "--store", store_config["store"]]).output for words in commands]
    headers = {"host": "localhost", "authorization": f"Bearer {page.access.token_file.read()}"}
    for path, query in (("/job", {"id": job_id}), ("/jobs", {"q": receiver_id})):
        request = PageRequest(method="GET", path=path, query=query, client="127.0.0.1", headers=headers)
        shown.append(page.respond(request).body.decode())

    for text in shown:
        assert receiver_id in text
        assert "connection refused" in text.replace("_", " ")
        assert "hush" not in text
        assert other not in text


def test_a_password_in_a_url_is_rejected_and_not_repeated(sender: EZThrottle, refusing: str) -> None:
    with pytest.raises(JobError) as caught:
        sender.deliveries(refusing.replace("//", "//anna:hush@"))
    assert "hush" not in str(caught.value)


@ALL_STORES
def test_a_tenant_sees_only_its_own_receivers(store_config, tmp_path: Path, refusing: str) -> None:
    keyring = Keyring(FileKeyStorage(tmp_path / "keys"))
    acme_key, other_key = (keyring.create(name)[1] for name in ("acme", "other"))
    app = make_app(keyring, **store_config, allow_private=True, webhook_schedule=[])
    hook = f"{refusing}/hush"
    with serving(app) as url, EZThrottle(acme_key, url=url) as acme, EZThrottle(other_key, url=url) as other:
        acme.create_webhook_secret(SECRET)
        send(acme, hook)
        [own] = acme.deliveries(hook)
        shown = httpx.get(f"{url}/jobs/{own.job_id}", headers={"Authorization": f"Bearer {acme_key}"}).json()
        assert [refusing, own.receiver_id, "connection_refused"] == [
            shown[key] for key in ("url", "receiver_id", "cause")
        ]

        assert ([], []) == (other.deliveries(hook), other.deliveries(own.receiver_id))
        for method in (other.receiver, other.resend_events, other.stop_events):
            with pytest.raises(JobError):
                method(own.receiver_id)
        assert 1 == acme.resend_events({"url": own.receiver_id, "headers": {"X-Token": "new"}})


@ALL_STORES
def test_new_credentials_reach_running_and_blocked_events_but_not_later_ones(client: EZThrottle, destination) -> None:
    is_replaced = False
    destination.responses.append(respond_when(lambda: is_replaced, 401))
    old = {"url": destination.url, "secret": SECRET, "headers": {"X-Old": "1"}}
    for number in range(3):
        client.send_event(old, "step", number, order_key="o")
    until(lambda: destination.calls)

    assert 0 == client.resend_events({"url": destination.url, "secret": NEW_SECRET, "headers": {"X-New": "1"}})
    is_replaced = True
    [later] = client.send_event(old, "step", 3, order_key="o")
    client.wait(later["job_id"], 60)

    for call, is_new in zip(destination.calls, [False, True, True, True, False], strict=True):
        is_signed, _ = verify_webhook_signature(call.body, call.headers["X-EZThrottle-Signature"], NEW_SECRET)
        assert [is_new] * 3 == [is_signed, "X-New" in call.headers, "X-Old" not in call.headers]


@pytest.mark.timed
@ALL_STORES
def test_new_headers_reach_an_event_that_waits_for_its_send_time(clients: Clients, destination: API) -> None:
    client = clients(webhook_secret=SECRET, webhook_rps=1)
    for _ in range(2):
        client.send_event({"url": destination.url, "headers": {"X-Token": "old"}}, "paid")
    until(lambda: destination.calls)
    # Meanwhile a worker takes the second event.
    time.sleep(0.5)

    client.resend_events({"url": destination.url, "headers": {"X-Token": "new"}})
    until(lambda: len(destination.calls) == 2)
    assert ["old", "new"] == [call.headers["X-Token"] for call in destination.calls]


@ALL_STORES
def test_new_headers_survive_a_restart_and_spare_other_receivers(clients: Clients, destination: API) -> None:
    anna, ben = ({"url": f"{destination.url}/{name}", "headers": {"X-Token": "old"}} for name in ("anna", "ben"))
    with clients(idle=True, webhook_secret=SECRET) as idle:
        receipts = idle.send_event([anna, ben], "paid")
        idle.resend_events({**anna, "headers": {"X-Token": "new"}})

    client = clients(webhook_secret=SECRET)
    for receipt in receipts:
        client.wait(receipt["job_id"], 60)
    assert {"/anna": "new", "/ben": "old"} == {call.path: call.headers["X-Token"] for call in destination.calls}
