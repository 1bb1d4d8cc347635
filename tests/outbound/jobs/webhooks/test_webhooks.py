"""A result reaches its webhooks, signed, also when a receiver is down for a while."""

import base64
import json
import time

import pytest
from aiohttp import web
from standardwebhooks import Webhook, WebhookVerificationError

from ezthrottle_provider.errors import NoSecretError, SignatureError
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.webhooks.signatures import (
    receive,
    sign,
    signed_id,
    try_verify_with_secrets,
    verify_webhook_signature,
    verify_webhook_signature_strict,
)
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, Call, api
from testsupport.outbound.fixtures import Clients, stores

SECRET = "a secret of sixteen or more"
OLD = "the secret before this one"


def delivered(receiver: API, calls: int) -> list[Call]:
    """Wait until a receiver has at least this many requests, and return them."""
    until(lambda: len(receiver.calls) >= calls)
    return receiver.calls


@stores("sqlite", "redis", extended=("cluster",))
def test_a_result_is_delivered_and_signed_for_both_secrets(clients: Clients, destination: API) -> None:
    client = clients(webhook_secret=f"{SECRET}\n", old_webhook_secret=OLD)  # as from a file
    with api() as receiver:
        job = client.queue_request(destination.url, f"{receiver.url}/hook", metadata={"order": 7}, idempotent_key="o7")
        [call] = delivered(receiver, 1)
    payload = json.loads(call.body)
    assert payload["response"].pop("headers")["Content-Type"].startswith("application/json")
    assert payload == {
        "job_id": job["job_id"],
        "idempotent_key": "o7",
        "status": "success",
        "response": {"status_code": 200, "body": '{"ok": true, "path": "/"}'},
        "metadata": {"order": 7},
    }
    header = call.headers["X-EZThrottle-Signature"]
    for secret in (SECRET, f"{SECRET}\n", OLD):
        assert verify_webhook_signature(call.body, header, secret) == (True, "valid")
        # Released receivers pass the secret in base64.
        Webhook(base64.b64encode(secret.encode()).decode()).verify(call.body, dict(call.headers))
    assert try_verify_with_secrets(call.body, header, ["wrong", OLD]) == (True, "valid")
    with pytest.raises(SignatureError, match="signature_mismatch"):
        verify_webhook_signature_strict(call.body + b" ", header, SECRET)


def test_delivery_is_retried_after_302_and_follows_308(clients: Clients, destination: API) -> None:
    client = clients(webhook_secret=SECRET)
    with api() as receiver, api() as moved:
        login = web.Response(status=302, headers={"Location": f"{moved.url}/login"})
        there = web.Response(status=308, headers={"Location": f"{moved.url}/hook"})
        receiver.responses.extend([login, there])
        job = client.queue_request(destination.url, receiver.url)
        [arrived] = delivered(moved, 1)
        assert len({call.body for call in (*receiver.calls, arrived)}) == 1
        assert {call.headers["webhook-id"] for call in receiver.calls} == {arrived.headers["webhook-id"]}
        wait_for_delivery_state(client, job["job_id"], "delivered")
    assert ("POST", "/hook") == (arrived.method, arrived.path)
    assert receive(arrived.headers, arrived.body, SECRET).delivery_id


def test_retried_job_gets_a_new_webhook_id(clients: Clients, destination: API) -> None:
    client = clients()
    with api() as receiver:
        job = client.queue_request(destination.url, receiver.url)
        client.wait(job["job_id"], timeout=10)
        assert client.retry(job["job_id"])
        first, second = delivered(receiver, 2)
    results = [json.loads(one.body) for one in (first, second)]
    for result in results:
        del result["response"]["headers"]["Date"]
    assert results[0] == results[1]
    assert first.headers["webhook-id"] != second.headers["webhook-id"]


@pytest.mark.parametrize(
    "secret",
    [
        "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw",
        "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw",
        "0123456789abcdef",
        "/+/+/+/+/+/+/+/+",
    ],
)
def test_standard_webhooks_library_verifies_with_the_configured_secret(secret: str) -> None:
    headers = dict(sign(b"{}", [OLD.encode(), secret.encode()], message_id="m1", now=time.time()))
    Webhook(secret).verify(b"{}", headers)
    Webhook(base64.b64encode(secret.encode()).decode()).verify(b"{}", headers)
    assert "m1" == signed_id(headers, b"{}", [secret])
    with pytest.raises(WebhookVerificationError):
        Webhook(secret).verify(b"{}", {**headers, "webhook-id": "m2"})
    assert "" == signed_id({**headers, "webhook-id": "m2"}, b"{}", [secret])


