"""The worker treats an app as gunicorn's own workers do."""

import json
import signal
import subprocess

import httpx
import pytest

from tests.integrations.fair_worker.servers import Gunicorn, read_all, statuses
from testsupport.helpers import until
from testsupport.marks import extended_except
from testsupport.servers import EZTHROTTLE

SITE = "tests.integrations.fair_worker.other_sites"


@pytest.mark.parametrize("threads", extended_except([1, 4], 4))
@pytest.mark.parametrize("end", extended_except(["SIGTERM", "SIGHUP", "recycling"], "SIGTERM"))
def test_a_thread_that_a_view_starts_finishes(gunicorn, end, threads):
    recycles = ["--max-requests", 1] if end == "recycling" else []
    server = gunicorn("--threads", threads, *recycles, site=SITE, app="shop")
    assert 200 == server.get("/mail").status
    if not recycles:
        server.master.send_signal(getattr(signal, end))
    until(lambda: "Worker exiting" in server.log)
    server.release()
    until(lambda: ["mail"] == server.lines("sent"))


def test_a_retired_worker_with_a_stream_is_replaced_after_the_graceful_timeout(gunicorn):
    options = ["--threads", 2, "--max-requests", 2, "--graceful-timeout", 1, "--timeout", 0]
    server = gunicorn(*options, site=SITE, app="shop")
    stream = server.send("/stream")
    assert stream.recv(1)
    assert [200] * 3 == [server.get("/").status for _ in range(3)]
    assert b"tick" in read_all(stream)
    assert "outlasted --graceful-timeout" in server.log


PATCHES = [{"thread": False, "select": False}, {"thread": False}, {}]


@pytest.mark.parametrize("preload", extended_except(["", "--preload"], ""))
@pytest.mark.parametrize("patches", extended_except(PATCHES, PATCHES[0]), ids=str)
def test_what_gevent_has_patched_does_no_harm(gunicorn, patches, preload):
    server = gunicorn("--threads", 4, *preload.split(), site=SITE, app="shop", env={"PATCHES": json.dumps(patches)})
    assert [200] * 12 == statuses([server.send("/") for _ in range(12)])
    assert "greenlet.error" not in server.log and "cannot run its dispatcher" not in server.log


def test_a_config_ends_with_the_last_worker_that_has_it(gunicorn):
    server = gunicorn(site=SITE, app="shop", tiers={"unverified": {"rps": 0.01}}, max_wait=600)
    assert 200 == server.get("/").status
    waiting = server.send("/")
    (server.folder / "rolled back").touch()
    server.master.send_signal(signal.SIGHUP)
    assert [200] * 4 == statuses([waiting, *(server.send("/") for _ in range(3))])


def test_an_agent_that_instruments_the_app_leaves_the_dispatcher_alone(gunicorn, tmp_path, monkeypatch):
    agent = "import sys\nwith open('instrumented', 'a') as file:\n    print(*sys.orig_argv, file=file)\n"
    (tmp_path / "sitecustomize.py").write_text(agent)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    server = gunicorn(site=SITE, app="shop")
    assert (200, 1) == (server.get("/").status, len(server.dispatchers()))
    assert "gunicorn" in server.lines("instrumented")
    assert "gunicorn_ezthrottle.dispatcher" not in server.lines("instrumented")


@pytest.mark.parametrize("app", extended_except(["starlette", "function"], "starlette"))
def test_an_asgi_app_is_refused(tmp_path, app):
    server = Gunicorn(tmp_path, "--timeout", 60, site=SITE, app=app)
    try:
        assert server.master.wait(60)
    finally:
        server.stop()
    assert "this is an ASGI app. Start it with -k uvicorn_worker.UvicornWorker" in server.log


def test_cleartext_http2_falls_back(gunicorn):
    server = gunicorn("--http-protocols", "h2,h1", "--http2-cleartext", "prior-knowledge", site=SITE, app="shop")
    with httpx.Client(http1=False, http2=True, trust_env=False, timeout=30) as client:
        response = client.get(f"http://127.0.0.1:{server.port}/")
    assert (200, "HTTP/2") == (response.status_code, response.http_version)
    assert "cannot read HTTP/2" in server.log


def test_status_has_one_row_for_the_server(gunicorn, store_server):
    shared = {"redis_url": store_server.url, "namespace": store_server.fresh_namespace()}
    server = gunicorn("--workers", 2, trust_keys=True, secret="s" * 32, **shared)
    held = server.hold(2)
    command = [*EZTHROTTLE, "status", "--json", "--redis-url", shared["redis_url"], "--namespace", shared["namespace"]]

    def rows():
        status = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)
        return [(row["slots"], row["in_flight"]) for row in status["processes"]], status["customers"]

    until(lambda: [(2, 2)] == (found := rows())[0] and [2] == [row["in_flight"] for row in found[1]])
    server.release()
    assert [200, 200] == statuses(held)
