"""An orderly stop loses no usage: on each server, with each store, however its workers end."""

import http.client
import signal
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing, suppress
from typing import NamedTuple

import pytest

from ezthrottle_provider import Customer, Provider, WSGIFairQueue
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from tests.inbound.servers.server_harness import Server
from testsupport.helpers import ROOT, unused_port
from testsupport.inbound.usage_rows import read_file, read_redis

SECRET = "only for this test, and long enough"
REQUESTS = 10


class Kind(NamedTuple):
    interface: str
    command: str
    recycles: str | None = "--max-requests 7"  # the options with which it replaces its workers; None if it cannot
    reloads: str | None = ""  # those with which SIGHUP does that
    stop: signal.Signals = signal.SIGTERM


def gunicorn(app, options):
    return Kind(app, f"gunicorn billing_site:app --bind unix:web {options}")


def uvicorn(app):
    # By default it gives up on a new worker that a busy machine takes five seconds to start. But it also waits out
    # this time for each worker that exits during a check.
    workers = "--workers 2 --timeout-worker-healthcheck 20"
    return Kind(app, "uvicorn billing_site:app --uds web", f"{workers} --limit-max-requests 7", workers)


SERVERS = {
    "uvicorn": uvicorn("asgi"),
    "uvicorn with a lifespan": uvicorn("lifespan"),
    "hypercorn": Kind("asgi", "hypercorn billing_site:app --bind unix:web"),
    # It lets a worker live for at least a minute.
    "granian": Kind("asgi", "granian billing_site:app --interface asginl --uds web", recycles=None),
    "granian with WSGI": Kind("wsgi", "granian billing_site:app --interface wsgi --uds web", recycles=None),
    "daphne": Kind("asgi", "daphne billing_site:app -u web", None, None),
    "waitress": Kind("wsgi", "waitress --unix-socket web billing_site:app", None, None, signal.SIGINT),
    "gunicorn": gunicorn("wsgi", ""),
    "gunicorn with preload": gunicorn("wsgi", "--preload"),
    "gunicorn with threads": gunicorn("wsgi", "--threads 4"),
    "gunicorn with gevent": gunicorn("wsgi", "-k gevent"),
    "gunicorn with ASGI": gunicorn("asgi", "-k asgi"),
    "gunicorn with uvicorn": gunicorn("asgi", "-k uvicorn_worker.UvicornWorker"),
    "FairWorker": gunicorn("wsgi", "-k gunicorn_ezthrottle.FairWorker"),
    "FairWorker with threads": gunicorn("wsgi", "-k gunicorn_ezthrottle.FairWorker --threads 4"),
}
QUICK = {("uvicorn", "file", "TERM"), ("granian", "Redis", "TERM"), ("FairWorker with threads", "Redis", "recycling")}


def table():
    for name, kind in SERVERS.items():
        for end, options in {"TERM": "", "reload": kind.reloads, "recycling": kind.recycles}.items():
            for store in ("file", "Redis", "both") if options is not None else ():
                marks = () if (name, store, end) in QUICK else pytest.mark.extended
                command = f"{kind.command} {options}"
                yield pytest.param(command, kind, store, end, marks=marks, id=f"{name}-{store}-{end}")


@pytest.mark.slow
@pytest.mark.parametrize(("command", "kind", "store", "end"), list(table()))
def test_the_usage_equals_the_responses(tmp_path, store_server, monkeypatch, command, kind, store, end):
    monkeypatch.setenv("INTERFACE", kind.interface)
    server = Server(command, command, tmp_path)
    names = KeyNames(store_server.fresh_namespace())
    in_redis = f'redis_url = "{store_server.url}"\nnamespace = "{names.namespace}"'
    in_file = 'usage_db = "usage.db"'
    stored = {"file": in_file, "Redis": in_redis, "both": f"{in_file}\n{in_redis}"}[store]
    config = tmp_path / "ezthrottle.toml"
    config.write_text(f'[inbound]\n{stored}\nsecret = "{SECRET}"\ntiers.default.quota = "100000/year"\n')
    workers = []  # of each response

    def ask():
        # While its workers are replaced, a server may refuse or drop a connection that it has not read.
        with closing(server.connection()) as connection, suppress(OSError, http.client.HTTPException):
            connection.request("GET", "/", headers={"x-api-key": "key", "connection": "close"})
            response = connection.getresponse()
            if response.status == 200:
                workers.append(response.read())

    server.start()
    try:
        server.wait_for(lambda: ask() or len(workers) >= REQUESTS)
        earlier = set(workers[: 1 if end == "recycling" else None])
        if end == "reload":
            server.process.send_signal(signal.SIGHUP)
        if end != "TERM":
            server.wait_for(lambda: ask() or len(set(workers)) > (2 if "--workers 2" in command else len(earlier)))
        server.process.send_signal(kind.stop)
        server.wait_for(lambda: server.ended)
    finally:
        server.kill()

    if store == "file":
        counted = sum(row.requests for row in read_file(tmp_path / "usage.db"))
    elif store == "both":
        with closing(RedisClient(store_server.url, None, names=names, timeout_s=20)) as client:
            counted = sum(row.requests for row in read_redis(client, names))
    else:
        with closing(Provider(config)) as script:
            counted = script.usage("acme")[0].used
    assert len(workers) == counted, server.log


def serve(provider, keys):
    def app(environ, start_response):
        start_response("200 OK", [])
        return [b""]

    queue = WSGIFairQueue(app, provider=provider)
    for key in keys:
        environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_X_API_KEY": key, "REMOTE_ADDR": "192.0.2.1"}
        queue(environ, lambda *arguments: None).close()


def shared(url, **options):
    tiers = {"default": {"quota": "9/year"}}
    return Provider(redis_url=url, secret=SECRET, resolve=Customer, tiers=tiers, **options)


SCRIPT = """
import sys
from ezthrottle_provider import Customer, Provider
from tests.inbound.servers.test_stops import serve

provider = Provider(usage_db=sys.argv[1], resolve=Customer)
serve(provider, ["acme"] * 60)
"""


@pytest.mark.slow
def test_counts_are_written_at_exit_without_close(tmp_path):
    subprocess.run([sys.executable, "-c", SCRIPT, tmp_path / "usage.db"], cwd=ROOT, check=True)
    assert [60] == [row.requests for row in read_file(tmp_path / "usage.db")]


def test_usage_that_cannot_be_sent_is_logged(caplog):
    worker = shared(f"redis://127.0.0.1:{unused_port()}")
    serve(worker, ["acme"])
    worker.close()
    assert "the last usage of this worker is not recorded, because it cannot use Redis" in caplog.text


def test_the_last_write_waits_longer_for_other_workers(tmp_path):
    path = tmp_path / "usage.db"
    worker = Provider(usage_db=str(path), resolve=Customer)
    serve(worker, ["acme"])
    worker.runtime.accounting.quotas.ledger.flush()
    serve(worker, ["acme"])
    with closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as other:
        other.execute("BEGIN IMMEDIATE")
        commit = threading.Timer(1.5, other.execute, ["COMMIT"])
        commit.start()
        worker.close()
        commit.join()
    assert [2] == [row.requests for row in read_file(path)]
