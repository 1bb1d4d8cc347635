"""An application's own events as webhooks, with an embedded engine and through a server."""

import base64
import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest
from aiohttp import web
from standardwebhooks import Webhook, WebhookVerificationError

from ezthrottle_provider import AsyncEZThrottle, EZThrottle
from ezthrottle_provider.errors import IdempotencyError, JobError, JobNotFoundError
from ezthrottle_provider.job_server.app import make_app
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage
from ezthrottle_provider.outbound.jobs.deliveries import parse_event
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api, respond_by_path
from testsupport.outbound.fixtures import FAST_WEBHOOK_SCHEDULE, Clients, stores
from testsupport.outbound.job_server import serving

pytestmark = pytest.mark.slow

DEFAULT_SECRET, NEW, OLD = ("whsec_" + base64.b64encode(letter * 32).decode() for letter in (b"a", b"b", b"c"))


@pytest.fixture
def tenants(store_config: dict, tmp_path: Path, destination: API) -> Iterator[Callable[[str], EZThrottle]]:
    """A factory of clients for the tenants of one server."""
    keyring, created = Keyring(FileKeyStorage(tmp_path / "keys")), []
    keys = {name: keyring.create(name)[1] for name in ("acme", "other")}
    with serving(
        make_app(keyring, **store_config, allow_private=True, rps=1000, grace=1, webhook_schedule=FAST_WEBHOOK_SCHEDULE)
    ) as url:
        yield lambda name: created.append(EZThrottle(keys[name], url=url)) or created[-1]
        for client in created:
            client.close()


@pytest.fixture(params=["embedded", "server"])
def sender(request: pytest.FixtureRequest, store_config: dict) -> EZThrottle:
    if request.param == "embedded":
        client = request.getfixturevalue("client")
    else:
        client = request.getfixturevalue("tenants")("acme")
    client.create_webhook_secret(DEFAULT_SECRET)
    return client


def wait(client: EZThrottle, receipts: list[dict]) -> list[str]:
    return [client.wait(receipt["job_id"], 30).reason for receipt in receipts]


def numbers(destination: API, path: str = "/") -> list[int]:
    return [json.loads(call.body)["data"] for call in destination.calls if call.path == path]


def test_event_is_signed_per_receiver_and_retried_after_500(sender: EZThrottle, destination: API) -> None:
    destination.responses.append(web.Response(status=500))
    own = {"url": f"{destination.url}/own", "secret": [NEW, OLD], "headers": {"X-Token": "theirs"}}
    receipts = sender.send_event([f"{destination.url}/plain", own], "invoice.paid", {"invoice": 17})
    assert (["", ""], 3) == (wait(sender, receipts), len(destination.calls))
    calls = {call.path: (call.body, dict(call.headers)) for call in destination.calls}
    for path, secret in (("/plain", DEFAULT_SECRET), ("/own", NEW), ("/own", OLD)):
        event = Webhook(secret).verify(*calls[path])
        assert ("invoice.paid", {"invoice": 17}) == (event["type"], event["data"])
        assert receipts[0]["event_id"] == calls[path][1]["webhook-id"]
    with pytest.raises(WebhookVerificationError):
        Webhook(DEFAULT_SECRET).verify(*calls["/own"])
    assert [None, "theirs"] == [calls[path][1].get("X-Token") for path in ("/plain", "/own")]
    assert {("invoice.paid", destination.url)} == {(one.event, one.url) for one in sender.list()}


def test_idempotent_event_is_sent_only_to_added_receivers(sender: EZThrottle, destination: API) -> None:
    urls = [f"{destination.url}/a", f"{destination.url}/b"]
    [first] = sender.send_event(urls[0], "paid", 1, idempotent_key="k")
    sender.wait(first["job_id"], timeout=60)
    again, added = sender.send_event(urls, "paid", 1, idempotent_key="k")
    assert ({**first, "status": "completed", "duplicate": True}, first["event_id"]) == (again, added["event_id"])
    with pytest.raises(IdempotencyError):
        sender.send_event(urls, "paid", 2, idempotent_key="k")
    wait(sender, [first, added])
    assert ["/a", "/b"] == sorted(destination.paths)
    assert [] == sender.send_event([], "paid")


def test_ordered_events_wait_only_for_their_own_receiver(sender: EZThrottle, destination: API) -> None:
    with api() as down:
        down.always = respond_by_path(down=503)
        urls = [f"{down.url}/down", destination.url]
        receipts = [sender.send_event(urls, "step", number, order_key="o") for number in range(5)]
        wait(sender, [receipts[-1][1]])
        until(lambda: down.calls)
        assert (list(range(5)), {0}) == (numbers(destination), set(numbers(down, "/down")))
        down.always = None
        wait(sender, [receipts[-1][0]])
        assert [0, 1, 2, 3, 4] == numbers(down, "/down")[-5:]


