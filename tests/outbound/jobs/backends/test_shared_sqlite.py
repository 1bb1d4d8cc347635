"""Several processes share one SQLite store: the owner runs the engine, and a peer takes over when it exits."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.errors import ServerUnreachableError, StoreInUseError
from ezthrottle_provider.outbound.jobs.backends.local_sockets import handover_socket_of, peer_socket_of
from ezthrottle_provider.outbound.jobs.backends.shared_sqlite import StorePeer
from tests.outbound.jobs.backends.blocked_calls import assert_close_ends_blocked_calls, in_threads
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, respond_when
from testsupport.outbound.fixtures import Clients

pytestmark = pytest.mark.slow

WORKER = """
import sys, time
from ezthrottle_provider import EZThrottle
store, url, name = sys.argv[1:]
with EZThrottle(store="sqlite:///" + store, allow_private=True, rps=200) as client:
    print("ready", flush=True)
    for line in sys.stdin:
        job = client.submit_job(url=f"{url}/{name}/{line.strip()}")
        print(job["job_id"], flush=True)
"""

GUNICORN = """
import os
from ezthrottle_provider import EZThrottle

clients = {}

def app(environ, start_response):
    pid = os.getpid()
    if pid not in clients:
        clients[pid] = EZThrottle(store="sqlite:///%(store)s", allow_private=True, rps=500)
    job = clients[pid].submit_job(url="%(url)s" + environ["PATH_INFO"])
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [f"{pid} {job['job_id']}".encode()]
"""


def test_a_second_client_uses_the_engine_of_the_first(client: EZThrottle, clients: Clients, destination: API) -> None:
    second = clients()
    job = second.submit_job(url=f"{destination.url}/second")
    assert second.wait(job["job_id"], timeout=10).ok
    assert "completed" == client.status(job["job_id"]).status
    socket_paths = [path for path in Path(client.store_path).parent.iterdir() if path.is_socket()]
    assert all(0o600 == socket_path.stat().st_mode & 0o777 for socket_path in socket_paths)


def test_peer_takes_over_when_the_owner_closes(clients: Clients, destination: API) -> None:
    first, second, third = clients(), clients(), clients()
    waiting = second.submit_job(url=destination.url, retry_at=int(time.time() * 1000) + 500)
    first.close()
    assert second.wait(waiting["job_id"], timeout=10).ok
    second.close()
    assert third.queue_and_wait(destination.url, timeout=10).ok


def test_close_of_peer_ends_its_blocked_calls_and_keeps_its_jobs(
    client: EZThrottle, clients: Clients, destination: API
) -> None:
    assert_close_ends_blocked_calls(clients(), destination)
    assert 2 == client.waiting


def test_wait_in_peer_survives_close_of_the_owner(
    clients: Clients, destination: API, caplog: pytest.LogCaptureFixture
) -> None:
    owner, second = clients(grace=0), clients()
    destination.always = respond_when(lambda: False)
    job_id = second.submit_job(url=destination.url)["job_id"]
    with in_threads(lambda: second.wait(job_id)) as (waits,):
        until(lambda: owner._backend.engine.events.has_listener(job_id) and destination.calls)  # type: ignore[union-attr]
        destination.always = None
        owner.close()
        assert waits.result(60).ok
    assert_close_ends_blocked_calls(second, destination)
    assert [] == [record.name for record in caplog.records if record.name.startswith("uvicorn")]


def test_peer_rejects_socket_owned_by_another_os_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = tmp_path / ("long" * 30) / "jobs.db"
    store.parent.mkdir()
    with tempfile.TemporaryDirectory() as shared:
        monkeypatch.setattr(tempfile, "tempdir", shared)
        with EZThrottle(store=f"sqlite:///{store}"):
            [socket_path] = Path(shared).iterdir()
            StorePeer(store, config=None, idle=True).close(0.0)
            if os.getuid() != 0:
                pytest.skip("only root can give files to others")
            os.chown(socket_path, 12345, -1)
            with pytest.raises(ServerUnreachableError, match="PermissionError"):
                StorePeer(store, config=None, idle=True)


def test_store_opens_when_temp_folder_is_too_long_for_a_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / ("long" * 30)
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    with EZThrottle(store=f"sqlite:///{folder}/jobs.db"):
        StorePeer(folder / "jobs.db", config=None, idle=True).close(0.0)


@pytest.mark.timed
def test_no_job_is_lost_when_the_owner_is_killed(tmp_path: Path, destination: API) -> None:
    def start(name: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", WORKER, str(tmp_path / "jobs.db"), destination.url, name]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert process.stdout is not None
        assert "ready\n" == process.stdout.readline()
        return process

    def submit(process: subprocess.Popen[str], what: str) -> str:
        assert process.stdin is not None and process.stdout is not None
        print(what, file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    workers = [start(name) for name in "abcd"]
    try:
        job_ids = [submit(worker, str(number)) for number in range(20) for worker in workers]
        # The owner is killed first, and then all but one worker, whichever has taken over.
        for ended in (workers[:1], workers[1:3]):
            for worker in ended:
                worker.kill()
            killed = time.monotonic()
            job_ids.append(submit(workers[-1], f"after-{len(ended)}"))
            while not any(call.at > killed for call in destination.calls):
                time.sleep(0.01)
            # The documented takeover time is two seconds.
            assert time.monotonic() - killed < 4.0
        assert len(job_ids) == len(set(job_ids))
        until(lambda: len(set(destination.paths)) == len(job_ids))
    finally:
        for worker in workers:
            worker.kill()
            worker.communicate()


@pytest.mark.extended
def test_the_workers_of_a_web_server_share_one_file(tmp_path: Path, destination: API) -> None:
    import httpx

    (tmp_path / "web.py").write_text(GUNICORN % {"store": tmp_path / "jobs.db", "url": destination.url})
    listening = tmp_path / "web.sock"
    command = [sys.executable, "-m", "gunicorn", "web:app", "--workers", "4", "--bind", f"unix:{listening}"]
    server = subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.DEVNULL)
    try:
        until(listening.exists)
        job_ids: dict[str, str] = {}
        pids: list[int] = []
        with httpx.Client(transport=httpx.HTTPTransport(uds=str(listening)), timeout=20) as client:
            for number in range(60):
                pid, job_id = client.get(f"http://x/{number}", headers={"Connection": "close"}).text.split()
                job_ids[str(number)] = job_id
                if int(pid) not in pids:
                    pids.append(int(pid))
                if number == 30:
                    os.kill(pids[0], signal.SIGKILL)
        assert 60 == len(set(job_ids.values()))
        until(lambda: 60 == len(set(destination.paths)))
    finally:
        server.terminate()
        server.wait(20)


def test_client_created_beside_unresponsive_owner_takes_over_later(clients: Clients, destination: API) -> None:
    owner = clients(idle=True)
    owner.submit_job(url=destination.url)
    successor = clients()
    owner.close()
    until(lambda: destination.calls)
    assert not successor.stands_by


def test_peer_with_other_settings_than_the_owner_submits_nothing(clients: Clients, destination: API) -> None:
    same = {"encryption_key": "k" * 32, "destinations": {"a.example": {"judge": lambda response: None}}}
    for options in (same, same, {"encryption_key": "k" * 32, "rps": 2, "grace": 25}):
        assert clients(**options).queue_and_wait(destination.url, timeout=60).ok
    other = clients(encryption_key="k" * 32, rps=1, destinations={"a.example": {"budget": ["5/hour"]}})
    with pytest.raises(StoreInUseError, match=r"its own rps, destinations\.a\.example\.budget,"):
        other.submit_job(url=destination.url)
    assert 3 == len(destination.calls)


@pytest.mark.parametrize(
    "protection",
    [
        {"encryption_key": "k" * 32},
        {"webhook_secret": "s" * 32},
        {"allow_hosts": ["a.example"]},
        {"deny_hosts": ["a.example"]},
        {"allow_private": False},
    ],
    ids=lambda options: next(iter(options)),
)
def test_peer_submits_nothing_while_owner_lacks_its_security_setting(
    clients: Clients, destination: API, protection: dict[str, object], caplog: pytest.LogCaptureFixture
) -> None:
    owner, second = clients(), clients(**protection)
    peer = second._backend
    assert isinstance(peer, StorePeer)
    peer.retry_timeout_s = 0.0
    with pytest.raises(StoreInUseError, match=next(iter(protection))):
        second.submit_job(url=destination.url)
    assert ([], False) == (owner.list(), "kkkk" in caplog.text or "ssss" in caplog.text)
    peer.retry_timeout_s = 60.0
    owner.close()
    assert "queued" == second.submit_job(url=destination.url)["status"]


def test_the_settings_of_each_new_owner_are_compared(clients: Clients, destination: API) -> None:
    first, peer = clients(encryption_key="k" * 32), clients(encryption_key="k" * 32, idle=True)
    store = Path(first.store_path)
    first.close()
    clients()
    # The idle peer may own the store for a moment, until it has handed it over.
    until(lambda: peer_socket_of(store).exists() and not handover_socket_of(store).exists())
    peer._backend.target.retry_timeout_s = 0.5  # type: ignore[union-attr]
    with pytest.raises(StoreInUseError, match="encryption_key"):
        peer.submit_job(url=destination.url)
