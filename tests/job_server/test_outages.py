"""A server whose store is unavailable or full returns 503 at once, and recovers without a restart."""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.job_server.app import make_app
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage, key_storage_of
from testsupport.helpers import until
from testsupport.outbound.job_server import AS_OPERATOR, OPERATOR_KEY, serving
from testsupport.redis_servers import OwnServer, find_server

DURABLE = (("appendonly", "yes"),)


@pytest.fixture
def job(closed_url: str) -> dict[str, str]:
    return {"user_id": "anna", "url": closed_url, "method": "GET", "webhook_url": closed_url}


def until_ready(client: httpx.Client, status: int) -> None:
    until(lambda: status == client.get("/ready").status_code)


def test_a_submit_succeeds_across_a_short_redis_outage(job: dict[str, str]) -> None:
    with OwnServer(find_server(), options=DURABLE) as server, ThreadPoolExecutor(1) as thread:
        config = load_outbound(store=server.url, plaintext=True)
        with (
            serving(make_app(Keyring(key_storage_of(config), own=OPERATOR_KEY), config=config)) as url,
            httpx.Client(base_url=url, headers=AS_OPERATOR, timeout=30) as client,
        ):
            until_ready(client, 200)
            server.kill()
            submitted = thread.submit(client.post, "/jobs", json={**job, "idempotent_key": "1"})
            until(lambda: "store" in client.get("/health").json())
            assert (200, False) == (client.get("/ready").status_code, submitted.done())
            server.restart()
            assert 201 == submitted.result(30).status_code


@pytest.mark.slow
def test_a_long_redis_outage_gives_fast_503s_and_fails_readiness(
    job: dict[str, str], state_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("store", "connections", "batcher"):
        monkeypatch.setattr(f"ezthrottle_provider.outbound.jobs.stores.redis.{module}.RESTART_TIMEOUT_S", 1.5)
    with OwnServer(find_server(), options=DURABLE) as server:
        config = load_outbound(store=server.url, plaintext=True)
        _, key = Keyring(key_storage_of(config)).create("acme")
        app = make_app(Keyring(key_storage_of(config)), config=config)
        with serving(app) as url, httpx.Client(base_url=url, headers={"X-API-Key": key}, timeout=30) as client:
            until_ready(client, 200)
            server.pause()
            until_ready(client, 503)
            started_at = time.monotonic()
            submitted = client.post("/jobs", json={**job, "idempotent_key": "1"})
            statuses = [client.get(path).status_code for path in ("/client/jobs", f"/jobs/{'0' * 32}", "/health")]
            assert [503, 503, 200] == statuses
            assert (submitted.status_code, submitted.headers["retry-after"]) == (503, "5")
            assert time.monotonic() - started_at < 4.5, "each of the three would wait for 1.5 s"
            server.resume()
            until_ready(client, 200)
            assert client.post("/jobs", json={**job, "idempotent_key": "2"}).status_code == 201


def test_a_server_on_a_full_disk_is_not_ready(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, job: dict[str, str]
) -> None:
    app = make_app(
        Keyring(FileKeyStorage(tmp_path / "jobs.db.keys"), own=OPERATOR_KEY), store=f"sqlite:///{tmp_path}/jobs.db"
    )
    with serving(app) as url, httpx.Client(base_url=url, headers=AS_OPERATOR) as client:
        assert client.get("/ready").json() == {"status": "ready"}
        limit = "ezthrottle_provider.outbound.jobs.stores.sqlite.schema._DISK_RESERVE"
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(f"{limit}_FRACTION", 1.1)
            patch.setattr(f"{limit}_BYTES", 2**80)
            rejected = client.get("/ready")
            assert (503, "store unavailable") == (rejected.status_code, rejected.json()["status"])
            assert "disk" not in rejected.text
            assert "the disk of the store is almost full" in caplog.text
            assert client.post("/jobs", json={**job, "idempotent_key": "1"}).status_code == 503
        assert client.get("/ready").status_code == 200
