"""``EZThrottle("key", url=...)``: a remote client behaves like one with an embedded engine."""

import asyncio

import httpx
import pytest
from aiohttp import web

from ezthrottle_provider import AsyncEZThrottle, EZThrottle
from ezthrottle_provider.errors import (
    AccessDeniedError,
    AdmissionError,
    IdempotencyError,
    JobError,
    JobNotFoundError,
    NoSecretError,
    ServerUnreachableError,
    StoreError,
)
from ezthrottle_provider.keys.keyring import Keyring
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.job_server import AS_OPERATOR, OPERATOR_KEY, Servers


@pytest.fixture
def url(servers: Servers) -> str:
    return str(servers(max_jobs=100).base_url)


def test_a_remote_client_submits_a_job_and_gets_its_result(url: str, destination: API) -> None:
    destination.responses.append(web.Response(status=201, headers={"X-Own": "yes"}, body=b"\xff\x00"))
    with EZThrottle(OPERATOR_KEY, url=url) as client:
        job = client.submit_job(url=f"{destination.url}/a?b=c", method="POST", body=b"\x00\xff", user_id="anna")
        result = client.wait(job["job_id"], timeout=10)
        assert (201, "yes", b"\xff\x00") == (result.status_code, result.headers["x-own"], result.content)
        status = client.status(job["job_id"])
        assert ("completed", "anna", f"{destination.url}/a") == (status.status, status.user_id, status.url)
        assert [status] == list(client.list("completed"))
        assert not client.cancel(job["job_id"])
        assert client.retry(job["job_id"])
        assert client.wait(job["job_id"], timeout=10).ok
        assert [destination.url] == [one.destination for one in client.destinations()]
    assert b"\x00\xff" == destination.calls[0].body


@pytest.mark.extended
def test_request_and_response_bodies_of_the_maximum_size_pass(url: str, destination: API) -> None:
    large = bytes(range(256)) * (10 * 2**12)

    async def echo(request: web.Request) -> web.Response:
        await asyncio.sleep(0.3)  # until somebody waits
        return web.Response(body=await request.read())

    destination.always = echo
    with EZThrottle(OPERATOR_KEY, url=url) as client:
        assert large == client.queue_and_wait(destination.url, method="POST", body=large, timeout=20).content


def test_a_remote_client_submits_a_batch_and_streams_events(url: str, destination: API) -> None:
    async def slow(request: web.Request) -> web.Response:
        await asyncio.sleep(0.3)
        return web.Response(status=503 if len(destination.calls) == 1 else 200)

    destination.always = slow
    with EZThrottle(OPERATOR_KEY, url=url) as client:
        jobs = client.submit_many(
            [{"url": destination.url}, {"url": destination.url, "on_success": {"url": destination.url}}]
        )
        kinds = [event.kind for event in client.events(jobs[0]["job_id"])]
        assert "completed" == kinds[-1]
        until(lambda: len(destination.calls) >= 4)


async def test_the_async_client_runs_a_job_on_a_server(url: str, destination: API) -> None:
    async with AsyncEZThrottle(OPERATOR_KEY, url=url) as client:
        result = await client.queue_and_wait(destination.url, timeout=10)
        assert result.ok
        assert "completed" == (await client.status(result.job_id)).status


async def test_no_method_of_the_async_client_blocks_the_event_loop() -> None:
    async def reject(_: web.Request) -> web.Response:
        return web.json_response({"error": "a valid API key is required"}, status=401)

    arguments: dict[str, tuple[object, ...]] = {
        **dict.fromkeys(("status", "cancel", "retry", "wait"), ("0" * 32,)),
        **dict.fromkeys(("queue_request", "queue_and_wait"), ("https://api.example.com",)),
        **dict.fromkeys(("create_webhook_secret", "rotate_webhook_secret"), ("long enough for a secret",)),
        "submit_many": ([{"url": "https://api.example.com"}],),
        **dict.fromkeys(("receiver", "deliveries", "resend_events", "stop_events"), ("https://hooks.example.com",)),
        "send_event": ("https://hooks.example.com", "order.paid"),
        "forget": ("acme",),
        "resume": ("api.example.com",),
        "cancel_many": (["0" * 32],),
    }
    # ``call`` asks no server.
    names = {name for name in vars(AsyncEZThrottle) if not name.startswith("_")} - {"close", "events", "call"}
    server = web.Application()
    server.router.add_route("*", "/{path:.*}", reject)
    runner = web.AppRunner(server)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()  # in the loop of the client: if a method blocked it, the server could not answer
    host, port = runner.addresses[0]
    async with AsyncEZThrottle(OPERATOR_KEY, url=f"http://{host}:{port}") as client:
        for name in sorted(names):
            options = {"url": "https://api.example.com"} if name == "submit_job" else {}
            with pytest.raises(AccessDeniedError):
                await getattr(client, name)(*arguments.get(name, ()), **options)
        with pytest.raises(AccessDeniedError):
            async for _ in client.events("0" * 32):
                pass
    await runner.cleanup()


