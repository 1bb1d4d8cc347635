"""Authentication, the isolation of tenants, and the management of API keys."""

import inspect
import json
import logging
import re
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from typing import Any

import httpx
import pytest
from aiohttp import web
from click.testing import CliRunner
from starlette.routing import Route
from starlette.testclient import TestClient

from ezthrottle_provider.cli import main
from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.job_server.app import make_app
from ezthrottle_provider.job_server.auth import Authenticator
from ezthrottle_provider.job_server.openapi import document
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage, KeyStorageError, key_storage_of
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.rules.tenant import Tenant
from tests.job_server.api_calls import job
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, respond_when
from testsupport.outbound.job_server import AS_OPERATOR, OPERATOR_KEY, Servers
from testsupport.redis_servers import Proxy, RedisServer

OPEN = {"/health", "/ready", "/openapi.json"}


def routes() -> list[tuple[str, str]]:
    """Every route that the server has: one that is added without a key in front of it fails here."""
    app: Any = make_app(Keyring(FileKeyStorage(Path("none"))))
    found = inspect.getclosurevars(app).nonlocals["queue"].app.routes
    mounted = [route.path for route in found if not isinstance(route, Route)]
    assert ["/-/queue"] == mounted, "test_dashboard.py covers its access rules"
    return [(sorted(route.methods - {"HEAD"})[0], route.path) for route in found if isinstance(route, Route)]


@pytest.mark.slow
def test_every_route_returns_401_without_a_valid_key(
    servers: Servers, destination: API, receiver: API, keyring: Keyring
) -> None:
    entry, key = keyring.create("acme")
    keyring.revoke(entry.id)
    server = servers("")
    wrong = ({}, {"authorization": "Bearer nonsense"}, {"x-api-key": key}, {"authorization": f"Bearer {key}"})
    for (method, path), headers in product([route for route in routes() if route[1] not in OPEN], wrong):
        rejected = server.request(
            method, path.format(job_id="0" * 32), json=job(destination, receiver), headers=headers
        )
        assert (401, {"error": "a valid API key is required"}) == (rejected.status_code, rejected.json()), path
    assert [] == destination.calls


@pytest.mark.parametrize("path", ["/jobs/{}", "/jobs/{}/stream"])
def test_another_tenants_job_returns_404(
    servers: Servers, destination: API, receiver: API, keyring: Keyring, path: str
) -> None:
    (_, acme) = keyring.create("acme")
    (_, other) = keyring.create("other")
    server = servers(acme)
    job_id = server.post("/jobs", json=job(destination, receiver)).json()["job_id"]
    assert 200 == server.get(path.format(job_id)).status_code
    hidden = server.get(path.format(job_id), headers={"authorization": f"Bearer {other}"})
    assert (404, {"error": "job not found"}) == (hidden.status_code, hidden.json())
    own = server.post(
        "/jobs", json=job(destination, receiver, body="else"), headers={"x-api-key": other, "authorization": ""}
    )
    assert 201 == own.status_code, "the same user and key of another tenant are another job"


def test_a_tenant_gets_no_larger_share_by_using_many_user_ids(
    servers: Servers, destination: API, receiver: API, keyring: Keyring
) -> None:
    (_, honest) = keyring.create("honest")
    (_, greedy) = keyring.create("greedy")
    all_wait = threading.Event()
    destination.always = respond_when(all_wait.is_set)
    server = servers(destinations={"127.0.0.1": {"max_concurrent": 1}})
    for number in range(20):
        given = job(destination, receiver, str(number), user_id=f"u{number}", url=f"{destination.url}/greedy")
        server.post("/jobs", json=given, headers={"authorization": f"Bearer {greedy}"})
    for number in range(5):
        given = job(destination, receiver, str(number), url=f"{destination.url}/honest")
        server.post("/jobs", json=given, headers={"authorization": f"Bearer {honest}"})
    all_wait.set()
    until(lambda: 5 == destination.paths.count("/honest"))
    waited = destination.paths[1 : len(destination.paths) - destination.paths[::-1].index("/honest")]
    assert waited.count("/greedy") <= waited.count("/honest") + 1, "they take turns"


