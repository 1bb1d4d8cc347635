"""A POST acts once, a result tells the truth, and a fallback or another region takes over when it should."""

import asyncio
import time

import pytest
from aiohttp import web

from ezthrottle_provider import Step, StepType
from ezthrottle_provider.outbound.rules.retry.failover import HedgePolicy
from testsupport.helpers import until
from testsupport.outbound.fake_api import api, respond_by_path, respond_when
from testsupport.outbound.fixtures import stores

pytestmark = [pytest.mark.slow, stores("sqlite", "redis", extended=("cluster",))]

POST = {"method": "POST", "timeout": 20}


def rejection(wait_s):
    return web.Response(status=429, headers={"Retry-After": str(wait_s)})


def like(name):
    return {"apis": {"mock": {"hosts": ["127.0.0.1"], "like": name}}}


@pytest.fixture
def backup():
    with api() as server:
        yield server


@pytest.mark.parametrize(
    ("options", "path", "job", "is_repeated"),
    [
        ({}, "/sms", {"idempotent_key": "17"}, False),
        ({}, "/v1/messages", {}, False),
        ({}, "/sms", {"headers": {"idempotency-key": "17"}}, True),
        ({}, "/sms", {"retry_policy": {"retry_codes": [504]}}, True),
        ({"destinations": {"127.0.0.1": {"idempotent": True}}}, "/sms", {}, True),
        (like("stripe"), "/v1/charges", {}, True),
        (like("anthropic"), "/v1/messages", {}, True),
        (like("anthropic"), "/v1/messages/batches", {}, False),
        (like("openai"), "/v1/chat/completions", {}, True),
        (like("openai"), "/v1/threads/1/messages", {}, False),
    ],
)
def test_a_post_is_repeated_only_if_somebody_knows_that_to_be_harmless(
    clients, destination, options, path, job, is_repeated
):
    destination.responses.append(web.Response(status=504))
    result = clients(**options).queue_and_wait(destination.url + path, **POST, **job)
    assert (("", 2) if is_repeated else ("outcome_unknown", 1)) == (result.reason, len(destination.calls))
    assert 1 == len({call.headers["Idempotency-Key"] for call in destination.calls})


@pytest.mark.parametrize("last", [402, 429])
def test_a_later_attempt_does_not_hide_an_earlier_one(client, destination, last):
    destination.responses.extend([web.Response(status=503), web.Response(status=last)])
    policy = {"retry_codes": [429, 503], "max_retries": 1}
    result = client.queue_and_wait(destination.url, **POST, retry_policy=policy)
    assert ("outcome_unknown", last) == (result.reason, result.status_code)

    destination.responses.append(web.Response(status=402))
    assert client.retry(result.job_id)
    assert "" == client.wait(result.job_id, timeout=20).reason, "a manual retry starts anew"


@pytest.mark.parametrize(("codes", "sent"), [([], 0), ([429], 0), ([503], 1)])
def test_a_fallback_follows_a_5xx_only_if_it_names_it(client, destination, backup, codes, sent):
    destination.responses.append(web.Response(status=503))
    backup.responses.append(web.Response(status=402))
    fallback = {"url": backup.url, "method": "POST", "trigger": {"codes": codes}}
    result = client.queue_and_wait(destination.url, **POST, fallback_job=fallback)
    assert ("outcome_unknown", sent) == (result.reason, len(backup.calls))


@pytest.mark.parametrize(("status", "expected"), [(200, ("", 1)), (402, ("", 2)), (500, ("outcome_unknown", 1))])
def test_a_post_waits_for_its_fallback_and_goes_on_if_that_has_not_acted(client, destination, backup, status, expected):
    destination.responses.append(rejection(0.1))
    began_at = time.monotonic()
    backup.always = respond_when(lambda: time.monotonic() > began_at + 1, status)
    fallback = {"url": backup.url, "method": "POST", "trigger": {"codes": [429]}}
    result = client.queue_and_wait(destination.url, **POST, fallback_job=fallback)
    assert expected == (result.reason, len(destination.calls))
    assert (status != 500) == result.ok
    assert all(call.at > began_at + 1 for call in destination.calls[1:])


def test_a_time_limit_does_not_hide_a_post_in_flight(client, destination):
    destination.always = respond_when(lambda: client.list("failed"))
    assert "outcome_unknown" == client.queue_and_wait(destination.url, **POST, on_failure_timeout_ms=1000).reason


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("wait_s", [600, 86_400])
def test_fallbacks_take_over_behind_a_long_wait_of_a_job_that_has_none(clients, destination, backup, wait_s, restarts):
    destination.always = lambda request: asyncio.sleep(0, rejection(wait_s))
    client = clients()
    first = client.submit_job(url=destination.url, method="POST")["job_id"]
    until(lambda: client.status(first).tries)
    if restarts:
        client.close()
        client = clients()

    job = {"url": destination.url, "method": "POST", "fallback_job": {"url": backup.url, "method": "POST"}}
    later = client.submit_job(**job, retry_at=time.time() + 3600)["job_id"]
    receipts = client.submit_many([job | {"user_id": str(number % 3)} for number in range(20)])
    assert all(client.wait(receipt["job_id"], timeout=20).ok for receipt in receipts)
    assert (1, 20, "queued") == (len(destination.calls), len(backup.calls), client.status(later).status)


