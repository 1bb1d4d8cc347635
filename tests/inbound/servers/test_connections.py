"""Servers that hand over the connection of a WSGI request: the client's disconnect is seen through each of them."""

import socket
import ssl
import sys
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from ezthrottle_provider.inbound.servers.connections import wsgi_disconnect_check, wsgi_hang_up

WAIT_S = 0.05  # of a client before it leaves; the kernel's clock cannot be replaced


class Channel:
    """A channel of waitress. It reads nothing while an app runs, so by itself it notices no disconnect."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection

    def check_client_disconnected(self) -> bool:
        return False


@pytest.fixture
def connection() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Both ends: the client's and the server's."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        server, _ = listener.accept()
    with client, server:
        yield client, server


SERVERS: dict[str, Callable[[socket.socket], dict[str, Any]]] = {
    "gunicorn": lambda server: {"gunicorn.socket": server},
    "gunicorn (gevent_pywsgi)": lambda server: {"gunicorn.sock": server},
    "werkzeug": lambda server: {"werkzeug.socket": server},
    "waitress": lambda server: {"waitress.client_disconnected": Channel(server).check_client_disconnected},
    "uwsgi": lambda server: {"uwsgi.version": b"2.0.30"},
}


@pytest.mark.parametrize("server", SERVERS)
def test_disconnect_is_detected_behind_a_pipelined_request(
    server: str, connection: tuple[socket.socket, socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    client, accepted = connection
    if server == "uwsgi":  # a module that only its workers have
        monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(connection_fd=accepted.fileno))
    is_disconnected = wsgi_disconnect_check(SERVERS[server](accepted))
    assert is_disconnected is not None
    client.sendall(b"GET /next HTTP/1.1\r\n\r\n")
    assert not is_disconnected()
    time.sleep(WAIT_S)
    client.close()
    assert is_disconnected()
    assert b"GET /next" == accepted.recv(9)  # nothing was taken from the server


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells when a client has closed its side")
def test_a_client_that_closes_its_side_with_its_request_has_not_left(connection):
    client, accepted = connection
    # The request and its end travel in one segment, however busy the machine is.
    client.send(b"GET / HTTP/1.1\r\n\r\n", socket.MSG_MORE)
    client.shutdown(socket.SHUT_WR)
    time.sleep(WAIT_S)
    assert not wsgi_disconnect_check({"gunicorn.socket": accepted})()


@pytest.mark.skipif(sys.platform != "linux", reason="other systems report both alike")
def test_a_unix_socket_tells_a_half_close_from_a_close():
    client, accepted = socket.socketpair()
    with client, accepted:
        is_disconnected = wsgi_disconnect_check({"gunicorn.socket": accepted})
        client.shutdown(socket.SHUT_WR)
        assert not is_disconnected()
        client.close()
        assert is_disconnected()
    accepted.close()
    assert is_disconnected()


def test_disconnect_is_detected_through_tls(connection: tuple[socket.socket, socket.socket]) -> None:
    client, accepted = connection
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with context.wrap_socket(accepted, server_side=True, do_handshake_on_connect=False) as encrypted:
        is_disconnected = wsgi_disconnect_check({"gunicorn.socket": encrypted})
        assert is_disconnected is not None
        assert not is_disconnected()
        time.sleep(WAIT_S)
        client.close()
        assert is_disconnected()


def test_unknown_server_has_no_disconnect_check() -> None:
    assert wsgi_disconnect_check({"wsgi.input": None}) is None


def test_hanging_up_on_a_connection_that_has_ended_is_no_error():
    server, client = socket.socketpair()
    hang_up = wsgi_hang_up({"gunicorn.socket": server})
    with server, client:
        hang_up()
        assert b"" == client.recv(1)
    hang_up()