def test_no_secret_appears_in_responses_or_logs(
    servers: Servers,
    destination: API,
    receiver: API,
    keyring: Keyring,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    _, key = keyring.create("acme")
    server = servers(key)
    given = job(destination, receiver, url=f"{destination.url}/a?token=hidden1", headers={"Authorization": "hidden2"})
    created = server.post("/jobs", json=given)
    output = [created.text]
    until(lambda: "completed" == server.get(f"/jobs/{created.json()['job_id']}").json()["status"])
    output += [server.get(f"/jobs/{created.json()['job_id']}").text, server.get("/health").text]
    output += [str(record.__dict__) for record in caplog.records if not record.name.startswith(("httpx", "httpcore"))]
    for secret in ("hidden1", "hidden2", key):
        assert not any(secret in text for text in output)
    stored = tmp_path / "jobs.db.keys"
    assert key not in stored.read_text()
    assert 0o600 == stored.stat().st_mode & 0o777


def test_a_running_server_applies_new_and_revoked_keys(servers: Servers, keyring: Keyring) -> None:
    _, first = keyring.create("acme")
    server = servers(first)
    elsewhere = Keyring(keyring._storage)
    entry, second = elsewhere.create("acme")
    path = "/jobs/" + "0" * 32
    until(lambda: 404 == server.get(path, headers={"authorization": f"Bearer {second}"}).status_code)
    elsewhere.revoke(entry.id)
    until(lambda: 401 == server.get(path, headers={"authorization": f"Bearer {second}"}).status_code)


def test_only_the_operator_reads_the_metrics(
    servers: Servers, destination: API, receiver: API, keyring: Keyring
) -> None:
    server = servers()
    job_id = server.post("/jobs", json=job(destination, receiver)).json()["job_id"]
    until(lambda: "completed" == server.get(f"/jobs/{job_id}").json()["status"])
    page = server.get("/metrics").text
    assert f'ezthrottle_outbound_calls_total{{answer="2xx",destination="{destination.url}"}} 1.0' in page
    assert "ezthrottle_inbound_requests_total" in page
    _, key = keyring.create("acme")
    until(lambda: 403 == server.get("/metrics", headers={"authorization": f"Bearer {key}"}).status_code)


def test_a_damaged_key_file_raises_at_startup(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    path.write_text("[{]")
    with pytest.raises(KeyStorageError):
        Keyring(FileKeyStorage(path))


def test_the_keys_command_creates_lists_and_revokes_keys(tmp_path: Path) -> None:
    store = ["--store", f"sqlite:///{tmp_path}/jobs.db"]

    def ezthrottle(*arguments: str) -> str:
        done = CliRunner().invoke(main, ["keys", *arguments, *store])
        assert 0 == done.exit_code, done.output
        return done.output

    assert "no keys" in ezthrottle("list")
    key, key_id = re.findall(r"^(?:key|id) +(\S+)$", ezthrottle("create", "acme", "--tier", "pro"), re.MULTILINE)
    listed = ezthrottle("list")
    assert "acme" in listed and "pro" in listed and key not in listed
    assert "revoked" in ezthrottle("revoke", key_id)
    assert 2 == CliRunner().invoke(main, ["keys", "revoke", key_id, *store]).exit_code
    unwritable = CliRunner().invoke(main, ["keys", "create", "acme", "--store", f"sqlite:///{tmp_path}/none/jobs.db"])
    assert (2, True) == (unwritable.exit_code, "cannot write the API keys" in unwritable.output)


@pytest.mark.extended
@pytest.mark.slow
def test_serve_loses_no_job_across_sigterm_and_restart(tmp_path: Path, destination: API, receiver: API) -> None:
    program = "from ezthrottle_provider.cli import main; main()"
    command = [sys.executable, "-c", program, "serve", "--port", "0", "--allow-private", "--api-key", OPERATOR_KEY]
    store = ["--store", f"sqlite:///{tmp_path}/jobs.db"]

    def start() -> tuple[subprocess.Popen[str], str]:
        process = subprocess.Popen([*command, *store], stderr=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True)
        assert process.stderr is not None
        for line in process.stderr:
            found = re.search(r"http://127\.0\.0\.1:\d+", line)
            if found:
                return process, found[0]
        raise AssertionError("it did not start")

    async def reject_one(request: web.Request) -> web.Response:
        rejected = request.path == "/refused"
        return web.Response(status=429 if rejected else 200, headers={"retry-after-ms": "50"} if rejected else {})

    destination.always = reject_one
    process, url = start()
    with process:
        created = [
            httpx.post(f"{url}/jobs", json=job(destination, receiver, str(number)), headers=AS_OPERATOR).json()
            for number in range(6)
        ]
        with EZThrottle(OPERATOR_KEY, url=url) as client:
            output = client.events(client.submit_job(url=f"{destination.url}/refused")["job_id"])
            next(output)
            process.terminate()
            assert process.stderr is not None
            assert "graceful shutdown exceeded" not in process.stderr.read(), "an event stream delays the exit"
        assert -signal.SIGTERM == process.wait(20), "uvicorn ends by the signal that it was stopped with"
    process, url = start()
    with process:
        try:
            for one in created:
                status = f"{url}/jobs/{one['job_id']}"
                until(lambda status=status: "completed" == httpx.get(status, headers=AS_OPERATOR).json()["status"])
        finally:
            process.terminate()


def test_the_openapi_document_names_every_route() -> None:
    described = {(method.upper(), path) for path, methods in document()["paths"].items() for method in methods}
    own = ("/openapi.json", "/client")  # /client is an internal protocol
    assert described == {route for route in routes() if not route[1].startswith(own)}
    json.dumps(document())


def test_servers_with_a_redis_store_share_their_keys(store_server: RedisServer, state_dir: Path) -> None:
    stored = {"store": store_server.url, "namespace": store_server.fresh_namespace(), "plaintext": True}
    here, elsewhere = (Keyring(key_storage_of(load_outbound({}, environ={}, **stored))) for _ in range(2))
    entry, key = here.create("acme")
    headers = [(b"authorization", f"Bearer {key}".encode())]
    until(lambda: Authenticator(elsewhere).tenant_of(headers, {}) == Tenant("acme"))
    assert elsewhere.revoke(entry.id)
    until(lambda: Authenticator(here).tenant_of(headers, {}) is None)


def test_a_revocation_applies_despite_redis_latency(
    store_server: RedisServer, state_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ezthrottle_provider.keys.keyring._REFRESH_INTERVAL_S", 0.1)
    stored = {"namespace": store_server.fresh_namespace(), "plaintext": True}
    elsewhere = Keyring(key_storage_of(load_outbound({}, environ={}, store=store_server.url, **stored)))
    entry, key = elsewhere.create("acme")
    headers = [(b"x-api-key", key.encode())]
    with Proxy(*store_server.address, latency_s=0.05) as proxy:
        url = "redis://{}:{}".format(*proxy.address)
        here = Keyring(key_storage_of(load_outbound({}, environ={}, store=url, **stored)))
        assert Tenant("acme") == Authenticator(here).tenant_of(headers, {})
        with here.syncing():
            elsewhere.revoke(entry.id)
            until(lambda: Authenticator(here).tenant_of(headers, {}) is None)


def test_a_deleted_key_file_does_not_disable_authentication(servers: Servers, keyring: Keyring, tmp_path: Path) -> None:
    _, key = keyring.create("acme")
    server = servers("")
    assert server.get("/client/jobs", headers={"authorization": f"Bearer {key}"}).status_code == 200
    (tmp_path / "jobs.db.keys").unlink()
    assert server.get("/client/jobs").status_code == 401


@pytest.mark.parametrize(
    "own", ["k9x8c7v6b5n4m3a2", "k9x8c7v6b5n4m3a2\n", ' "k9x8c7v6b5n4m3a2"\r\n', "'k9x8c7v6b5n4m3a2'"]
)
@pytest.mark.parametrize("presented", ["Bearer k9x8c7v6b5n4m3a2", 'Bearer "k9x8c7v6b5n4m3a2"'])
def test_whitespace_and_quotes_around_a_key_are_ignored(tmp_path: Path, own: str, presented: str) -> None:
    keyring = Keyring(FileKeyStorage(tmp_path / "keys"), own=own)
    assert Tenant() == Authenticator(keyring).tenant_of([(b"authorization", presented.encode())], {})
    assert Authenticator(keyring).tenant_of([(b"authorization", presented.replace("k9", "k8").encode())], {}) is None


@pytest.mark.parametrize("own", [" ", '""', "\n", "two\nlines"])
def test_an_empty_or_multiline_operator_key_is_an_error(tmp_path: Path, own: str) -> None:
    done = CliRunner().invoke(main, ["serve", "--store", f"sqlite:///{tmp_path}/a.db"], env={"EZTHROTTLE_API_KEY": own})
    assert (2, True) == (done.exit_code, "EZTHROTTLE_API_KEY" in done.output)


def test_no_tenant_shares_the_queue_of_the_operator(tmp_path: Path) -> None:
    keyring = Keyring(FileKeyStorage(tmp_path / "keys"), own="mine")
    tenants = [keyring.create(name)[1] for name in ("operator", "operator (tenant)", "acme")]
    customers = [keyring.customer(key) for key in ("mine", *tenants)]
    names = [customer.id for customer in customers if customer is not None]
    assert ["operator", "operator (tenant)", "operator (tenant) (tenant)", "acme"] == names


def test_tenants_can_set_webhook_secrets_concurrently(servers: Servers, keyring: Keyring) -> None:
    keys = [keyring.create(f"t{number}")[1] for number in range(8)]
    server = servers()

    def send(key: str, method: str, **more: Any) -> httpx.Response:
        return server.request(method, "/client/webhook-secret", headers={"authorization": f"Bearer {key}"}, **more)

    with ThreadPoolExecutor(8) as pool:
        for _ in range(5):
            list(pool.map(lambda key: send(key, "POST", json=["a secret of sixteen", None]), keys))
    assert {send(key, "GET").status_code for key in keys} == {200}


def test_a_second_server_says_that_the_store_is_in_use(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path / 'jobs.db'}"
    with EZThrottle(store=store):
        done = CliRunner().invoke(main, ["serve", "--port", "0", "--store", store])
    assert done.exit_code == 2
    assert "another process has" in done.output


def test_a_server_makes_its_key_once_and_accepts_no_request_without_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "a.db.operator-key"
    seen = []

    def run(app: Any, engine: Any, **address: Any) -> None:
        key = file.read_text().strip()
        with TestClient(app, base_url="http://localhost") as client:
            statuses = [client.get("/client/jobs", headers=headers).status_code for headers in ({}, {"x-api-key": key})]
        seen.append((key, statuses))

    monkeypatch.setattr("ezthrottle_provider.cli.serve.run", run)
    monkeypatch.setattr("gc.freeze", lambda: None)
    for _ in range(2):
        done = CliRunner().invoke(main, ["serve", "--store", f"sqlite:///{tmp_path}/a.db"])
        assert (0, True, False) == (done.exit_code, str(file) in done.output, seen[0][0] in done.output)
    assert [(seen[0][0], [401, 200])] * 2 == seen
    assert 0o600 == file.stat().st_mode & 0o777
