"""Every ASGI and WSGI server with the fair queue, from its start to its end.

The servers listen on unix sockets, where a request has no client address, only what the proxy in front says.
"""

import http.client
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.inbound.servers.server_harness import CONFIG_ERROR, LARGE, Connection, Server
from testsupport.inbound.usage_rows import read_file

pytestmark = [pytest.mark.slow, pytest.mark.extended]

# All but daphne let requests end for this long. gunicorn needs it for idle connections, too.
GRACE_S = 5
_GUNICORN = f"gunicorn asgi_site:app --bind unix:web --graceful-timeout {GRACE_S}"
_UVICORN = f"uvicorn asgi_site:app --uds web --timeout-graceful-shutdown {GRACE_S}"
_HYPERCORN = f"hypercorn asgi_site:app --bind unix:web --graceful-timeout {GRACE_S}"
ASGI = {
    "uvicorn": f"{_UVICORN} --http httptools",
    "uvicorn without lifespan": f"{_UVICORN} --http h11 --lifespan off",
    "hypercorn": _HYPERCORN,
    "hypercorn on trio": f"{_HYPERCORN} --worker-class trio",
    "granian": f"granian asgi_site:app --interface asgi --uds web --workers-kill-timeout {GRACE_S}",
    "daphne": "daphne asgi_site:app -u web",
    "gunicorn with uvicorn's worker": f"{_GUNICORN} -k uvicorn_worker.UvicornWorker",
    "gunicorn": f"{_GUNICORN} -k asgi",
}
_WSGI_GUNICORN = f"gunicorn wsgi_site:app --bind unix:web --graceful-timeout {GRACE_S} --no-control-socket"
WSGI = {
    "gunicorn sync": _WSGI_GUNICORN,
    "gunicorn gthread": f"{_WSGI_GUNICORN} --threads 8",
    "gunicorn gevent": f"{_WSGI_GUNICORN} -k gevent",
    "waitress": "waitress --unix-socket=web --threads=8 --no-clear-untrusted-proxy-headers wsgi_site:app",
}
SERVERS = ASGI | WSGI
on_asgi = pytest.mark.parametrize("server", ASGI, indirect=True)
on_wsgi = pytest.mark.parametrize("server", WSGI, indirect=True)

WITHOUT_LIFESPAN = {"uvicorn without lifespan", "daphne"}
WITHOUT_DISCONNECTS = {"hypercorn on trio", "granian"}  # only their ``receive`` reports one
ONE_PROCESS = {"uvicorn", "uvicorn without lifespan", "daphne"}  # SIGHUP reaches the process with the app


@pytest.fixture(params=SERVERS)
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Server]:
    """A server that is not started yet."""
    server = Server(request.param, SERVERS[request.param], tmp_path)
    yield server
    if hasattr(server, "process"):
        server.kill()


def begin_slow_requests(server: Server) -> list[Connection]:
    """Send one that runs, and if the server has a further thread, one that waits."""
    server.start()
    assert 200 == server.connection().fetch()[0]
    has_threads = server.kind in WSGI and server.kind != "gunicorn sync"
    return [server.send("/slow") for _ in range(2 if has_threads else 1)]


def header_families(server: Server) -> set[str]:
    connection = server.connection()
    try:
        connection.fetch()
    except OSError, http.client.HTTPException:  # its worker has just ended
        return set()
    return connection.families


def test_config_error_fails_startup_or_the_first_request(server: Server) -> None:
    server.configure(error=CONFIG_ERROR)
    server.start()
    if server.kind in WITHOUT_LIFESPAN:
        status, body = server.connection().fetch()
        assert 500 == status
        assert b"max_concurent" in body
        server.wait_for(lambda: "max_concurent" in server.log)
        assert not server.ended
    else:
        server.wait_for(lambda: server.ended)
        assert "max_concurent" in server.log


def test_quotas_are_per_caller_and_keep_alive_survives_rejections_and_files(server: Server) -> None:
    server.start()
    connection = server.connection()
    connection.connect()
    kept = connection.sock
    assert [200] * 3 == [connection.fetch()[0] for _ in range(3)]
    assert (429, b"") == connection.fetch(method="HEAD")
    status, body = connection.fetch()
    assert (429, b"{") == (status, body[:1])
    assert (kept is connection.sock) == (server.kind != "gunicorn sync")  # which closes after each response
    other = server.connection()
    for _ in range(2):  # a file gives its slot back while the connection stays open
        status, body = other.fetch("/file")
        assert (200, LARGE) == (status, len(body))
    assert (200, b"ok") == server.connection().fetch()


@on_asgi
def test_disconnected_client_is_not_served_if_the_server_exposes_it(server: Server) -> None:
    server.start()
    server.send("/slow")
    leaving = [server.send("/count") for _ in range(5)]
    for connection in leaving:
        connection.close()
    last = server.send("/count")
    server.release()
    assert int(last.getresponse().read()) == (1 + len(leaving) if server.kind in WITHOUT_DISCONNECTS else 1)


@on_asgi
def test_reload_applies_a_valid_config_and_logs_an_invalid_one(server: Server) -> None:
    server.start()
    assert 200 == server.connection().fetch()[0]

    server.configure("aqueduct")
    server.process.send_signal(signal.SIGHUP)
    server.wait_for(lambda: header_families(server) == {"aqueduct"})
    server.configure(error=CONFIG_ERROR)
    server.process.send_signal(signal.SIGHUP)
    server.wait_for(lambda: "max_concurent" in server.log)
    if server.kind in ONE_PROCESS:
        assert {"aqueduct"} == header_families(server)
    else:  # it starts new workers, and they cannot start
        server.wait_for(lambda: server.ended)


@on_wsgi
def test_reload_finishes_all_requests_and_applies_the_new_config(server: Server) -> None:
    connections = begin_slow_requests(server)
    server.configure("aqueduct")
    server.release(signal.SIGHUP)
    assert [b"late"] * len(connections) == [connection.getresponse().read() for connection in connections]
    server.wait_for(lambda: header_families(server) == {"aqueduct"})


def test_shutdown_finishes_running_requests_and_saves_usage(server: Server) -> None:
    connections = begin_slow_requests(server)
    if server.kind == "waitress":
        assert "W031: waitress does not handle SIGTERM" in server.log
    server.release(signal.SIGINT if server.kind == "waitress" else signal.SIGTERM)
    if server.kind != "daphne":  # which closes all connections
        assert [b"late"] * len(connections) == [connection.getresponse().read() for connection in connections]
    server.wait_for(lambda: server.ended)
    assert len(connections) + 1 == sum(row.requests for row in read_file(server.folder / "usage.db"))


@on_asgi
def test_shutdown_serves_waiting_requests_or_rejects_them_with_503(server: Server) -> None:
    server.start()
    assert 200 == server.connection().fetch()[0]  # so it has begun to serve
    if server.kind != "daphne":  # which gives no time
        slow = server.send("/slow")
    endless = server.send("/endless")
    waiting = server.send("/count")
    server.release(signal.SIGTERM)
    if server.kind != "daphne":
        assert b"late" == slow.getresponse().read()
    response = waiting.getresponse()
    assert (503, True) == (response.status, "retry-after" in response.headers)
    with suppress(OSError, http.client.HTTPException):  # the control: this one ran, so it must not get a 503
        assert 500 == endless.getresponse().status
