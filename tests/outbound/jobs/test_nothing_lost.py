"""Failures stay to be looked at, resent events keep their order, and no client's settings are dropped unnoticed."""

import json
import subprocess
import sys
import time
from functools import partial

import pytest
from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.errors import JobNotFoundError, StoreInUseError
from testsupport.helpers import until
from testsupport.outbound.fake_api import respond_by_path, respond_when
from testsupport.outbound.fixtures import stores

pytestmark = pytest.mark.slow

BOTH = stores("sqlite", "redis", extended=("cluster",))
SECRET = "s" * 32


def exists(client, job_id):
    try:
        return bool(client.status(job_id))
    except JobNotFoundError:
        return False


@BOTH
def test_failed_jobs_and_undelivered_results_outlast_keep(clients, destination):
    destination.always = respond_by_path(down=502, gone=410)
    client = clients(keep=1, webhook_secret=SECRET)
    payment = {"url": destination.url + "/down", "method": "POST", "idempotent_key": "17"}
    jobs = {
        "failed": payment,
        "undelivered": {"url": destination.url, "webhook_url": destination.url + "/gone"},
        "being delivered": {"url": destination.url, "webhook_url": destination.url + "/down"},
        "delivered": {"url": destination.url, "webhook_url": destination.url},
        "cancelled": {"url": destination.url, "retry_at": time.time() + 3600},
    }
    ids = {name: client.submit_job(**job)["job_id"] for name, job in jobs.items()}
    client.cancel(ids["cancelled"])
    expiring = [ids["delivered"], ids["cancelled"]]
    until(lambda: not any(exists(client, job_id) for job_id in expiring), meanwhile=client._backend.store.purge)
    # The key is remembered only for ``keep``.
    until(lambda: not client.submit_job(**payment).get("duplicate"), meanwhile=client._backend.store.purge)
    assert ["failed", "undelivered", "being delivered"] == [name for name in jobs if exists(client, ids[name])]

    second = client.submit_job(**payment)
    client._backend.store.delete_customer("nobody", [ids["failed"]])
    assert second["job_id"] == client.submit_job(**payment)["job_id"], "the new job keeps its key"


@BOTH
@pytest.mark.parametrize("is_idle", [False, True])
def test_resent_events_go_before_those_that_wait(clients, destination, is_idle):
    def versions():
        return [json.loads(call.body)["data"] for call in destination.calls]

    destination.always = respond_by_path(hook=500)
    url = destination.url + "/hook"
    client = clients(webhook_secret=SECRET, webhook_schedule=[])
    for version in (1, 2, 3):
        client.send_event(url, "order.updated", version, order_key="17")
    until(lambda: not client.waiting)
    client.close()

    client = clients(webhook_secret=SECRET, webhook_schedule=[3600])
    for version in (4, 5, 6):
        client.send_event(url, "order.updated", version, order_key="17")
    until(lambda: any(one.tries for one in client.deliveries(url, "queued")))
    destination.calls.clear()
    destination.always = None
    if is_idle:
        client.close()
        client = clients(idle=True)

    assert 3 == client.resend_events(url)
    if is_idle:
        client.close()
        client = clients(webhook_secret=SECRET)
    client.send_event(url, "order.updated", 7, order_key="17")
    until(lambda: 7 == len(versions()))
    assert [1, 2, 3, 4, 5, 6, 7] == versions()


def with_token(token, call):
    return {"Authorization": token}


def closure(token):
    return lambda call: {"Authorization": token}


@BOTH
@pytest.mark.parametrize("function", [closure, partial(partial, with_token)], ids=["closure", "partial"])
def test_a_second_client_with_other_credentials_is_refused(clients, destination, function):
    def client_with(token):
        return clients(destinations={"127.0.0.1": {"headers": function(token)}})

    first = client_with("live")
    with pytest.raises(StoreInUseError, match="has other headers"):
        client_with("sandbox")
    second = client_with("live")
    assert second.queue_and_wait(destination.url, timeout=20).ok

    second.close()
    first.close()
    client_with("sandbox").queue_and_wait(destination.url, timeout=20)
    assert ["live", "sandbox"] == [call.headers["Authorization"] for call in destination.calls]


@pytest.mark.parametrize("is_idle", [False, True])
def test_a_second_client_may_submit_only_if_its_settings_apply(clients, destination, monkeypatch, is_idle):
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.backends.shared_sqlite._TAKEOVER_TIMEOUT_S", 0.1)
    clients(destinations={"127.0.0.1": {"max_rps": 50, "idempotent": True}})
    assert clients(idle=is_idle, destinations={"127.0.0.1": {"max_rps": 50}}).submit_job(url=destination.url)

    other = clients(idle=is_idle, destinations={"127.0.0.1": {"max_rps": 5}})
    with pytest.raises(StoreInUseError, match=r"keeps its own destinations\.127\.0\.0\.1\.max_rps"):
        other.submit_job(url=destination.url)
    assert 1 == len(other.list())


CELERY_APP = """
import pathlib, sys, time
from celery import Celery
from ezthrottle_provider import EZThrottle

folders = {"data_folder_in": ".", "data_folder_out": ".", "control_folder": "control"}
app = Celery(broker="filesystem://", broker_transport_options=folders)

@app.task(name="own_the_store")
def own_the_store():
    EZThrottle(store="sqlite:///jobs.db", allow_private=True, rps=10_000, grace=20)
    pathlib.Path("owns").touch()
    while not pathlib.Path("may end").exists():
        time.sleep(0.01)

own_the_store.delay()
app.worker_main(["worker", "--concurrency=1", "--max-tasks-per-child=1", "--without-mingle", "--without-gossip"])
"""


def test_the_end_of_a_celery_child_breaks_no_job_of_another_process(destination, tmp_path):
    async def end_the_child(request):
        (tmp_path / "may end").touch()
        ends_at = time.monotonic() + 1.5
        return await respond_when(lambda: time.monotonic() > ends_at)(request)

    destination.responses.extend([end_the_child, web.Response(status=400)])
    (tmp_path / "tasks.py").write_text(CELERY_APP)
    with subprocess.Popen([sys.executable, "tasks.py"], cwd=tmp_path, stdout=subprocess.DEVNULL) as worker:
        try:
            until((tmp_path / "owns").exists)
            with EZThrottle(store=f"sqlite:///{tmp_path}/jobs.db") as client:
                assert client.queue_and_wait(destination.url, method="POST", timeout=30).ok
        finally:
            (tmp_path / "may end").touch()
            worker.terminate()
