"""The hosted API, with the published Python client and with the requests of the Node and Go clients."""

import json
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from ezthrottle_provider import EZThrottle, verify_webhook_signature
from ezthrottle_provider.keys.keyring import Keyring
from tests.job_server.api_calls import forward, unwrap, wait_for_result
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, respond_by_path, respond_when
from testsupport.outbound.fixtures import stores
from testsupport.outbound.job_server import Servers

SECRET = "a secret of ours, long enough"
OTHER = "another one, just as long"


@pytest.fixture(scope="session")
def published(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The published client, as it is, without the Flask 2 that it asks for."""
    folder = tmp_path_factory.mktemp("published")
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps"]
    subprocess.run([*command, "--target", str(folder), "ezthrottle==1.3.0"], check=True, capture_output=True)
    return folder


def run(published: Path, script: str, *arguments: str) -> Any:
    """Run a script with that client; return what it printed as JSON on its last line."""
    done = subprocess.run(
        [sys.executable, "-c", script, *arguments],
        env={"PYTHONPATH": str(published)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert 0 == done.returncode, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


SUBMITS = """
import json, sys
from ezthrottle import EZThrottle, Step, StepType, IdempotentStrategy, ForwardToEZThrottle, auto_forward
key, server, api, hook = sys.argv[1:]
client = EZThrottle(key, tracktags_url=server)
done = {"plain": client.submit_job(url=api + "/plain", webhooks=[{"url": hook, "regions": ["iad"]}])}
done["queued"] = client.queue_request(api + "/queued", webhook_url=hook)
done["race"] = client.submit_job(url=api + "/race", regions=["iad", "lax"])
same = dict(url=api + "/same", method="POST", body="x")
done["hash"] = [client.submit_job(**same)["job_id"] for _ in range(2)]
once = Step(client).url(api + "/unique").idempotent_strategy(IdempotentStrategy.UNIQUE)
done["unique"] = [once.execute()["job_id"] for _ in range(2)]
spare = Step().url(api + "/spare")
last = Step().url(api + "/last")
after = Step().url(api + "/after")
done["chain"] = (
    Step(client).url(api + "/broken").retry_policy({"max_retries": 0})
    .fallback(spare, trigger_on_error=[500]).fallback(last).on_success(after).execute()
)
done["frugal"] = Step(client).url(api + "/frugal").type(StepType.FRUGAL).execute()

@auto_forward(client)
def work():
    raise ForwardToEZThrottle(url=api + "/forwarded", method="POST", body="{}")

done["forwarded"] = work()
done["secrets"] = [client.create_webhook_secret("a secret of ours, long enough"), client.get_webhook_secret()]
done["rotated"] = [client.rotate_webhook_secret("another one, just as long"), client.get_webhook_secret()]
print(json.dumps(done))
"""


@pytest.mark.extended
@stores("sqlite")
def test_the_published_client_works_unchanged(
    published: Path, servers: Servers, destination: API, receiver: API, keyring: Keyring
) -> None:
    async def respond(request: Any) -> Any:
        from aiohttp import web

        return web.Response(status=500 if request.path == "/broken" else 200, text=request.path)

    destination.always = respond
    _, key = keyring.create("acme")
    server = servers(key)
    done = run(published, SUBMITS, key, str(server.base_url), destination.url, f"{receiver.url}/hook")
    assert {"job_id", "status", "idempotent_key"} == set(done["plain"])
    assert done["hash"][0] == done["hash"][1]
    assert done["unique"][0] != done["unique"][1]
    assert ("success", True) == (done["frugal"]["status"], done["frugal"]["executed_locally"])
    for name in ("plain", "queued", "race", "chain", "forwarded"):
        found = wait_for_result(server, done[name]["job_id"])
        assert 200 == found["response_status"], (name, found)
    until(lambda: {"/spare", "/after"} <= set(destination.paths))
    assert 1 == destination.paths.count("/same")
    assert "a se****ough" == done["secrets"][1]["primary_secret"]
    assert ("anot****long", "a se****ough") == (
        done["rotated"][1]["primary_secret"],
        done["rotated"][1]["secondary_secret"],
    )
    until(lambda: len(receiver.calls) >= 2)
    assert "success" == json.loads(receiver.calls[0].body)["status"]


def test_webhooks_are_signed_with_the_secret_of_their_own_tenant(
    servers: Servers, destination: API, receiver: API, keyring: Keyring
) -> None:
    (_, acme) = keyring.create("acme")
    (_, other) = keyring.create("other")
    server = servers()
    for name, key, secret in (("acme", acme, SECRET), ("other", other, OTHER)):
        server.headers["authorization"] = f"Bearer {key}"
        assert 200 == unwrap(forward(server, "/api/v1/webhook-secrets", body={"primary_secret": secret}))[0]
        webhooks = [{"url": f"{receiver.url}/{name}"}]
        unwrap(forward(server, "/api/v1/jobs", body={"url": destination.url, "webhooks": webhooks}))
    until(lambda: len(receiver.calls) == 2)
    for call in receiver.calls:
        good, bad = (SECRET, OTHER) if call.path == "/acme" else (OTHER, SECRET)
        header = call.headers["X-EZThrottle-Signature"]
        assert verify_webhook_signature(call.body, header, good)[0]
        assert not verify_webhook_signature(call.body, header, bad)[0]


def test_jobs_of_the_node_and_go_clients_are_accepted(servers: Servers, destination: API, receiver: API) -> None:
    """Node nests camelCase in snake_case; Go sends ``hasQuorumVote`` and ``maxRetries``."""
    server = servers()
    given: Sequence[dict[str, Any]] = (
        {
            "url": f"{destination.url}/node",
            "method": "GET",
            "webhooks": [{"url": f"{receiver.url}/a", "hasQuorumVote": True}],
            "webhook_quorum": 1,
            "fallback_job": {"url": f"{destination.url}/x", "trigger": {"type": "on_timeout", "timeoutMs": 60_000}},
            "onFailureTimeoutMs": 60_000,
        },
        {
            "url": f"{destination.url}/go",
            "method": "POST",
            "body": '{"a":1}',
            "webhooks": [{"url": f"{receiver.url}/b", "hasQuorumVote": False}, {"url": f"{receiver.url}/c"}],
            "retryPolicy": {"maxRetries": 2, "retryCodes": [429]},
            "executionMode": "race",
            "regions": ["iad"],
        },
    )
    for one in given:
        status, payload = unwrap(forward(server, "/api/v1/jobs", body=one))
        assert (201, "queued") == (status, payload["status"])
        assert 200 == wait_for_result(server, payload["job_id"])["response_status"]
    until(lambda: {"/a", "/b", "/c"} == set(receiver.paths))


def go_step(url: str, **more: Any) -> dict[str, Any]:
    """A step as the Go client writes it: it races by default, also without regions."""
    defaults = {"method": "GET", "webhook_quorum": 1, "region_policy": "fallback", "execution_mode": "race"}
    return {"url": url, **defaults, **more}


def test_unknown_regions_are_dropped_from_each_job_of_a_workflow(servers: Servers, destination: API) -> None:
    def step(name: str, **more: Any) -> dict[str, Any]:
        return go_step(f"{destination.url}/{name}", regions=["iad", "lax"], **more)

    destination.always = respond_by_path(first=400, refused=400)
    spare = step("spare", trigger={"type": "on_error", "codes": [400]})
    workflow = step("first", fallback_job=spare, on_success=step("refused", on_failure=step("alert")))
    unwrap(forward(servers(), "/api/v1/jobs", body=workflow))
    until(lambda: "/alert" in destination.paths)
    assert ["/first", "/spare", "/refused", "/alert"] == destination.paths


def test_a_race_with_one_region_can_fail_over_to_another_route(
    servers: Servers, destination: API, closed_url: str
) -> None:
    server = servers(destinations={"127.0.0.1": {"routes": [{"name": "iad", "url": closed_url}, {"name": "fra"}]}})
    _, payload = unwrap(forward(server, "/api/v1/jobs", body=go_step(destination.url, regions=["iad"])))
    assert 200 == wait_for_result(server, payload["job_id"])["response_status"]


def test_the_empty_method_of_the_go_client_is_get(servers: Servers, destination: API) -> None:
    request = {"url": destination.url, "method": ""}
    assert 201 == unwrap(forward(servers(), "/api/v1/jobs", body={**request, "on_success": request}))[0]
    until(lambda: len(destination.calls) == 2)
    assert ["GET", "GET"] == [call.method for call in destination.calls]


@stores("sqlite", "redis")
def test_a_region_with_a_worker_takes_part_in_races(
    servers: Servers, destination: API, store_config: dict[str, Any]
) -> None:
    server = servers(region="fra")
    job = {"url": destination.url, "regions": ["fra", "iad"]}
    assert "queued" == unwrap(forward(server, "/api/v1/jobs", body=job))[1]["status"], "nobody is in iad"
    if "namespace" not in store_config:
        return

    def status() -> str:
        payload = unwrap(forward(server, "/api/v1/jobs", body={**job, "body": str(time.time())}))[1]
        return str(payload["status"])

    with EZThrottle(**store_config, region="iad", allow_private=True):
        until(lambda: "racing" == status())


def test_errors_have_the_format_of_the_hosted_api(servers: Servers, destination: API) -> None:
    server = servers(max_jobs=1)
    assert 400 == unwrap(forward(server, "/api/v1/jobs", body={"url": "ftp://x"}))[0]
    assert 404 == unwrap(forward(server, "/api/v1/webhook-secrets", "GET"))[0]
    assert 400 == unwrap(forward(server, "/api/v1/webhook-secrets", body={"primary_secret": "short"}))[0]
    denied = forward(server, "/api/v1/else", "GET")
    assert (200, "denied") == (denied.status_code, denied.json()["status"])
    unwrap(forward(server, "/api/v1/jobs", body={"url": destination.url, "retry_at": 2**50}))
    last = forward(server, "/api/v1/jobs", body={"url": f"{destination.url}/second"})
    assert 429 == last.status_code
    assert int(last.headers["retry-after"]) >= 1
    assert "too many jobs wait" in last.json()["error"]


def test_a_tenant_over_quota_gets_429_with_retry_at(
    servers: Servers, destination: API, keyring: Keyring, tmp_path: Path
) -> None:
    _, key = keyring.create("acme", tier="free")
    inbound = {"inbound": {"tiers": {"free": {"quota": "2/hour"}}, "usage_db": str(tmp_path / "usage.db")}}
    server = servers(key, inbound=inbound)
    responses = [forward(server, "/api/v1/jobs", body={"url": destination.url}) for _ in range(3)]
    assert [200, 200, 429] == [one.status_code for one in responses]
    payload = responses[-1].json()
    assert payload["retry_at"] > 1_700_000_000_000 and "error" in payload
    assert int(responses[-1].headers["retry-after"]) > 1


def test_the_first_secret_of_the_operator_replaces_that_of_the_config(servers: Servers) -> None:
    server = servers(webhook_secret=OTHER)
    assert 200 == unwrap(forward(server, "/api/v1/webhook-secrets", body={"primary_secret": SECRET}))[0]
    assert not unwrap(forward(server, "/api/v1/webhook-secrets", "GET"))[1]["has_secondary"]


def test_a_follow_up_with_several_regions_races_like_a_first_job(servers: Servers, destination: API) -> None:
    destination.always = respond_when(lambda: destination.paths[-1] == "/first" or len(destination.calls) > 2)
    routes = [{"name": "iad"}, {"name": "fra"}]
    server = servers(destinations={"127.0.0.1": {"routes": routes, "max_concurrent": 4}})
    follow_up = {"url": f"{destination.url}/next", "regions": ["iad", "fra"]}
    forward(server, "/api/v1/jobs", body={"url": f"{destination.url}/first", "onSuccess": follow_up})
    until(lambda: destination.paths.count("/next") == 2, within_s=20)
