"""Flask and Django in the servers that people use: nothing that a client, a view or a reload does leaks a slot."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from flask import Flask

from flask_ezthrottle import FairQueue
from testsupport.frameworks.site_servers import IDLE, TIMEOUT_S, Server, served
from testsupport.helpers import ROOT
from testsupport.marks import extended_except
from testsupport.redis_servers import RedisServer

pytestmark = pytest.mark.slow

FLASK = "tests.integrations.flask_site"
DJANGO = "tests.integrations.django_site"
GUNICORN = ["gunicorn", "--bind", "127.0.0.1:{port}"]
SERVERS = {
    "flask-gthread": [*GUNICORN, "--threads", "16", f"{FLASK}:app"],
    "flask-gevent": [*GUNICORN, "--worker-class", "gevent", f"{FLASK}:app"],
    "flask-waitress": ["waitress", "--listen", "127.0.0.1:{port}", "--threads", "16", f"{FLASK}:app"],
    "django-gthread": [*GUNICORN, "--threads", "16", f"{DJANGO}:wsgi()"],
    "django-uvicorn": ["uvicorn", "--port", "{port}", "--factory", f"{DJANGO}:asgi"],
}
# The server's name and its threads, as the provider finds them.
DETECTED = {
    "gthread": ["gunicorn (gthread)", 16],
    "gevent": ["gunicorn (gevent)", None],
    "waitress": ["waitress", 16],
    "uvicorn": ["uvicorn", None],
}
# The arguments of Python that run a framework's own command line.
COMMAND_LINES = {
    "flask": ["-m", "flask", "--app", FLASK],
    "django": ["-c", f"import {DJANGO}; from django.core import management; management.execute_from_command_line()"],
}


@pytest.fixture(scope="module", params=extended_except(SERVERS, "flask-gthread", "django-uvicorn"))
def server(request: pytest.FixtureRequest, shared_port: int) -> Iterator[Server]:
    _, _, kind = request.param.partition("-")
    with served(SERVERS[request.param], shared_port) as server:
        assert DETECTED[kind] == full_state(server)["server"]
        yield server


def full_state(server: Server) -> dict[str, object]:
    """Return everything that ``/state`` reports."""
    state: dict[str, object] = json.loads(server.request("/state")[2])
    return state


def test_requests_above_max_concurrent_wait_and_are_served(server: Server) -> None:
    with ThreadPoolExecutor(5) as pool, server.holding():
        responses = [pool.submit(server.request, "/work") for _ in range(5)]
        assert {"in_flight": 2, "waiting": 3} == server.wait_for_state(in_flight=2, waiting=3)
    assert [200] * 5 == [response.result()[0] for response in responses]
    assert IDLE == server.wait_for_state(**IDLE)


def test_streams_files_and_errors_release_their_slot(server: Server) -> None:
    with contextlib.ExitStack() as stack:
        with server.holding():
            stack.enter_context(server.open("/stream")).recv(1_000)
            assert 1 == server.state()["in_flight"]
        assert IDLE == server.wait_for_state(**IDLE)
    if f"{FLASK}:app" in server.process.args:
        assert server.request("/file")[2].startswith(b'"""A Flask app')
    status, headers, _ = server.request("/broken")
    assert 500 == status
    assert "x-ezthrottle-rps" in headers
    assert IDLE == server.wait_for_state(**IDLE)


@pytest.mark.parametrize("path", ["/work", "/stream"])
def test_disconnects_leak_no_slots(server: Server, path: str) -> None:
    with server.holding():
        connections = [server.open(path) for _ in range(6)]
        assert {"in_flight": 2, "waiting": 4} == server.wait_for_state(in_flight=2, waiting=4)
        for connection in connections:
            connection.close()
    assert IDLE == server.wait_for_state(**IDLE)


def test_client_that_disconnects_while_waiting_is_not_served(server: Server) -> None:
    before = full_state(server)["served"]
    with server.holding():
        running = [server.open("/work") for _ in range(2)]
        assert {"in_flight": 2, "waiting": 0} == server.wait_for_state(in_flight=2, waiting=0)
        waiting = [server.open("/work") for _ in range(4)]
        assert {"in_flight": 2, "waiting": 4} == server.wait_for_state(in_flight=2, waiting=4)
        server.give_up(waiting)
        assert {"in_flight": 2, "waiting": 0} == server.wait_for_state(in_flight=2, waiting=0)
    assert IDLE == server.wait_for_state(**IDLE)
    assert 2 == full_state(server)["served"] - before
    for connection in running:
        assert b"HTTP/1.1 200" == connection.recv(12)
        connection.close()


@pytest.mark.extended
def test_reload_starts_a_worker_with_an_empty_queue(free_port: int) -> None:
    with served([*SERVERS["flask-gthread"], "--graceful-timeout", "1"], free_port) as server:
        before = full_state(server)["process"]
        server.request("/hold")
        connections = [server.open("/work") for _ in range(6)]
        assert {"in_flight": 2, "waiting": 4} == server.wait_for_state(in_flight=2, waiting=4)
        server.process.send_signal(signal.SIGHUP)
        deadline = time.monotonic() + TIMEOUT_S
        while full_state(server)["process"] == before and time.monotonic() < deadline:
            time.sleep(0.05)
        assert IDLE == server.state()
        assert 200 == server.request("/work")[0]
        for connection in connections:
            connection.close()


@pytest.mark.extended
@pytest.mark.parametrize("framework", COMMAND_LINES)
def test_forked_workers_share_redis_and_appear_in_status(
    framework: str, free_port: int, store_server: RedisServer
) -> None:
    shared = {
        "EZTHROTTLE_REDIS_URL": store_server.url,
        "EZTHROTTLE_SECRET": "s" * 32,
        "EZTHROTTLE_NAMESPACE": store_server.fresh_namespace(),
    }
    with served([*SERVERS[f"{framework}-gthread"], "--preload", "--workers", "2"], free_port, **shared) as server:
        assert DETECTED["gthread"] == full_state(server)["server"]
        deadline = time.monotonic() + TIMEOUT_S
        processes: list[object] = []
        while len(processes) < 2 and time.monotonic() < deadline:
            for _ in range(10):
                server.request("/work")
            processes = status(framework, shared)["processes"]
        assert 2 == len(processes)


def status(framework: str, environment: dict[str, str]) -> dict[str, list[object]]:
    """What a framework's ``ezthrottle status --json`` prints."""
    command = [sys.executable, *COMMAND_LINES[framework], "ezthrottle", "status", "--json"]
    run = subprocess.run(command, cwd=ROOT, env={**os.environ, **environment}, capture_output=True, text=True)
    assert run.returncode in (0, 1), run.stderr
    found: dict[str, list[object]] = json.loads(run.stdout)
    return found


def test_status_command_uses_the_apps_redis_client(store_server: RedisServer) -> None:
    with redis.Redis.from_url(store_server.url) as client:
        app = Flask("api")
        FairQueue(app, redis=client, secret="s" * 32, namespace=store_server.fresh_namespace())
        done = app.test_cli_runner().invoke(args=["ezthrottle", "status", "--json"])
    assert (1, []) == (done.exit_code, json.loads(done.output)["processes"])  # no process has registered