def test_resend_events_sends_those_missed_since_a_time(sender: EZThrottle, destination: API) -> None:
    destination.always = respond_by_path(gone=410)
    url = f"{destination.url}/gone"
    assert ["receiver_gone"] == wait(sender, sender.send_event(url, "step", 0))
    time.sleep(0.01)
    since = time.time()
    missed = [sender.send_event(url, "step", number, order_key="o")[0] for number in (1, 2)]
    assert (["receiver_gone"] * 2, "gone", "gone") == (
        wait(sender, missed),
        missed[0]["receiver"],
        sender.receiver(url).state,
    )
    destination.always = None
    assert (0, 2) == (sender.resend_events(destination.url), sender.resend_events(url, since))
    assert (["", ""], [0, 1, 2], "active") == (
        wait(sender, missed),
        numbers(destination, "/gone"),
        sender.receiver(url).state,
    )
    assert (0, 1) == (sender.resend_events(url, since), sender.resend_events(url))


def test_resend_events_uses_the_new_secret_and_headers(sender: EZThrottle, destination: API) -> None:
    url = f"{destination.url}/hook"
    destination.always = respond_by_path(hook=410)
    old = {"url": url, "secret": OLD, "headers": {"X-Old": "1"}}
    missed = [sender.send_event(old, "step", idempotent_key=key)[0] for key in (None, "k")]
    created = [sender.status(one["job_id"]).created_at for one in missed]
    for given, header in (({"secret": NEW}, "X-Old"), ({"headers": {"X-New": "1"}}, "X-New"), ({}, "X-New")):
        assert ["receiver_gone"] * 2 == wait(sender, missed)
        destination.calls.clear()
        assert 2 == sender.resend_events({"url": url, **given})
        wait(sender, missed)
        headers = dict(destination.calls[0].headers)
        Webhook(NEW).verify(destination.calls[0].body, headers)
        with pytest.raises(WebhookVerificationError):
            Webhook(OLD).verify(destination.calls[0].body, headers)
        assert ({header}, "application/json") == ({"X-Old", "X-New"} & {*headers}, headers["Content-Type"])
    assert created == [sender.status(one["job_id"]).created_at for one in missed]
    assert sender.send_event(old, "step", idempotent_key="k")[0]["duplicate"]


def test_stop_events_fails_pending_deliveries_unsent(sender: EZThrottle, destination: API) -> None:
    destination.always = respond_by_path(deleted=404, other=404)
    url, other = f"{destination.url}/deleted", f"{destination.url}/other"
    stopped, kept = sender.send_event([url, other], "step")
    until(lambda: "/deleted" in destination.paths)
    sender.stop_events(url)
    assert (["receiver_gone"], "gone") == (wait(sender, [stopped]), sender.receiver(url).state)
    calls, destination.always = destination.paths.count("/deleted"), None
    assert ["", "receiver_gone"] == wait(sender, [kept, *sender.send_event(url, "step")])
    assert (calls, 2) == (destination.paths.count("/deleted"), sender.resend_events(url))


@stores("sqlite", "redis", extended=("cluster",))
def test_long_failing_receiver_is_paused_and_the_callback_runs(clients: Clients, destination: API) -> None:
    destination.always = respond_by_path(down=404)
    reported, url = [], f"{destination.url}/down"
    client = clients(
        webhook_secret=DEFAULT_SECRET, pause_receivers_after=0.5, on_receiver_paused=reported.append, keep=0
    )
    first = client.send_event(url, "step", 0)
    until(lambda: client.receiver(url).state != "active")
    assert ["receiver_paused"] == wait(client, first)
    until(lambda: reported)
    assert [(url, "paused")] == [(one.url, one.state) for one in reported]
    calls = len(destination.calls)
    second = client.send_event(url, "step", 1)
    assert (["receiver_paused"], "paused", calls) == (
        wait(client, second),
        second[0]["receiver"],
        len(destination.calls),
    )
    done = client.queue_and_wait(destination.url, timeout=30).job_id
    time.sleep(0.01)
    client._backend.store.purge()
    with pytest.raises(JobNotFoundError):
        client.status(done)
    destination.always = None
    assert 2 == client.resend_events(url)
    assert ["", ""] == wait(client, first + second)


def test_successful_delivery_reactivates_a_failing_receiver(clients: Clients, destination: API) -> None:
    destination.always = respond_by_path(down=404)
    client, url = clients(webhook_secret=DEFAULT_SECRET, pause_receivers_after=5), f"{destination.url}/down"
    receipts = client.send_event(url, "step")
    until(lambda: client.receiver(url).state == "failing")
    destination.always = None
    assert ([""], "active") == (wait(client, receipts), client.receiver(url).state)


def test_allow_private_applies_only_to_the_configured_receiver(clients: Clients, destination: API) -> None:
    named = {destination.url.removeprefix("http://"): {"allow_private": True}}
    client = clients(webhook_secret=DEFAULT_SECRET, allow_private=False, destinations=named)
    with api() as other:
        assert ["", "address_refused"] == wait(client, client.send_event([destination.url, other.url], "step"))
        destination.responses.append(web.Response(status=307, headers={"Location": other.url}))
        assert (["address_refused"], []) == (wait(client, client.send_event(destination.url, "step")), other.calls)


