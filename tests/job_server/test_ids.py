"""Ids may be numbers or UUIDs in steps and in each HTTP API, and a list of job ids reaches no other tenant's jobs."""

import json
from uuid import UUID

from ezthrottle_provider import EZThrottle, Step, StepType
from ezthrottle_provider.keys.keyring import Keyring
from testsupport.outbound.fake_api import API
from testsupport.outbound.job_server import OPERATOR_KEY, Servers

NEVER = 4_000_000_000_000


def test_a_number_or_uuid_is_the_same_id_as_its_text(servers: Servers, destination: API) -> None:
    server = servers()
    job = {"url": destination.url, "method": "GET", "user_id": 0, "idempotent_key": 0, "retry_at": NEVER}
    job_id = server.post("/jobs", json=job).json()["job_id"]
    with EZThrottle(OPERATOR_KEY, url=str(server.base_url)) as client:
        assert job_id == Step(client).url(destination.url).user_id("0").idempotent_key("0").execute()["job_id"]
        client.cancel(job_id)

        key = UUID(int=17)
        Step(client).url(destination.url).method("POST").type(StepType.FRUGAL).idempotent_key(key).execute()
        assert str(key) == destination.calls[0].headers["Idempotency-Key"]

    hosted = server.post("/api/v1/proxy", json={"target_url": "/api/v1/jobs", "method": "POST", "body": job})
    receipt = json.loads(hosted.json()["forwarded_response"]["body"])
    assert {"job_id": job_id, "status": "failed", "idempotent_key": "0"} == receipt
    assert 1 == server.post("/client/forget", json=0).json()


def test_another_tenants_job_counts_as_unknown(servers: Servers, destination: API, keyring: Keyring) -> None:
    _, own_key = keyring.create("acme")
    other = servers(keyring.create("other")[1])
    with EZThrottle(own_key, url=str(other.base_url)) as acme:
        job = {"url": destination.url, "order_key": 1, "order_stops": True}
        failed, blocked = (one["job_id"] for one in acme.submit_many([{**job, "execute_before": 1}, job]))
        acme.wait(failed, timeout=60)
        for path, nothing in (("statuses", {}), ("cancel", 0), ("release", 0)):
            assert nothing == other.post(f"/client/{path}", json=[failed, blocked]).json()
        assert failed == acme.status(blocked).waits_for
