"""A revoked key stays revoked, and a valid one valid, whatever Redis loses. Each folder stands for a machine."""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, chdir
from dataclasses import dataclass
from itertools import permutations
from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.job_server.auth import Authenticator
from ezthrottle_provider.keys.entries import KeyEntry, decode_entries, merge_entries
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage, KeyStorageError, RedisKeyStorage
from testsupport.helpers import until, unused_port
from testsupport.outbound.fake_api import API
from testsupport.redis_servers import OwnServer, RedisServer, find_server
from testsupport.servers import EZTHROTTLE, Listening, listening

# Released versions read and write the document here.
LOCATION = ("ez:{default/jobs}:meta", "api-keys")


@dataclass
class Deployment:
    redis: RedisServer
    folder: Path
    namespace: str = "default"

    def keyring(self, machine: str, key_file: FileKeyStorage | None = None) -> Keyring:
        """Return the keys of a process that starts on this machine."""
        config = load_outbound({}, environ={}, store=self.redis.url, namespace=self.namespace, plaintext=True)
        return Keyring(RedisKeyStorage(config, state_dir=str(self.folder / machine), key_file=key_file))

    def valid_in_redis(self) -> set[str]:
        return valid_tenants(str(self.redis.ask("HGET", *LOCATION) or "[]").encode())

    def copy_on(self, machine: str) -> Path:
        [path] = (self.folder / machine).glob("ezthrottle-*.keys")
        return path


def valid_tenants(document: bytes) -> set[str]:
    return {entry.tenant for entry in decode_entries(document) if entry.revoked_at is None}


def accepts(keyring: Keyring, key: str) -> bool:
    return Authenticator(keyring).tenant_of([(b"x-api-key", key.encode())], {}) is not None


@pytest.fixture
def deployment(own_server: OwnServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Deployment:
    monkeypatch.setattr("ezthrottle_provider.keys.keyring._REFRESH_INTERVAL_S", 0.0)
    monkeypatch.setattr("ezthrottle_provider.keys.storage._SYNC_INTERVAL_S", 0.02)
    monkeypatch.setattr("ezthrottle_provider.keys.storage._MAX_STALE_S", 600.0)
    return Deployment(own_server, tmp_path)


@pytest.fixture(params=["restarts empty", "returns from a snapshot", "fails over"])
def checkpoint(request: pytest.FixtureRequest, own_server: OwnServer) -> Iterator[Callable[[], Callable[[], None]]]:
    """A function that marks a moment. It returns another, which makes Redis lose at least all that came after it."""

    def copy_data(source: OwnServer, target: OwnServer) -> None:
        source.ask("CONFIG", "SET", "repl-diskless-sync-delay", "0")
        target.ask("REPLICAOF", *map(str, source.address))
        until(lambda: target.info("replication")["master_link_status"] == "up")
        target.ask("REPLICAOF", "NO", "ONE")

    def mark() -> Callable[[], None]:
        if request.param == "fails over":
            # Clients see a read-only server, and then the data of a replica that lagged behind.
            copy_data(own_server, replica)
            return lambda: copy_data(replica, own_server)
        if request.param == "returns from a snapshot":
            own_server.ask("SAVE")
        return own_server.restart

    with OwnServer(find_server()) as replica:
        yield mark


def test_an_idle_server_repairs_what_redis_has_lost(deployment: Deployment, checkpoint) -> None:
    operator = deployment.keyring("laptop")
    leaked, leaked_key = operator.create("anna")
    lose_data = checkpoint()
    server = deployment.keyring("server")
    with server.syncing():
        operator.revoke(leaked.id)
        _, new_key = operator.create("ben")
        until(lambda: {"ben"} == valid_tenants(deployment.copy_on("server").read_bytes()))

        lose_data()

        def check_keys() -> None:
            assert [False, True] == [accepts(server, leaked_key), accepts(server, new_key)]

        until(lambda: {"ben"} == deployment.valid_in_redis(), meanwhile=check_keys)
        check_keys()


def test_a_server_that_restarts_together_with_redis_keeps_its_keys(deployment: Deployment, checkpoint) -> None:
    operator = deployment.keyring("laptop")
    leaked, leaked_key = operator.create("anna")
    lose_data = checkpoint()
    operator.revoke(leaked.id)
    _, new_key = operator.create("ben")
    deployment.keyring("server")

    lose_data()
    without_a_copy = deployment.keyring("new server")
    assert not accepts(without_a_copy, new_key), "the control"

    for server in (deployment.keyring("server"), without_a_copy):
        assert [False, True] == [accepts(server, leaked_key), accepts(server, new_key)]


def test_a_forgotten_tenant_stays_forgotten_after_redis_loses_data(deployment: Deployment, checkpoint) -> None:
    entry, _ = deployment.keyring("first").create("anna")
    deployment.keyring("first").revoke(entry.id)
    lose_data = checkpoint()
    deployment.keyring("second").forget("anna")
    lose_data()
    for machine in ("first", "second", "first"):
        deployment.keyring(machine)
    assert "anna" not in deployment.copy_on("first").read_text() + deployment.redis.ask("HGET", *LOCATION)


def test_copies_merge_to_the_same_result_in_any_order() -> None:
    valid = KeyEntry(id="1", tenant="anna", hash="h", created_at=9)
    revoked = KeyEntry(id="1", tenant="anna", hash="h", created_at=9, revoked_at=5)
    forgotten = KeyEntry(id="1", tenant="(forgotten)", hash="", created_at=1, revoked_at=1)
    for copies in permutations([[], [valid], [revoked], [forgotten]]):
        assert [forgotten] == merge_entries(*copies)


def test_machines_may_create_keys_at_once_also_in_a_cluster(store_cluster: RedisServer, tmp_path: Path) -> None:
    deployment = Deployment(store_cluster, tmp_path, store_cluster.fresh_namespace())
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(lambda name: deployment.keyring(name).create(name), "abcdef"))
    assert set("abcdef") == {entry.tenant for entry in deployment.keyring("server").entries()}


