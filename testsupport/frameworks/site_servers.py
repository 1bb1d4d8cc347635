"""Runs a test site in a real server on a loopback port."""

import contextlib
import http.client
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator

from testsupport.helpers import ROOT
from testsupport.launcher import Launched

TIMEOUT_S = 60.0
PATIENCE_S = 0.05
IDLE = {"in_flight": 0, "waiting": 0}


class Server:
    """One process of the project behind a server, or several."""

    def __init__(self, process: Launched, port: int) -> None:
        self.process = process
        self.port = port

    def request(self, path: str) -> tuple[int, http.client.HTTPMessage, bytes]:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", path, headers={"x-api-key": "acme", "connection": "close"})
            response = connection.getresponse()
            return response.status, response.headers, response.read()

    def state(self) -> dict[str, int]:
        state = json.loads(self.request("/state")[2])
        return {name: state[name] for name in IDLE}

    def wait_for_state(self, **expected: int) -> dict[str, int]:
        """Wait until the state is as expected or the timeout has passed, and return the state."""
        deadline = time.monotonic() + TIMEOUT_S
        while (state := self.state()) != expected and time.monotonic() < deadline:
            time.sleep(0.02)
        return state

    @contextlib.contextmanager
    def holding(self) -> Iterator[None]:
        """Let no view end meanwhile."""
        self.request("/hold")
        try:
            yield
        finally:
            self.request("/release")

    def open(self, path: str) -> socket.socket:
        """Send a request, and leave it to the caller to read or to hang up."""
        connection = socket.create_connection(("127.0.0.1", self.port), TIMEOUT_S)
        connection.sendall(f"GET {path} HTTP/1.1\r\nhost: test\r\nx-api-key: acme\r\n\r\n".encode())
        return connection

    def give_up(self, connections: list[socket.socket]) -> None:
        """Hang up after a wait. A client that closes at once cannot be told from one that has only stopped sending."""
        time.sleep(PATIENCE_S)
        for connection in connections:
            connection.close()


@contextlib.contextmanager
def served(command: list[str], port: int, **environment: str) -> Iterator[Server]:
    command = [sys.executable, "-W", "error", "-m", *(part.format(port=port) for part in command)]
    with Launched(command, cwd=ROOT, env={**os.environ, **environment}, grace_s=TIMEOUT_S) as process:
        server = Server(process, port)
        process.wait_until(lambda: server.request("/state"))
        yield server
    assert process.returncode != -signal.SIGKILL, "the server did not stop"
    assert "Error:" not in process.output.replace("LookupError: expected failure", ""), process.output
