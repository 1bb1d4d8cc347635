"""A job without a limit of its own is retried for a day from its first response, also by another engine."""

import time

import pytest
from aiohttp import web

from ezthrottle_provider.outbound.rules.retry import policy
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients

RETRY_PERIOD_S = 0.3


async def reject(_: web.Request) -> web.Response:
    return web.Response(status=429, headers={"retry-after-ms": "100"})


def test_retry_period_starts_at_the_first_response_survives_a_restart_and_resets_on_manual_retry(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_retry_period(seconds: float) -> None:
        monkeypatch.setattr(policy, "DEFAULT_RETRY_PERIOD_MS", int(seconds * 1000))

    async def extend_period_and_reject(request: web.Request) -> web.Response:
        set_retry_period(3_600)  # the job must not end before the restart
        return await reject(request)

    set_retry_period(RETRY_PERIOD_S)
    destination.responses.append(reject)
    destination.always = extend_period_and_reject
    client = clients()
    job_id = client.submit_job(url=destination.url, retry_at=(time.time() + RETRY_PERIOD_S) * 1000)["job_id"]
    until(lambda: len(destination.calls) >= 2)
    client.close()
    calls = len(destination.calls)
    destination.always = reject
    set_retry_period(RETRY_PERIOD_S)
    time.sleep(RETRY_PERIOD_S)
    client = clients()
    assert ("execution_deadline_exceeded", calls + 1) == (client.wait(job_id, 30).reason, len(destination.calls))
    destination.always = None
    destination.responses.append(reject)
    assert client.retry(job_id)
    assert client.wait(job_id, 30).ok


def test_failed_webhook_can_be_retried(clients: Clients, destination: API) -> None:
    async def respond(request: web.Request) -> web.Response:
        return await reject(request) if request.path == "/hook" else web.Response()

    destination.always = respond
    client = clients(webhook_schedule=[0.3])
    job_id = client.submit_job(url=destination.url, webhook_url=f"{destination.url}/hook")["job_id"]
    until(lambda: client.list("failed"))
    destination.always = None
    assert client.retry(client.list("failed")[0].job_id)
    until(lambda: client.status(job_id).delivery == "delivered")
