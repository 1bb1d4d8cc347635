"""Workflows through the public API: follow-up jobs, fallbacks, and the id under which a result is reported."""

import asyncio
import threading
import time

import msgspec
import pytest
from aiohttp import web

from ezthrottle_provider.errors import JobError
from ezthrottle_provider.outbound.client import AsyncEZThrottle, EZThrottle
from ezthrottle_provider.outbound.jobs import parsing
from ezthrottle_provider.outbound.jobs.parsing import parse
from ezthrottle_provider.outbound.steps import ForwardToEZThrottle, Step, StepType, auto_forward
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api, respond_by_path, respond_when
from testsupport.outbound.fixtures import Clients

pytestmark = pytest.mark.slow


@pytest.fixture
def client(clients: Clients) -> EZThrottle:
    """A client that may call the API twice at once from the beginning: the second call must not wait for the first."""
    return clients(destinations={"127.0.0.1": {"max_concurrent": 10}})


def wait_until_idle(client: EZThrottle) -> None:
    until(lambda: not client.waiting)


@pytest.mark.parametrize(
    ("job", "called"),
    [
        ({"url": "a", "on_success": {"url": "b"}, "on_failure": {"url": "c"}}, ["/a", "/b"]),
        ({"url": "bad", "on_success": {"url": "b"}, "on_failure": {"url": "c"}}, ["/bad", "/c"]),
        ({"url": "a", "onSuccess": {"url": "b", "onSuccess": {"url": "c"}}}, ["/a", "/b", "/c"]),
        ({"url": "down", "fallback_job": {"url": "b"}, "on_success": {"url": "c"}}, ["/down", "/b", "/c"]),
        ({"url": "down", "fallback_job": {"url": "bad"}, "on_failure": {"url": "c"}}, ["/down", "/bad", "/c"]),
        ({"url": "down", "fallback_job": {"url": "bad", "fallback_job": {"url": "c"}}}, ["/down", "/bad", "/c"]),
        ({"url": "bad", "fallback_job": {"url": "b", "trigger": {"type": "on_error", "codes": [500]}}}, ["/bad"]),
        ({"url": "bad", "fallback_job": {"url": "b", "trigger": {"type": "on_error", "codes": [404]}}}, ["/bad", "/b"]),
        ({"url": "a", "fallback_job": {"url": "b", "trigger": {"type": "on_timeout", "timeout_ms": 9999}}}, ["/a"]),
    ],
)
def test_outcome_selects_the_follow_up_and_fallback_jobs(
    client: EZThrottle, destination: API, job: dict[str, object], called: list[str]
) -> None:
    destination.always = respond_by_path(bad=404, down=500)

    def with_base_url(given: dict[str, object]) -> dict[str, object]:
        known = {
            name: with_base_url(value) if "url" in value else value
            for name, value in given.items()
            if isinstance(value, dict)
        }
        return {**given, **known, "url": f"{destination.url}/{given['url']}"}

    client.submit_job(**with_base_url(job), max_retries=0)
    wait_until_idle(client)
    assert destination.paths == called


async def hang_on_slow_path(request: web.Request) -> web.Response:
    """Respond at once, but to ``/slow`` only after all timeouts of these tests."""
    await asyncio.sleep(30.0 if request.path == "/slow" else 0.0)
    return web.Response(text=request.path)


def test_faster_fallback_wins_and_is_reported_under_the_id_of_its_parent(client: EZThrottle, destination: API) -> None:
    destination.always = hang_on_slow_path
    job = client.submit_job(
        url=f"{destination.url}/slow",
        idempotent_key="k",
        fallback_job={"url": f"{destination.url}/quick", "trigger": {"type": "on_timeout", "timeout_ms": 50}},
        webhooks=[{"url": f"{destination.url}/hook"}],
    )
    result = client.wait(job["job_id"], timeout=20)
    assert (result.text, result.ok) == ("/quick", True)
    wait_until_idle(client)
    assert destination.paths == ["/slow", "/quick", "/hook"]
    payload = msgspec.json.decode(destination.calls[-1].body)
    assert (payload["job_id"], payload["idempotent_key"], payload["status"]) == (job["job_id"], "k", "success")
    # The slower job does not count as failed.
    assert client.list("failed") == []


def test_fallback_starts_during_retries_and_is_aborted_when_its_parent_succeeds(
    client: EZThrottle, destination: API
) -> None:
    aborted = threading.Event()

    async def slow(_: web.Request) -> web.Response:
        try:
            await asyncio.sleep(30.0)
        finally:
            aborted.set()
        return web.Response()

    with api() as other:
        other.always = slow
        destination.responses.extend([web.Response(status=503), respond_when(lambda: other.calls)])
        job = client.submit_job(url=f"{destination.url}/a", fallback_job={"url": f"{other.url}/slow"})
        assert client.wait(job["job_id"], timeout=10).ok
        wait_until_idle(client)
        assert aborted.wait(20.0)
    assert (destination.paths, other.paths) == (["/a", "/a"], ["/slow"])
    assert {status.status for status in client.list()} <= {"completed", "failed"}


