"""The server's dashboard is for the operator only."""

from pathlib import Path

from starlette.testclient import TestClient

from ezthrottle_provider.job_server.app import make_app
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage
from testsupport.outbound.job_server import Servers


def test_the_dashboard_is_closed_to_this_machine_and_to_tenants(servers: Servers, keyring: Keyring) -> None:
    client = servers("")
    _, key = keyring.create("acme")
    assert 401 == client.get("/-/queue/").status_code
    assert 401 == client.get("/-/queue/", headers={"authorization": f"Bearer {key}"}).status_code, "a tenant's key"


def test_the_operators_key_and_the_token_open_the_dashboard(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("EZTHROTTLE_PAGE_TOKEN", "t" * 16)
    keyring = Keyring(FileKeyStorage(tmp_path / "keys"), own="mine")
    _, tenants_key = keyring.create("acme")
    with TestClient(make_app(keyring, store=f"sqlite:///{tmp_path}/a")) as client:
        keys = ("", "t" * 16, tenants_key, "mine")
        assert [403, 200, 403, 200] == [client.post("/-/queue/login", data={"key": key}).status_code for key in keys]