@pytest.mark.parametrize(
    ("header", "reason"),
    [
        ("", "missing_signature"),
        ("t=1", "malformed_signature"),
        ("t=x,v1=aa", "malformed_signature"),
        ("t=1,v1=aa", "timestamp_outside_tolerance"),
        ("v1=é,t=1800000000", "signature_mismatch"),
    ],
)
def test_invalid_signature_is_rejected_with_a_reason(header: str, reason: str) -> None:
    assert verify_webhook_signature(b"{}", header, SECRET, now=1_800_000_000) == (False, reason)


def test_both_secrets_sign_after_a_rotation(clients: Clients, destination: API) -> None:
    client = clients()
    with pytest.raises(NoSecretError):
        client.get_webhook_secret()
    with pytest.raises(ValueError, match="at least 16"):
        client.create_webhook_secret("short")
    client.create_webhook_secret(OLD)
    client.rotate_webhook_secret(SECRET)
    client.close()
    # The secrets survive a restart.
    client = clients()
    assert client.get_webhook_secret() == {
        "primary_secret": "a se****more",
        "secondary_secret": "the **** one",
        "has_secondary": True,
    }
    with api() as receiver:
        client.queue_request(destination.url, receiver.url)
        [call] = delivered(receiver, 1)
    for secret in (SECRET, OLD):
        assert verify_webhook_signature(call.body, call.headers["X-EZThrottle-Signature"], secret) == (True, "valid")
    client.delete_webhook_secret()
    with pytest.raises(NoSecretError):
        client.rotate_webhook_secret(SECRET)


def test_gone_receiver_gets_no_webhook_until_a_manual_retry(clients: Clients, destination: API) -> None:
    client = clients()
    with api() as receiver:
        receiver.responses.append(web.Response(status=410))
        client.queue_request(destination.url, receiver.url)
        delivered(receiver, 1)
        until(lambda: client.list("failed"))
        gone = client.list("failed")
        assert ["receiver_gone"] == [one.reason for one in gone]
        client.queue_request(destination.url, receiver.url)
        until(lambda: len(client.list("failed")) == 2)
        assert (1, 0) == (len(receiver.calls), client.waiting)
        assert client.retry(gone[0].job_id)
        client.queue_request(destination.url, receiver.url)
        assert 3 == len(delivered(receiver, 3))


def test_idle_client_reads_the_current_secret(clients: Clients, store_config: dict[str, str]) -> None:
    client = clients()
    client.create_webhook_secret(OLD)
    with EZThrottle(**{**store_config, "idle": True}) as other:
        assert "the **** one" == other.get_webhook_secret()["primary_secret"]
        client.rotate_webhook_secret(SECRET)
        assert "a se****more" == other.get_webhook_secret()["primary_secret"]


def wait_for_delivery_state(client: EZThrottle, job_id: str, delivery: str) -> None:
    until(lambda: delivery == client.status(job_id).delivery)


@stores("sqlite", "redis", extended=("cluster",))
def test_a_quorum_counts_the_receivers_with_a_vote(clients: Clients, destination: API) -> None:
    async def unavailable(request: web.Request) -> web.Response:
        return web.Response(status=503)

    client = clients()
    with api() as first, api() as second, api() as non_voter:
        second.always = unavailable
        hooks = [{"url": first.url}, {"url": second.url}, {"url": non_voter.url, "hasQuorumVote": False}]
        job_id = client.submit_job(url=destination.url, webhooks=hooks, webhook_quorum=2)["job_id"]
        for receiver in (first, second, non_voter):
            delivered(receiver, 1)
        wait_for_delivery_state(client, job_id, "delivered_without_quorum")
        second.always = None
        delivered(second, 2)
        wait_for_delivery_state(client, job_id, "delivered")


def test_webhook_path_is_hidden_in_job_lists(clients: Clients, destination: API) -> None:
    client = clients()
    with api() as receiver:
        client.queue_request(destination.url, f"{receiver.url}/services/T0KEN")
        delivered(receiver, 1)
        shown = client.list()
    assert len(shown) == 2
    assert "T0KEN" not in repr(shown)


def test_partly_base64_secret_is_not_decoded_into_a_weak_key() -> None:
    headers = dict(sign(b"{}", [b"ab!!cd!!!!!!!!!!"], message_id="m1", now=time.time()))
    with pytest.raises(WebhookVerificationError):
        Webhook("abcd").verify(b"{}", headers)
