"""Receiving a webhook in each framework: a signed one is parsed, and any other is rejected."""

import time
from collections.abc import Callable, Mapping

import pytest
from flask import Flask
from msgspec import structs
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route
from starlette.testclient import TestClient

from ezthrottle_provider.errors import SignatureError
from ezthrottle_provider.outbound.jobs.deliveries import build_deliveries
from ezthrottle_provider.outbound.jobs.job import Job, Webhook
from ezthrottle_provider.outbound.jobs.states import JobOutcome, PendingJob
from ezthrottle_provider.outbound.webhooks.signatures import Delivery, receive, sign
from testsupport.frameworks import django_project  # noqa: F401 - configures Django

SECRET = "a secret of sixteen or more"
JOB = Job(url="https://api.example.com/", webhooks=(Webhook(url="https://app.example.com/"),), metadata={"order": 7})
PENDING = PendingJob(1, 2, 0, JOB, size=0, created_at=0)
[(DELIVERY_JOB, _)] = build_deliveries(PENDING, JobOutcome(200, (("A", "b"),), b'{"paid": true}'))
PDF = b"%PDF-1.7\n" + bytes(range(256))

Post = Callable[[bytes, Mapping[str, str]], tuple[int, object]]


def summary(delivery: Delivery) -> dict[str, object]:
    return {"job": delivery.job_id, "paid": delivery.json()["paid"], "order": delivery.metadata["order"]}


def starlette_app(body: bytes, headers: Mapping[str, str]) -> tuple[int, object]:
    from starlette_ezthrottle.webhooks import receive_webhook

    async def hook(request: Request) -> JSONResponse:
        return JSONResponse(summary(await receive_webhook(request, secret=[SECRET])))

    with TestClient(Starlette(routes=[Route("/", hook, methods=["POST"])])) as client:
        response = client.post("/", content=body, headers=dict(headers))
    return response.status_code, response.json() if response.is_success else None


def flask_app(body: bytes, headers: Mapping[str, str]) -> tuple[int, object]:
    from flask_ezthrottle.webhooks import receive_webhook

    app = Flask(__name__)
    app.post("/")(lambda: summary(receive_webhook(secret=SECRET)))
    response = app.test_client().post("/", data=body, headers=dict(headers))
    return response.status_code, response.json


def django_view(body: bytes, headers: Mapping[str, str]) -> tuple[int, object]:
    from django.core.exceptions import PermissionDenied
    from django.test import RequestFactory

    from django_ezthrottle.webhooks import receive_webhook

    request = RequestFactory().post("/", body, content_type="application/json", headers=dict(headers))
    try:
        return 200, summary(receive_webhook(request, secret=SECRET))
    except PermissionDenied:
        return 403, None


@pytest.mark.parametrize("post", [starlette_app, flask_app, django_view])
def test_signed_webhook_is_accepted_and_forged_one_rejected(post: Post) -> None:
    headers = dict(sign(DELIVERY_JOB.body, [SECRET.encode()], message_id=PENDING.id, now=time.time()))
    assert post(DELIVERY_JOB.body, headers) == (200, {"job": PENDING.id, "paid": True, "order": 7})
    assert post(DELIVERY_JOB.body + b" ", headers)[0] in (401, 403)
    assert post(DELIVERY_JOB.body, {})[0] in (401, 403)


def received(outcome: JobOutcome, *, brief: bool = False) -> Delivery:
    """Return a result as its receiver reads it, in full or in the form of the self-hosted servers."""
    pending = PendingJob(1, 2, 0, structs.replace(JOB, brief=brief, idempotent_key="o7"), size=0, created_at=0)
    [(delivery_job, _)] = build_deliveries(pending, outcome)
    return receive(
        dict(sign(delivery_job.body, [SECRET.encode()], message_id="m1", now=time.time())), delivery_job.body, SECRET
    )


@pytest.mark.parametrize("brief", [False, True])
@pytest.mark.parametrize(
    ("kind", "content", "text"),
    [
        ("application/json", '{"a": "é"}'.encode(), '{"a": "é"}'),
        ("application/pdf", PDF, PDF.decode("utf-8", "replace")),
        ("text/html; charset=ISO-8859-1", "Zoë".encode("latin-1"), "Zoë"),
        ("text/html; charset=Shift_JIS", "値".encode("shift_jis"), "値"),
        ("text/html; charset=Shift_JIS", b"\xff", "\ufffd"),
        ("text/plain; charset=utf-16", "é".encode("utf-16-be"), "\ue900"),
        ("text/plain; charset=idna", b"a", "a"),
        ("", b"a\0b", "a\0b"),
        ("", b"", ""),
    ],
)
def test_a_receiver_gets_the_bytes_that_the_destination_sent(kind: str, content: bytes, text: str, brief: bool) -> None:
    found = received(JobOutcome(200, (("content-type", kind),), content), brief=brief)
    assert (content, text, 200, True) == (found.content, found.body, found.status_code, found.ok)


@pytest.mark.parametrize("brief", [False, True])
def test_repeated_response_headers_are_all_delivered(brief: bool) -> None:
    cookies = ["a=1; Expires=Wed, 21 Oct 2026 07:28:00 GMT", "b=2"]
    found = received(JobOutcome(200, (("Set-Cookie", cookies[0]), ("A", "b"), ("set-cookie", cookies[1]))), brief=brief)
    assert {"Set-Cookie": cookies} == found.repeated_headers
    assert {"Set-Cookie": ", ".join(cookies), "A": "b"} == found.headers


@pytest.mark.parametrize("brief", [False, True])
def test_delivery_of_error_or_failure_is_not_ok(brief: bool) -> None:
    refused = received(JobOutcome(404, body=b"no"), brief=brief)
    assert (False, 404, "", b"no") == (refused.ok, refused.status_code, refused.reason, refused.content)
    failed = received(JobOutcome(503, body=b"busy", reason="retries_exhausted"), brief=brief)
    assert (False, 503, "retries_exhausted", b"busy") == (failed.ok, failed.status_code, failed.reason, failed.content)
    timed_out = received(JobOutcome(reason="timeout"), brief=brief)
    assert (False, 0, "timeout", b"") == (timed_out.ok, timed_out.status_code, timed_out.reason, timed_out.content)
    assert ("o7", {"order": 7}, "m1") == (timed_out.idempotent_key, timed_out.metadata, timed_out.delivery_id)


@pytest.mark.parametrize("body", [b"", b"[]", b"{}", b'{"job_id": "a", "status": "completed", "body": 1}', b"\xff"])
def test_signed_body_that_is_not_a_delivery_is_rejected(body: bytes) -> None:
    with pytest.raises(SignatureError, match="not_a_delivery"):
        receive(dict(sign(body, [SECRET.encode()], message_id="m1", now=time.time())), body, SECRET)
