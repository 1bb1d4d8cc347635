"""Lists of jobs: complete for each tenant, and without loading the results, which may be gigabytes."""

import random
import time
import tracemalloc
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.outbound.jobs.job import Job
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients

pytestmark = pytest.mark.slow

SIZE = 2_000_000
KEY = "a key of 32 bytes for this test."


def test_list_shows_outcomes_without_loading_response_bodies(clients: Clients, destination: API) -> None:
    client = clients(encryption_key=KEY)
    destination.responses += [web.Response(status=status, body=b"x" * SIZE) for status in (200, 404, 201)]
    for number in range(3):
        client.wait(client.submit_job(url=f"{destination.url}/{number}")["job_id"], timeout=20)
    client.wait(client.submit_job(url=f"{destination.url}/never", execute_before=1)["job_id"], timeout=20)
    tracemalloc.start()
    listed = client.list()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    shown = [(one.url.rpartition("/")[2], one.status, one.response_status, one.reason) for one in listed]
    assert shown == [
        ("never", "failed", 0, "execution_deadline_exceeded"),
        ("2", "completed", 201, ""),
        ("1", "completed", 404, ""),
        ("0", "completed", 200, ""),
    ]
    assert peak < SIZE / 2
    assert [one.response_status for one in client.list(status="failed")] == [0]


def test_tenant_list_is_complete_despite_many_newer_jobs_of_others(clients: Clients) -> None:
    store = clients(idle=True)._backend.store  # type: ignore[union-attr]
    own = store.submit([Job(url="https://api.example.com/own", tenant="acme", user_id="anna")] * 3)
    store.submit([Job(url=f"https://api.example.com/{n}", tenant="other") for n in range(1_001)])
    store.submit([Job(url="https://api.example.com/operator")])

    def listed(tenant: str, **wanted: Any) -> list[str]:
        return sorted(record.id for record in store.reader.list_records(tenant=tenant, **wanted))

    assert sorted(one.id for one in own) == listed("acme") == listed("acme", status="queued")
    assert [] == listed("acme", status="completed") == listed("acm")
    assert len(listed("acme", limit=2)) == 2
    assert len(listed("")) == 1
    assert store.cancel(own[0].id)
    assert [own[0].id] == listed("acme", status="failed")


@pytest.mark.parametrize("seed", range(3))
def test_a_short_list_is_the_start_of_the_whole_one(clients: Clients, seed: int) -> None:
    chance = random.Random(seed)
    store = clients(idle=True)._backend.store
    ids = []
    for _ in range(120):
        time.sleep(0.002)
        [job] = store.submit([Job(url="https://api.example.com/", user_id=f"user-{int(chance.expovariate(0.2))}")])
        ids.insert(0, job.id)
        if chance.random() < 0.4:
            store.cancel(chance.choice([job.id, job.id, *ids[-1:], chance.choice(ids)]))

    statuses = {record.id: record.status for record in store.reader.find_many(ids)}
    for status in (None, "queued", "failed"):
        expected = [one for one in ids if status in (None, statuses[one])]
        for limit in (1, 3, 10, 200):
            assert expected[:limit] == [record.id for record in store.reader.list_records(status, limit=limit)]


def test_sqlite_works_no_more_for_a_status_or_a_list_when_more_jobs_wait(tmp_path) -> None:
    def steps_with(number: int) -> list[int]:
        with EZThrottle(store=f"sqlite:///{tmp_path}/{number}.db", idle=True) as client:
            job = {"url": "https://api.example.com/", "retry_at": time.time() + 3_600}
            for _ in range(number // 500):
                *_, last = client.submit_many([job | {"user_id": user % 5} for user in range(500)])

            steps = []
            client._backend.store.reader._connection.set_progress_handler(lambda: steps.append(1), 1)
            client.status(last["job_id"])
            of_status = len(steps)
            client.list()
            return [of_status, len(steps) - of_status]

    assert steps_with(5_000) == pytest.approx(steps_with(500), rel=0.2)