async def test_destinations_can_be_awaited_or_used_as_a_list(url: str, destination: API) -> None:
    async with AsyncEZThrottle(OPERATOR_KEY, url=url) as client:
        await client.queue_and_wait(destination.url, timeout=10)
        found = client.destinations()
        assert [destination.url] == [one.destination for one in found] == [one.destination for one in await found]
        assert found == await found
        assert (1, found[0], repr(await found)) == (len(found), (await found)[0], repr(found))


def test_a_tenant_cannot_resume_a_destination(servers: Servers, destination: API, keyring: Keyring) -> None:
    _, key = keyring.create("acme")
    with EZThrottle(key, url=str(servers().base_url)) as client, pytest.raises(StoreError, match="operator"):
        client.resume(destination.url)


def test_a_remote_client_raises_the_same_errors_as_an_embedded_one(
    servers: Servers, destination: API, keyring: Keyring
) -> None:
    _, key = keyring.create("acme")
    url = str(servers(max_jobs=2, rps=0.01).base_url)
    with EZThrottle(key, url=url) as client:
        with pytest.raises(JobError, match="method"):
            client.submit_job(url=destination.url, method="NO WAY")
        with pytest.raises(JobNotFoundError):
            client.wait("0" * 32, timeout=5)
        with pytest.raises(JobNotFoundError):
            client.status("../../health")
        with pytest.raises(NoSecretError):
            client.get_webhook_secret()
        client.create_webhook_secret("long enough for a secret")
        client.rotate_webhook_secret("another one of that length")
        assert client.get_webhook_secret()["has_secondary"]
        client.delete_webhook_secret()
        client.submit_job(url=destination.url, idempotent_key="a")
        with pytest.raises(IdempotencyError):
            client.submit_job(url=f"{destination.url}/else", idempotent_key="a")
        with pytest.raises(AdmissionError) as rejected:
            client.submit_many([{"url": destination.url}] * 3)
        assert ("user_queue", 2) == (rejected.value.limit_reason, rejected.value.limit)
        with pytest.raises(TimeoutError):
            client.wait(client.submit_job(url=destination.url, retry_at=2**50)["job_id"], timeout=0.1)
    with EZThrottle("wrong", url=url) as client, pytest.raises(AccessDeniedError):
        client.submit_job(url=destination.url)


def test_an_unreachable_server_raises_or_triggers_the_fallback(closed_url: str) -> None:
    with EZThrottle(OPERATOR_KEY, url=closed_url) as client:
        with pytest.raises(ServerUnreachableError):
            client.submit_job(url=closed_url)
        assert 5 == client.forward_or_fallback(lambda: 5, url=closed_url)


def test_a_remote_client_rejects_engine_options(url: str) -> None:
    with pytest.raises(TypeError, match="the server has"):
        EZThrottle(url=url, rps=5)
    with pytest.raises(TypeError, match="needs the url"):
        EZThrottle("key")


def test_malformed_jobs_and_internal_fields_get_400(url: str, destination: API) -> None:
    for given in (
        [{"url": destination.url, "tenant": "other"}],
        [{"url": destination.url, "on_success": {"url": destination.url, "delivers": "x"}}],
        [{"url": destination.url, "headers": [["Host", "x"]]}],
        [5],
        {},
    ):
        assert 400 == httpx.post(f"{url}/client/jobs", json=given, headers=AS_OPERATOR).status_code, given