def test_without_redis_local_revocations_apply_and_later_no_key_is_accepted(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key_file = FileKeyStorage(tmp_path / "ezthrottle.db.keys")
    leaked, leaked_key = Keyring(key_file).create("anna")
    _, key = Keyring(key_file).create("ben")
    server = deployment.keyring("server", key_file)
    with server.syncing():
        deployment.redis.kill()
        Keyring(key_file).revoke(leaked.id)
        until(lambda: not accepts(server, leaked_key))
        assert accepts(server, key)

        monkeypatch.setattr("ezthrottle_provider.keys.storage._MAX_STALE_S", 0.0)
        with pytest.raises(KeyStorageError):
            accepts(server, key)


def test_a_damaged_document_in_redis_is_not_taken_for_an_empty_one(deployment: Deployment) -> None:
    deployment.redis.ask("HSET", *LOCATION, "damaged")
    with pytest.raises(KeyStorageError, match="damaged"):
        deployment.keyring("server")


@pytest.mark.parametrize("fault", ["none", "open to all", "of another user", "damaged", "of another namespace"])
def test_only_a_private_copy_of_the_same_store_adds_keys(deployment: Deployment, fault: str) -> None:
    _, key = deployment.keyring("server").create("anna")
    deployment.redis.flush()
    copy = deployment.copy_on("server")
    assert key not in copy.read_text()
    if fault == "open to all":
        copy.chmod(0o666)
    elif fault == "of another user":
        if os.geteuid() != 0:
            pytest.skip("only root can give a file away")
        os.chown(copy, 12345, 12345)
    elif fault == "damaged":
        copy.write_text("[{")
    elif fault == "of another namespace":
        deployment.namespace = "other"
    assert (fault == "none") == bool(deployment.keyring("server").entries())


def test_a_server_that_cannot_write_its_copy_warns_once_and_uses_its_memory(deployment: Deployment, caplog) -> None:
    (deployment.folder / "server").write_text("not a folder")
    deployment.keyring("laptop").create("anna")
    with deployment.keyring("server").syncing():
        deployment.redis.flush()
        until(lambda: {"anna"} == deployment.valid_in_redis())
    assert 1 == caplog.text.count("set state_dir")


@pytest.mark.parametrize("kind", ["gateway", "job server on Redis", "job server on SQLite"])
def test_a_key_revoked_on_another_machine_stays_revoked_through_restarts(
    deployment: Deployment, destination: API, kind: str
) -> None:
    def keys(machine: str, *words: str) -> list[str]:
        with chdir(deployment.folder / machine):
            result = CliRunner().invoke(main, ["keys", *words])
        assert 0 == result.exit_code, result.output
        return result.stdout.split()

    def start() -> AbstractContextManager[Listening]:
        words = ["gateway", destination.url, "--keys"] if kind == "gateway" else ["serve"]
        port = unused_port()
        return listening(deployment.folder / "server", port, *EZTHROTTLE, *words, "--port", port)

    def statuses(server: Listening) -> list[int]:
        url = f"{server.url}/client/jobs"
        return [httpx.get(url, headers={"X-API-Key": key}, timeout=60).status_code for key in (leaked_key, new_key)]

    config = '[inbound]\nstate_dir = "."\n'
    if kind == "job server on Redis":
        config += f'[outbound]\nstore = "{deployment.redis.url}"\nplaintext = true\n'
    else:
        config += f'redis_url = "{deployment.redis.url}"\nsecret = "{"s" * 32}"\n'
    for machine in ("server", "laptop"):
        (deployment.folder / machine).mkdir()
        (deployment.folder / machine / "ezthrottle.toml").write_text(config)

    _, leaked_key, _, leaked_id = keys("server", "create", "anna")
    deployment.redis.ask("SAVE")
    _, new_key, _, _ = keys("server", "create", "ben")
    with start() as server:
        assert [200, 200] == statuses(server), "the control"
        keys("laptop", "revoke", leaked_id)
        until(lambda: [401, 200] == statuses(server))
        deployment.redis.restart()
        until(lambda: {"ben"} == deployment.valid_in_redis())
        assert [401, 200] == statuses(server)

    deployment.redis.restart()
    assert {"anna"} == deployment.valid_in_redis(), "the control"
    with start() as server:
        assert [401, 200] == statuses(server)
