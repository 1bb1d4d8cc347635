"""Deleting a customer's data, and redacting URLs."""

import time

import pytest

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.http.urls import redact_url

LATER = 4_000_000_000_000


@pytest.mark.parametrize("kind", ["file", "redis"])
def test_all_of_a_user_goes_and_nothing_of_another(kind, store_server, tmp_path):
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
        archive = client._backend.store.reader
        for user in ("acme", "acme2"):
            client.cancel(min(archive.jobs_of_customer(user)))
        others = archive.jobs_of_customer("acme2")

        assert client.forget("acme") >= 2

        assert set(others) == {record.id for record in archive.list_records()}
        assert {"acme2"} == {row.user for row in archive.usage()}
        assert 0 == client.forget("acme")
        client.submit_many(jobs[:1])
        assert [False] == list(archive.jobs_of_customer("acme").values()), "its idempotency keys are gone too"


@pytest.mark.parametrize(
    ("path", "shown"),
    [
        ("/bot110201543:AAHdqTcvCH1vGWJxfSeofSAs0K5PALDsaw/sendMessage", "/***/sendMessage"),
        ("/services/T00000000/B00000000/XXXXxxxxXXXXxxxxXXXXxxxx", "/services/T00000000/B00000000/***"),
        ("/hooks/123e4567-e89b-12d3-a456-426614174000?key=secret", "/hooks/***"),
        ("/v1/payment_method_configurations/42", "/v1/payment_method_configurations/42"),
    ],
)
def test_what_may_be_a_secret_is_not_shown(path, shown):
    assert f"https://api-2026.example.com{shown}" == redact_url(f"https://api-2026.example.com{path}")
