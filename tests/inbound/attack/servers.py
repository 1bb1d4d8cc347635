"""Real ASGI servers in processes of their own, each on a port of its own, ended with all that they started."""

import http.client
import json
import os
import socket
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

from testsupport.helpers import unused_port
from testsupport.launcher import Launched

__all__ = ["SERVERS", "Server"]

_FOLDER = Path(__file__).resolve().parents[3]
_ENDS_WITHIN_S = 5.0

SERVERS = {
    "uvicorn": ["uvicorn", "{app}", "--host=127.0.0.1", "--port={port}", "--log-level=critical"],
    "daphne": ["daphne", "{app}", "--bind=127.0.0.1", "--port={port}", "--verbosity=0"],
    "hypercorn": ["hypercorn", "{app}", "--bind=127.0.0.1:{port}", "--workers=0", "--log-level=CRITICAL"],
    "granian": [
        "granian",
        "{app}",
        "--interface=asgi",
        "--host=127.0.0.1",
        "--port={port}",
        "--workers=1",
        "--log-level=critical",
    ],
}


class Server:
    """One server, running until the block ends; ``state`` asks the app what is held."""

    def __init__(self, kind, *, app="app"):
        self.kind = kind
        self.port = unused_port()
        self._app = f"tests.inbound.attack.apps:{app}"

    def __enter__(self):
        self._process = Launched(
            [sys.executable, "-m", *(part.format(app=self._app, port=self.port) for part in SERVERS[self.kind])],
            cwd=_FOLDER,  # "python -m" finds the app there
            env={**os.environ, "PYTHONPATH": os.pathsep.join([str(_FOLDER), *filter(None, sys.path)])},
            grace_s=_ENDS_WITHIN_S,
        )
        try:
            self._process.wait_until(self.state)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *details):
        self._process.close()

    def state(self):
        """What requests hold inside the server, by ``apps.held``."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=30.0)
        try:
            connection.request("GET", "/-/state")
            return json.loads(connection.getresponse().read())
        finally:
            connection.close()

    def await_state(self, within_s, **expected):
        """Ask until the state is as expected, for the seconds that are given; return the last state and the seconds."""
        begun = time.monotonic()
        while True:
            state = self.state()
            took_s = time.monotonic() - begun
            if all(state[name] == value for name, value in expected.items()) or took_s > within_s:
                return state, took_s
            time.sleep(0.02)

    def send(self, method, path, body=b""):
        """Send a request; return its connection, on which nothing was read."""
        client = socket.create_connection(("127.0.0.1", self.port), timeout=5.0)
        client.sendall(f"{method} {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {len(body)}\r\n\r\n".encode())
        client.sendall(body)
        return client

    @contextmanager
    def filled(self, slots):
        """Hold this many slots until the block ends; gives the number of those in use."""
        with ExitStack() as clients:
            for _ in range(slots):
                clients.enter_context(self.send("GET", "/hold"))
            yield self.await_state(30.0, in_flight=slots)[0]["in_flight"]

    def at_rest(self, within_s=30.0):
        """Wait until nothing is held any more; return what still is."""
        begun = time.monotonic()
        while (held := {name: value for name, value in self.state().items() if value}) and (
            time.monotonic() - begun < within_s
        ):
            time.sleep(0.05)
        return held
