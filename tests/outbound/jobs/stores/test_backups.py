"""Backups: complete while jobs are submitted, and restored without repeating requests or losing the API keys."""

import threading
from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from ezthrottle_provider.errors import StoreInUseError
from ezthrottle_provider.job_server.app import make_app
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.stores.sqlite.backup import back_up, restore
from ezthrottle_provider.outbound.jobs.stores.sqlite.store import SQLiteStore
from testsupport.outbound.fake_api import API
from testsupport.outbound.job_server import serving

pytestmark = pytest.mark.slow


def ezthrottle(*arguments: str) -> str:
    done = CliRunner().invoke(main, arguments)
    assert done.exit_code == 0, done.output
    return done.output


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_backup_during_submissions_contains_every_earlier_job(folder: Path) -> None:
    accepted: list[str] = []
    with EZThrottle(store="sqlite:///jobs.db", idle=True) as client:
        stop = threading.Event()

        def submit() -> None:
            while not stop.is_set():
                accepted.append(client.submit_job(url="https://api.example.com")["job_id"])

        thread = threading.Thread(target=submit)
        thread.start()
        while len(accepted) < 100:
            stop.wait(0.001)
        before = set(accepted)
        ezthrottle("backup", "--store", "sqlite:///jobs.db", "copy.db")
        stop.set()
        thread.join()
    assert (folder / "copy.db").stat().st_mode & 0o777 == 0o600
    ezthrottle("restore", "--store", "sqlite:///new.db", "copy.db")
    with EZThrottle(store="sqlite:///new.db", idle=True) as client:
        assert before <= {one.job_id for one in client.list(limit=100_000)}


def test_restored_jobs_are_on_hold_until_released(folder: Path, destination: API) -> None:
    with EZThrottle(store="sqlite:///jobs.db", idle=True) as client:
        first, second, third = (
            client.submit_job(url=f"{destination.url}/{n}", retry_at=1 if n else None)["job_id"] for n in range(3)
        )
    ezthrottle("backup", "--store", "sqlite:///jobs.db", "copy.db")
    output = ezthrottle("restore", "--store", "sqlite:///new.db", "copy.db")
    assert "3 jobs held until `ezthrottle jobs release --store sqlite:///new.db`" in output
    with EZThrottle(store="sqlite:///new.db", allow_private=True, rps=1000) as client:
        assert client.queue_and_wait(f"{destination.url}/new", timeout=10).status_code == 200
        assert client.cancel(third)
        assert "1 job released" in ezthrottle("jobs", "release", "--store", "sqlite:///new.db", second)
        assert client.wait(second, timeout=10).status_code == 200
        assert client.status(first).status == "queued"
        assert "1 job released" in ezthrottle("jobs", "release", "--store", "sqlite:///new.db")
        assert client.wait(first, timeout=10).status_code == 200
    assert destination.paths == ["/new", "/1", "/0"]


@pytest.mark.parametrize("how", ["restored", "put in place"])
def test_restored_server_requires_the_same_api_keys(folder: Path, how: str) -> None:
    EZThrottle(store="sqlite:///jobs.db", idle=True).close()
    _, key = Keyring(FileKeyStorage(folder / "jobs.db.keys")).create("acme")
    ezthrottle("backup", "--store", "sqlite:///jobs.db", "copy.db")
    if how == "restored":
        ezthrottle("restore", "--store", "sqlite:///new.db", "copy.db")
    else:
        (folder / "copy.db").rename(folder / "new.db")
    with serving(make_app(Keyring(FileKeyStorage(folder / "new.db.keys")), store="sqlite:///new.db")) as url:
        assert httpx.get(f"{url}/client/jobs").status_code == 401
        assert httpx.get(f"{url}/client/jobs", headers={"X-API-Key": key}).status_code == 200


def test_no_engine_can_open_a_store_while_it_is_restored(folder: Path) -> None:
    EZThrottle(store="sqlite:///jobs.db", idle=True).close()
    back_up(folder / "jobs.db", folder / "copy.db", b"")

    def open_too_soon(_: bytes | None) -> None:
        with pytest.raises(StoreInUseError):
            SQLiteStore(folder / "new.db").close()

    restore(folder / "copy.db", folder / "new.db", open_too_soon)
    SQLiteStore(folder / "new.db").close()


def test_backup_and_restore_overwrite_no_file(folder: Path) -> None:
    EZThrottle(store="sqlite:///jobs.db", idle=True).close()
    ezthrottle("backup", "--store", "sqlite:///jobs.db", "copy.db")
    contents = (folder / "copy.db").read_bytes(), (folder / "jobs.db").read_bytes()
    for arguments in (
        ("backup", "--store", "sqlite:///jobs.db", "copy.db"),
        ("restore", "--store", "sqlite:///jobs.db", "copy.db"),
        ("backup", "--store", "sqlite:///none.db", "other.db"),
        ("restore", "--store", "sqlite:///other.db", __file__),
    ):
        done = CliRunner().invoke(main, arguments)
        assert done.exit_code == 2, arguments
    assert contents == ((folder / "copy.db").read_bytes(), (folder / "jobs.db").read_bytes())
    assert not (folder / "other.db").exists()
    assert not (folder / "other.db.keys").exists()