def test_workflow_fails_at_its_time_limit(client: EZThrottle, destination: API) -> None:
    async def respond(request: web.Request) -> web.Response:
        await asyncio.sleep(0.0 if request.path == "/alarm" else 30.0)
        return web.Response()

    destination.always = respond
    job = client.submit_job(
        url=f"{destination.url}/slow", on_failure={"url": f"{destination.url}/alarm"}, on_failure_timeout_ms=1_000
    )
    result = client.wait(job["job_id"], timeout=20)
    assert (result.status_code, result.reason) == (0, "timed_out")
    wait_until_idle(client)
    assert destination.paths == ["/slow", "/alarm"]
    # The timer of the time limit is not listed.
    assert len(client.list()) == 2


def test_cancelling_a_job_cancels_its_fallback_and_starts_no_follow_up(clients: Clients, destination: API) -> None:
    destination.always = hang_on_slow_path
    client = clients()
    fallback = {"url": f"{destination.url}/b", "trigger": after_ms(1), "retry_at": int(time.time() * 1000) + 60_000}
    job = client.submit_job(url=f"{destination.url}/slow", fallback_job=fallback, on_failure={"url": destination.url})
    until(lambda: client.waiting == 2)
    assert client.cancel(job["job_id"])
    wait_until_idle(client)
    assert set(destination.paths) <= {"/slow"}


def after_ms(timeout_ms: int) -> dict[str, object]:
    return {"type": "on_timeout", "timeout_ms": timeout_ms}


def test_the_wait_for_a_turn_does_not_count_towards_a_fallbacks_timeout(clients: Clients, destination: API) -> None:
    with api() as backup:
        client = clients(rps=2)
        fallback = {"url": backup.url, "method": "POST", "trigger": after_ms(1_500)}
        jobs = client.submit_many([{"url": destination.url, "method": "POST", "fallback_job": fallback}] * 6)
        assert all(client.wait(job["job_id"], timeout=20).ok for job in jobs)
        assert (6, []) == (len(destination.calls), backup.calls)


def test_a_fallback_keeps_its_time_while_its_job_waits_for_a_retry(client: EZThrottle, destination: API) -> None:
    destination.responses.append(web.Response(status=429, headers={"Retry-After": "60"}))
    with api() as backup:
        began = time.monotonic()
        job = client.submit_job(url=destination.url, fallback_job={"url": backup.url, "trigger": after_ms(400)})
        assert client.wait(job["job_id"], timeout=20).ok
        assert backup.calls[0].at - began >= 0.39


def test_a_job_that_cannot_be_sent_starts_its_timeout_fallback_at_once(client: EZThrottle, destination: API) -> None:
    fallback = {"url": f"{destination.url}/b", "trigger": after_ms(3_600_000)}
    job = client.submit_job(url=destination.url, regions=["mars"], region_policy="strict", fallback_job=fallback)
    assert client.wait(job["job_id"], timeout=20).ok
    assert ["/b"] == destination.paths


@pytest.mark.parametrize(("policy", "requests"), [({"retry_codes": [503]}, 2), ({"retry_codes": [429]}, 1), ({}, 1)])
def test_a_post_is_retried_only_after_a_status_that_its_policy_names(
    client: EZThrottle, destination: API, policy: dict, requests: int
) -> None:
    destination.responses.append(web.Response(status=503))
    client.queue_and_wait(destination.url, method="POST", retry_policy=policy, timeout=20)
    assert requests == len(destination.calls)


def test_job_that_waits_for_its_fallback_completes_after_a_restart(clients: Clients, destination: API) -> None:
    destination.always = respond_by_path(down=500)
    client = clients()
    later = int(time.time() * 1000) + 400
    fallback = {"url": f"{destination.url}/b", "retry_at": later}
    job = client.submit_job(url=f"{destination.url}/down", max_retries=0, fallback_job=fallback)
    while not destination.calls or client.waiting < 2:
        time.sleep(0.005)
    client.close()
    client = clients()
    assert client.status(job["job_id"]).status == "queued" or time.time() * 1000 >= later  # a slow restart
    assert client.wait(job["job_id"], timeout=10).text == "b"
    assert destination.paths == ["/down", "/b"]


