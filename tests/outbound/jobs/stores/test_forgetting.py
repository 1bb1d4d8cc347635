"""Deleting a customer's data, and redacting URLs."""

import time
from concurrent.futures import Future
from functools import partial

import pytest

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.http.urls import redact_url
from ezthrottle_provider.outbound.jobs.job import Job, Webhook
from ezthrottle_provider.outbound.jobs.states import FinishedJob, JobOutcome, Lane
from ezthrottle_provider.outbound.jobs.stores.interface import settle
from ezthrottle_provider.outbound.jobs.stores.sqlite.store import SQLiteStore
from testsupport.outbound.fixtures import stores

LATER = 4_000_000_000_000
URL = "https://api.example.com/"


@pytest.mark.parametrize("kind", ["file", "redis"])
def test_forget_deletes_all_data_of_one_user_and_none_of_another(kind, store_server, tmp_path):
    store = store_server.url if kind == "redis" else f"sqlite:///{tmp_path}/jobs.db"
    options = {"store": store, "namespace": f"t{time.time_ns()}", "plaintext": True}
    with EZThrottle(idle=True, **options) as client:
        job = {
            "url": "https://api.example.com/",
            "retry_at": LATER,
            "webhooks": [{"url": "https://hooks.example.com/"}],
        }
        jobs = [{**job, "user_id": user, "idempotent_key": key} for user in ("acme", "acme2") for key in "ab"]
        client.submit_many(jobs)
        reader = client._backend.store.reader
        for user in ("acme", "acme2"):
            client.cancel(min(reader.jobs_of_customer(user)))
        others = reader.jobs_of_customer("acme2")

        assert client.forget("acme") >= 2

        assert set(others) == {record.id for record in reader.list_records()}
        assert {"acme2"} == {row.user for row in reader.usage()}
        assert 0 == client.forget("acme")
        client.submit_many(jobs[:1])
        assert [False] == list(reader.jobs_of_customer("acme").values()), "its idempotency keys are gone too"


@stores("sqlite", extended=("redis", "cluster"))
@pytest.mark.parametrize("how", ["forget", "cancel_many"])
def test_jobs_cancelled_together_start_no_follow_up_jobs(how, client, destination):
    after = {"webhook_url": f"{destination.url}/hook", "on_failure": {"url": f"{destination.url}/undo"}}
    first = {"url": f"{destination.url}/create", "retry_at": LATER, "on_failure_timeout_ms": 60_000}
    steps = (first, {"url": f"{destination.url}/pay"})
    jobs = [{**step, **after, "user_id": "acme", "order_key": str(key)} for step in steps for key in range(110)]
    ids = [receipt["job_id"] for receipt in client.submit_many(jobs)]
    other = client.submit_job(url=f"{destination.url}/other", user_id="ben", order_key="0")

    if how == "forget":
        assert 330 == client.forget("acme"), "with their time limits"
    else:
        assert 220 == client.cancel_many([*ids, "unknown"])

    assert client.wait(other["job_id"], timeout=10).ok
    assert ["/other"] == destination.paths
    assert not client.list("queued")


def test_a_retried_job_is_not_started_by_the_cancellation_of_a_newer_one(client, destination):
    old = client.queue_and_wait(destination.url, order_key="k", timeout=10).job_id
    head = client.submit_job(url=destination.url, order_key="k", retry_at=LATER)["job_id"]
    client.retry(old)
    assert 2 == client.cancel_many([head, old])
    assert client.queue_and_wait(f"{destination.url}/last", order_key="k", timeout=10).ok
    assert ["/", "/last"] == destination.paths


def test_forgetting_one_user_of_a_tenant_keeps_the_others(clients):
    client = clients(idle=True)
    store = client._backend.store
    owners = [("acme", "anna"), ("acme", "annabel"), ("ben", "anna"), ("", "anna")]
    jobs = [Job(url=URL, tenant=tenant, user_id=user) for tenant, user in owners]
    store.cancel(*(one.id for one in store.submit(jobs)))
    store.submit(jobs)
    assert 2 == client.forget("acme/anna")
    assert {"acme/annabel", "ben/anna", "anna"} == {row.user for row in store.reader.usage()}
    assert 3 == client.waiting


@stores("sqlite")
def test_forget_deletes_hundreds_of_jobs_per_commit(clients):
    client = clients(idle=True)
    client.submit_many([{"url": URL, "user_id": "acme"}] * 1_000)
    commits = client._backend.store._commits
    before = commits.commits
    assert 1_000 == client.forget("acme")
    assert commits.commits - before < 10


def test_a_response_that_arrives_after_its_job_was_forgotten_creates_no_webhook(tmp_path):
    store = SQLiteStore(tmp_path / "jobs.db")
    store.submit([Job(url=URL, user_id="acme", webhooks=(Webhook(url=URL),))])
    [running], _ = store.read(store.queues()[0].number, Lane.READY, (), 1)
    store.delete_customer("acme", store.cancel(running.id))
    saved = Future()
    store.finish([FinishedJob(running, JobOutcome(200), 1)], partial(settle, saved))
    assert ([], 0, []) == (saved.result(10), store.pending_count, store.reader.list_records())
    store.close()


@pytest.mark.parametrize(
    ("path", "shown"),
    [
        ("/bot110201543:AAHdqTcvCH1vGWJxfSeofSAs0K5PALDsaw/sendMessage", "/***/sendMessage"),
        ("/services/T00000000/B00000000/XXXXxxxxXXXXxxxxXXXXxxxx", "/services/T00000000/B00000000/***"),
        ("/hooks/123e4567-e89b-12d3-a456-426614174000?key=secret", "/hooks/***"),
        ("/v1/payment_method_configurations/42", "/v1/payment_method_configurations/42"),
    ],
)
def test_possible_secrets_in_a_url_are_redacted(path, shown):
    assert f"https://api-2026.example.com{shown}" == redact_url(f"https://api-2026.example.com{path}")
