"""Large batches of a tenant, and the limits of other inputs."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.errors import AdmissionError, IdempotencyError, JobError
from ezthrottle_provider.keys.keyring import Keyring
from testsupport.outbound.fixtures import stores
from testsupport.outbound.job_server import OPERATOR_KEY, Servers

JOB: dict[str, Any] = {"url": "https://api.example.com/", "retry_at": 4_000_000_000_000}


@pytest.fixture
def tenants(servers: Servers, keyring: Keyring) -> Iterator[list[EZThrottle]]:
    keys = [keyring.create(name)[1] for name in ("acme", "ben")]
    url = str(servers(max_jobs=1_000).base_url)
    with ExitStack() as stack:
        yield [stack.enter_context(EZThrottle(key, url=url)) for key in keys]


@stores("sqlite", extended=("redis",))
def test_a_large_batch_is_accepted_whole_and_in_order_or_not_at_all(tenants: list[EZThrottle]) -> None:
    acme, _ = tenants
    jobs = [{**JOB, "idempotent_key": str(number), "order_key": "k"} for number in range(600)]
    with pytest.raises(AdmissionError):
        acme.submit_many([JOB] * 1_001)
    with pytest.raises(IdempotencyError):
        acme.submit_many([*jobs, {**jobs[0], "body": "another"}])
    assert 0 == acme.waiting

    first, *_, last, repeated = acme.submit_many([*jobs, jobs[0]])
    assert {**first, "duplicate": True} == repeated
    assert (600, first["job_id"]) == (acme.waiting, acme.status(last["job_id"]).waits_for)


@pytest.mark.timed
def test_another_tenant_submits_while_a_batch_is_being_stored(tenants: list[EZThrottle]) -> None:
    acme, ben = tenants
    stored_of_batch: list[int] = []
    with ThreadPoolExecutor(1) as thread:
        batch = thread.submit(acme.submit_many, [{**JOB, "user_id": str(number % 50)} for number in range(20_000)])
        while not batch.done():
            ben.submit_job(**JOB, user_id=str(len(stored_of_batch) % 50))
            stored_of_batch.append(ben.waiting - len(stored_of_batch) - 1)
    assert 20_000 == len(batch.result())
    assert any(0 < stored < 20_000 for stored in stored_of_batch)


@stores("sqlite", "redis")
def test_an_oversized_input_is_rejected_with_its_limit(tenants: list[EZThrottle]) -> None:
    acme, _ = tenants
    acme.create_webhook_secret("s" * 1_024)
    for change in (acme.create_webhook_secret, acme.rotate_webhook_secret):
        with pytest.raises(JobError, match="at most 1024"):
            change("s" * 1_025)
    with pytest.raises(JobError, match="more than 1000 items"):
        acme.submit_job(**JOB, retry_policy={"retry_codes": [500] * 1_001})


@pytest.mark.extended
@stores("redis")
def test_a_batch_too_large_for_redis_raises_job_error(tenants: list[EZThrottle]) -> None:
    with pytest.raises(JobError, match="at most 10,000"):
        tenants[0].submit_many([JOB] * 10_001)


def test_the_operator_cancels_many_jobs_at_once(servers: Servers) -> None:
    with EZThrottle(OPERATOR_KEY, url=str(servers().base_url)) as operator:
        ids = [receipt["job_id"] for receipt in operator.submit_many([JOB] * 3)]
        assert (2, 1) == (operator.cancel_many(ids[:2]), operator.waiting)