def test_step_builds_the_equivalent_mapping() -> None:
    step = (
        Step()
        .url("http://a.b/1")
        .regions(["x", "y"])
        .region_policy("strict")
        .execution_mode("race")
        .fallback(Step().url("http://a.b/2"), trigger_on_error=[500])
        .fallback(Step().url("http://a.b/3"), trigger_on_timeout=50)
        .on_success(Step().url("http://a.b/4"))
        .on_failure(Step().url("http://a.b/5"), timeout_ms=9)
    )
    third = {"url": "http://a.b/3", "trigger": {"type": "on_timeout", "timeout_ms": 50}}
    second = {"url": "http://a.b/2", "trigger": {"type": "on_error", "codes": [500]}, "fallback_job": third}
    assert step.build() == {
        "url": "http://a.b/1",
        "regions": ["x", "y"],
        "region_policy": "strict",
        "execution_mode": "race",
        "fallback_job": second,
        "on_success": {"url": "http://a.b/4"},
        "on_failure": {"url": "http://a.b/5"},
        "on_failure_timeout_ms": 9,
    }
    assert parse(step.build()).fallback_job is not None


@pytest.mark.parametrize(
    ("job", "place"),
    [
        ({"on_success": {"url": "x"}}, "on_success.url"),
        (
            {"on_success": {"url": "http://a.b", "on_failure": {"method": 5, "url": "http://a.b"}}},
            "on_success.on_failure",
        ),
        ({"trigger": {"type": "on_error"}}, "trigger"),
        ({"fallback_job": {"url": "http://a.b", "trigger": {"type": "on_timeout"}}}, "fallback_job.trigger"),
        ({"on_success": {"url": "http://a.b", "trigger": {"type": "on_error"}}}, "on_success.trigger"),
        ({"fallback_job": "http://a.b"}, "fallback_job"),
    ],
)
def test_error_in_a_nested_job_names_its_path(job: dict[str, object], place: str) -> None:
    with pytest.raises(JobError) as rejected:
        parse({"url": "http://a.b", **job})
    assert rejected.value.place.startswith(place)


def test_cyclic_workflow_is_rejected() -> None:
    job: dict[str, object] = {"url": "http://a.b"}
    job["on_success"] = job
    with pytest.raises(JobError, match="is there a cycle"):
        parse(job)


@pytest.mark.parametrize("kind", StepType)
@pytest.mark.parametrize("key", [None, "k"])
def test_all_step_types_run_the_same_follow_up_steps(
    client: EZThrottle, destination: API, kind: StepType, key: str | None
) -> None:
    def step(path: str) -> Step:
        return Step(client).url(f"{destination.url}/{path}")

    destination.always = respond_by_path(bad=404, same=304)
    bad = step("bad").method("POST").type(kind).idempotent_key(key)
    receipt = bad.fallback(step("backup")).on_success(step("saved")).on_failure(step("failure")).execute()
    step("same").type(kind).on_success(step("success")).on_failure(step("failure")).execute()
    assert "backup" == client.wait(receipt["job_id"], 30).text
    client.close(drain=30)
    assert ["/backup", "/bad", "/same", "/saved", "/success"] == sorted(destination.paths)


async def test_steps_and_forwarded_calls_work_in_an_event_loop(store_config: dict, destination: API) -> None:
    async with AsyncEZThrottle(**store_config, allow_private=True, rps=100) as client:

        @auto_forward(client)
        async def report() -> None:
            raise ForwardToEZThrottle(url=destination.url)

        step = Step(client).url(destination.url).type(StepType.FRUGAL).idempotent_key("k")
        done = await step.on_success(Step().url(destination.url)).execute()
        assert 200 == done["status_code"]
        for receipt in (done["next"], await report()):
            assert (await client.wait(receipt["job_id"], 30)).ok
    assert 3 == len(destination.calls)


@pytest.mark.parametrize("key", ["", "report-7"], ids=["without a key", "with a key"])
def test_a_frugal_step_of_an_idle_client_becomes_a_job(clients: Clients, destination: API, key: str) -> None:
    with clients(idle=True) as idle:
        receipt = Step(idle).url(destination.url).type(StepType.FRUGAL).idempotent_key(key).execute()
    assert ("queued", []) == (receipt["status"], destination.calls)
    assert clients().wait(receipt["job_id"], 30).ok
    assert 1 == len(destination.calls)


def test_a_step_has_a_method_for_each_field_of_a_job() -> None:
    by_arguments = {"fallback_job", "trigger", "receiver_headers"}
    assert set() == {name for name in parsing._PUBLIC_FIELDS - by_arguments if not hasattr(Step, name)}


def test_cancelled_job_starts_no_webhook_or_follow_up(client: EZThrottle, destination: API) -> None:
    job = {"url": destination.url, "retry_at": time.time() + 3600, "webhook_url": destination.url}
    assert client.cancel(client.submit_job(**job, on_failure={"url": destination.url})["job_id"])
    client.close(drain=30)
    assert [] == destination.calls