@pytest.mark.parametrize(("wait_s", "policy"), [(600, {}), (3, {"reroute_codes": [429]})])
def test_another_region_takes_over_until_the_wait_is_over(clients, destination, backup, wait_s, policy):
    destination.responses.append(rejection(wait_s))
    routes = [{"name": "iad", "prefer": 200}, {"name": "fra", "url": backup.url}]
    client = clients(destinations={destination.url.removeprefix("http://"): {"routes": routes}})
    assert client.queue_and_wait(destination.url, **POST, retry_policy=policy).ok
    strict = client.submit_job(url=destination.url, regions=["iad"], region_policy="strict")["job_id"]
    assert all(client.queue_and_wait(destination.url, **POST).ok for _ in range(3))
    assert (1, 4) == (len(destination.calls), len(backup.calls))

    client.resume(destination.url)
    assert client.wait(strict, timeout=20).ok


def test_jobs_wait_while_all_regions_have_asked_for_that(clients, destination, backup):
    destination.responses.append(rejection(600))
    backup.responses.append(rejection(1))
    routes = [{"name": "iad", "prefer": 200}, {"name": "fra", "url": backup.url}]
    client = clients(destinations={destination.url.removeprefix("http://"): {"routes": routes}})
    assert client.queue_and_wait(destination.url, **POST).ok
    assert (1, 2) == (len(destination.calls), len(backup.calls))
    assert backup.calls[1].at - backup.calls[0].at > 0.9


@pytest.mark.parametrize("status", [409, 429])
def test_a_hedges_rejection_does_not_cancel_the_first_request(clients, destination, monkeypatch, status):
    monkeypatch.setattr(HedgePolicy, "delay_s", property(lambda self: 0.05, lambda self, value: None), raising=False)
    client = clients(destinations={"127.0.0.1": {"hedge": True, "max_concurrent": 5}})
    has_hedged = lambda: len(destination.calls) > 1 and time.monotonic() > destination.calls[1].at + 0.2  # noqa: E731
    destination.responses.extend([respond_when(has_hedged, 201), web.Response(status=status)])
    assert 201 == client.queue_and_wait(destination.url, timeout=20).status_code


@pytest.mark.parametrize("cause", ["a cooldown", "the rate", "its order key"])
def test_on_failure_runs_when_the_deadline_passes(clients, destination, backup, cause):
    client = clients(destinations={destination.url.removeprefix("http://"): {"rps": 0.01}} if "rate" in cause else {})
    destination.responses.append(web.Response() if cause == "the rate" else rejection(600))
    order = {"order_key": "17"} if "order" in cause else {}
    first = client.submit_job(url=destination.url, **order)["job_id"]
    until(lambda: client.status(first).tries)

    job = {"execute_before": time.time() + 0.5, "on_failure": {"url": backup.url}, **order}
    assert "execution_deadline_exceeded" == client.queue_and_wait(destination.url, timeout=20, **job).reason
    until(lambda: backup.calls)


def test_a_deadline_lets_a_request_in_flight_finish(client, destination, backup):
    deadline = time.time() + 1
    destination.always = respond_when(lambda: time.time() > deadline + 0.5)
    assert client.queue_and_wait(
        destination.url, timeout=20, execute_before=deadline, on_failure={"url": backup.url}
    ).ok


def frugal(client, url):
    return Step(client).url(url).method("POST").type(StepType.FRUGAL).idempotent_key("17")


def test_a_frugal_post_is_not_repeated_and_is_listed_as_failed(client, destination, backup):
    destination.always = respond_by_path(down=503)
    result = frugal(client, destination.url + "/down").fallback(Step().url(backup.url).method("POST")).execute()
    assert ("failed", 503) == (result["status"], result["status_code"])
    until(lambda: ["outcome_unknown"] == [job.reason for job in client.list("failed")])
    assert (1, 0) == (len(destination.calls), len(backup.calls))


def test_a_frugal_post_that_was_rejected_becomes_a_job_and_is_still_unsafe(client, destination):
    destination.responses.extend([rejection(0), web.Response(status=503)])
    receipt = frugal(client, destination.url).execute()
    assert ("outcome_unknown", 2) == (client.wait(receipt["job_id"], timeout=20).reason, len(destination.calls))


def test_a_frugal_post_whose_submitter_has_crashed_is_not_sent_again(client, destination, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.workflows._REPORT_WITHIN_S", 0.0)
    monkeypatch.setattr(client._backend, "report_direct_call", lambda *arguments, **options: None)
    frugal(client, destination.url).local_timeout(1).execute()
    until(lambda: ["outcome_unknown"] == [job.reason for job in client.list("failed")])
    assert 1 == len(destination.calls)
