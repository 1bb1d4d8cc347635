"""The worker count in each real server, while workers are replaced, and under an unknown launcher."""

import http.client
import re
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.inbound.servers.server_harness import Server

pytestmark = pytest.mark.slow

Start = Callable[[str], Server]

_GUNICORN = "gunicorn --bind unix:web --threads 4 --graceful-timeout 5 --no-control-socket worker_count_site"
SERVERS = {
    "gunicorn": f"{_GUNICORN}:wsgi --workers",
    "gunicorn with preload": f"{_GUNICORN}:wsgi --preload --workers",
    "gunicorn gevent": f"{_GUNICORN}:wsgi -k gevent --workers",
    "gunicorn asgi": f"{_GUNICORN}:asgi -k asgi --workers",
    "gunicorn with uvicorn's worker": f"{_GUNICORN}:asgi -k uvicorn_worker.UvicornWorker --workers",
    "uvicorn": "uvicorn worker_count_site:asgi --uds web --workers",
    "hypercorn": "hypercorn worker_count_site:asgi --bind unix:web --workers",
    "hypercorn on uvloop": "hypercorn worker_count_site:asgi --bind unix:web --worker-class uvloop --workers",
    "hypercorn on trio": "hypercorn worker_count_site:asgi --bind unix:web --worker-class trio --workers",
    "granian": "granian worker_count_site:asgi --interface asgi --uds web --workers",
    "granian wsgi": "granian worker_count_site:wsgi --interface wsgi --uds web --workers",
    "granian without fork": "launchers.granian worker_count_site:asgi --interface asgi --uds web --workers",
}
SINGLE_PROCESS = {
    "daphne": "daphne worker_count_site:asgi -u web",
    "waitress": "waitress --unix-socket=web worker_count_site:wsgi",
    "hypercorn without workers": "hypercorn worker_count_site:asgi --bind unix:web --workers 0",
    "uvicorn with reload": "uvicorn worker_count_site:asgi --uds web --reload",  # which ignores WEB_CONCURRENCY
}


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start a server from its command; it has ended after the test."""
    servers: list[Server] = []

    def begin(command: str) -> Server:
        servers.append(Server("web", command, tmp_path))
        servers[-1].start()
        return servers[-1]

    yield begin
    for server in servers:
        server.kill()


def pid_and_count(server: Server) -> tuple[int, int]:
    """Return the pid of the worker that responds, and its worker count; two zeros if it has just ended."""
    connection = server.connection()
    try:
        status, body = connection.fetch()
    except OSError, http.client.HTTPException:
        return 0, 0
    finally:
        connection.close()
    assert 200 == status, body
    process, number = map(int, body.split())
    return process, number


def booted(server: Server) -> set[int]:
    """Return the processes that gunicorn has started."""
    return set(map(int, re.findall(r"Booting worker with pid: (\d+)", server.log)))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "workers"), [*((kind, 2) for kind in SERVERS), ("uvicorn", 1), ("hypercorn", 1), ("granian", 1)]
)
def test_worker_count_is_detected(kind: str, workers: int, start: Start) -> None:
    server = start(f"{SERVERS[kind]} {workers}")
    assert workers == pid_and_count(server)[1]
    assert "W033" not in server.log


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "warns"), [("granian wsgi", True), ("granian", False)])
def test_granian_with_threads_says_that_its_wait_cannot_be_measured(kind: str, warns: bool, start: Start) -> None:
    server = start(f"{SERVERS[kind]} 1 --blocking-threads {4 if warns else 1}")
    pid_and_count(server)
    assert warns == ("W023" in server.log)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["gunicorn", "uvicorn"])
def test_worker_count_follows_web_concurrency_if_the_server_does(
    kind: str, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WEB_CONCURRENCY", "2")
    assert 2 == pid_and_count(start(SERVERS[kind].removesuffix(" --workers")))[1]


@pytest.mark.extended
@pytest.mark.parametrize("kind", SINGLE_PROCESS)
def test_single_process_server_ignores_web_concurrency(
    kind: str, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WEB_CONCURRENCY", "3")
    server = start(SINGLE_PROCESS[kind])
    assert 1 == pid_and_count(server)[1]
    assert "W033" not in server.log


@pytest.mark.extended
def test_worker_count_is_stable_while_gunicorn_replaces_workers(start: Start) -> None:
    server = start(f"{SERVERS['gunicorn']} 2")
    server.wait_for(lambda: len(booted(server)) == 2)
    old = booted(server)
    counts = dict([pid_and_count(server)])
    server.process.send_signal(signal.SIGHUP)  # two new ones begin before the old ones end

    def is_served_by_new_worker() -> bool:
        process, number = pid_and_count(server)
        counts[process] = number
        return process not in {0, *old}

    server.wait_for(is_served_by_new_worker)
    assert {2} == {number for process, number in counts.items() if process}


@pytest.mark.extended
def test_worker_added_by_sigttin_has_the_new_count(start: Start) -> None:
    server = start(f"{SERVERS['gunicorn']} 1")
    assert 1 == pid_and_count(server)[1]
    server.process.send_signal(signal.SIGTTIN)
    server.wait_for(lambda: pid_and_count(server)[1] == 2)


@pytest.mark.parametrize("way", ["fork", pytest.param("spawn", marks=pytest.mark.extended)])
def test_unknown_launcher_warns_once_per_process_and_assumes_one_worker(way: str, start: Start) -> None:
    server = start(f"launchers.custom {way}")
    assert 1 == pid_and_count(server)[1]
    server.wait_for(lambda: server.log.count("INFO:ezthrottle_provider:W033: ") == 3)


@pytest.mark.extended
@pytest.mark.parametrize("way", ["fork", "spawn"])
def test_unknown_launcher_falls_back_to_web_concurrency(
    way: str, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WEB_CONCURRENCY", "3")
    server = start(f"launchers.custom {way}")
    assert 3 == pid_and_count(server)[1]
    assert "W033" not in server.log