def test_webhook_headers_reach_only_their_receiver(sender: EZThrottle, destination: API) -> None:
    hooks = [{"url": f"{destination.url}/plain"}, {"url": f"{destination.url}/own", "headers": {"X-Token": "1"}}]
    following = {"url": destination.url, "webhook_url": f"{destination.url}/next", "webhook_headers": {"X-Token": "2"}}
    sender.submit_job(url=destination.url, webhooks=hooks, on_success=following)
    until(lambda: len(destination.calls) == 5)
    found = {call.path: call.headers.get("X-Token") for call in destination.calls}
    assert {"/": None, "/plain": None, "/own": "1", "/next": "2"} == found


def test_secrets_and_headers_of_receivers_are_encrypted_and_never_shown(
    clients: Clients, destination: API, dump_store: Callable[[], bytes], caplog: pytest.LogCaptureFixture
) -> None:
    destination.always = respond_by_path(hidden=410)
    client = clients(encryption_key="k" * 32)
    receiver = {"url": f"{destination.url}/hidden", "headers": {"X-Token": "hidden"}}
    wait(client, client.send_event({**receiver, "secret": "hidden" * 4}, "step"))
    client.queue_and_wait(destination.url, webhooks=[receiver], timeout=30)
    shown = f"{client.list()} {client._backend.store.reader.list_records()} {client.receiver(receiver)} {caplog.text}"
    assert "hidden" not in shown and b"hidden" not in dump_store()


@stores("sqlite", "redis", extended=("cluster",))
def test_tenant_accesses_only_its_own_events_and_order_keys(tenants: Callable, destination: API) -> None:
    destination.always = respond_by_path(gone=410, bad=400)
    acme, other, receiver = tenants("acme"), tenants("other"), {"url": f"{destination.url}/gone", "secret": NEW}
    [receipt] = acme.send_event(receiver, "step")
    wait(acme, [receipt])
    other.stop_events(f"{destination.url}/else")
    assert "active" == acme.receiver(f"{destination.url}/else").state
    assert ("active", 0) == (other.receiver(receiver).state, other.resend_events(receiver))
    bad = acme.queue_and_wait(f"{destination.url}/bad", order_key="o", order_stops=True, timeout=30).job_id
    assert other.queue_and_wait(destination.url, order_key="o", timeout=30).ok
    with pytest.raises(JobNotFoundError):
        other.status(receipt["job_id"])
    assert 0 == other.release([bad])
    assert 1 == acme.release([bad])


def test_post_events_queues_deduplicates_and_validates(tenants: Callable, destination: API) -> None:
    remote = tenants("acme")._backend
    event = {"receivers": [{"url": destination.url, "secret": NEW}], "type": "paid", "data": 1}
    headers = {**remote._session.headers, "Idempotency-Key": "k"}
    first, second = (httpx.post(f"{remote.location}/events", json=event, headers=headers) for _ in range(2))
    assert (201, True) == (first.status_code, second.json()["deliveries"][0]["duplicate"])
    unsigned = httpx.post(
        f"{remote.location}/events", json={**event, "receivers": [destination.url]}, headers=remote._session.headers
    )
    assert (400, "receivers[0]") == (unsigned.status_code, unsigned.json()["place"])


async def test_async_client_sends_events(store_config: dict, destination: API) -> None:
    async with AsyncEZThrottle(**store_config, allow_private=True, webhook_secret=DEFAULT_SECRET) as client:
        [receipt] = await client.send_event((url for url in [destination.url]), "paid")
        assert (await client.wait(receipt["job_id"], 30)).ok
        assert ("active", 0) == (
            (await client.receiver(destination.url)).state,
            await client.resend_events(destination.url),
        )


@pytest.mark.parametrize(
    ("fields", "place"),
    [
        ({"type": ""}, "type"),
        ({"data": object()}, "data"),
        ({"data": "x" * 2**20}, "data"),
        ({"order_stops": True}, "order_stops"),
        ({"receivers": None}, "receivers"),
        ({"receivers": [5]}, "receivers[0]"),
        ({"receivers": ["https://a.example"] * 2}, "receivers[1]"),
        ({"receivers": "ftp://a.example"}, "receivers[0].url"),
        ({"receivers": {"url": "https://a.example", "secret": "short"}}, "receivers[0].secret"),
        ({"receivers": {"url": "https://a.example", "secrets": [NEW]}}, "receivers[0].secrets"),
        (
            {"receivers": {"url": "https://a.example", "headers": {"Webhook-Id": "1"}}},
            "receivers[0].headers.Webhook-Id",
        ),
        ({"receivers": [f"https://a.example/{n}" for n in range(99)], "data": "x" * 10**6}, "receivers"),
    ],
)
def test_invalid_event_error_names_the_field(fields: dict, place: str) -> None:
    with pytest.raises(JobError) as caught:
        parse_event({"receivers": "https://a.example", "type": "paid", **fields}, "", 0.0)
    assert place == caught.value.place
