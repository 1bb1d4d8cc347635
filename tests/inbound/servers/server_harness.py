"""Runs a real ASGI or WSGI server on a Unix socket, with its own config file and log."""

import http.client
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import closing
from itertools import product
from pathlib import Path

from testsupport.launcher import Launched

CONFIG = """
[inbound]
identify = "ip"
trusted_proxies = ["unix"]
max_concurrent = 1
headers = ["{family}"]
max_wait = 10
usage_db = "usage.db"
secret = "only for this test"
tiers.unverified.quota = "3/day"
"""
CONFIG_ERROR = "max_concurent = 1\n"
TIMEOUT_S = 60.0  # these servers start and stop several processes
LARGE = 1_000_000


class Connection(http.client.HTTPConnection):
    """A client behind the proxy at a unix socket."""

    def __init__(self, path: Path, address: str) -> None:
        super().__init__("localhost", timeout=TIMEOUT_S)
        self._path = path
        self._headers = {"x-forwarded-for": address}

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(TIMEOUT_S)
        self.sock.connect(str(self._path))

    def send_request(self, path: str, method: str = "GET") -> None:
        self.request(method, path, headers=self._headers)

    def fetch(self, path: str = "/", method: str = "GET") -> tuple[int, bytes]:
        self.send_request(path, method)
        response = self.getresponse()
        self.families = {name.split("-")[1].lower() for name in response.headers if name.lower().startswith("x-")}
        return response.status, response.read()


class Server:
    """One server in a folder of its own; ``start`` returns when it accepts connections, or has ended."""

    def __init__(self, kind: str, command: str, folder: Path) -> None:
        self.kind = kind
        self._command = command
        self._connections: list[Connection] = []
        self._addresses = map("198.51.{0[0]}.{0[1]}".format, product(range(100, 200), range(1, 250)))
        self.folder = folder
        (folder / "large").write_bytes(b"x" * LARGE)
        (folder / "arrived").touch()
        self.configure()

    def configure(self, family: str = "ezthrottle", *, error: str = "") -> None:
        (self.folder / "ezthrottle.toml").write_text(CONFIG.format(family=family) + error)

    def start(self) -> None:
        path = os.pathsep.join([str(Path(__file__).parent), *filter(None, sys.path)])
        command = [sys.executable, "-m", *self._command.split()]
        self.process = Launched(command, cwd=self.folder, env={**os.environ, "PYTHONPATH": path})
        self.wait_for(lambda: self.ended or self.accepts)

    def kill(self) -> None:
        self.process.close()
        for connection in self._connections:
            connection.close()

    def connection(self) -> Connection:
        """Return a connection of another caller."""
        connection = Connection(self.folder / "web", next(self._addresses))
        self._connections.append(connection)
        return connection

    def send(self, path: str) -> Connection:
        """Send a request of another caller; return when it has reached the queue."""
        connection = self.connection()
        arrived = self.folder / "arrived"
        before = arrived.stat().st_size
        connection.send_request(path)
        self.wait_for(lambda: arrived.stat().st_size > before)
        return connection

    def release(self, after_signal: signal.Signals | None = None) -> None:
        """Let the requests for ``/slow`` end."""
        if after_signal is not None:
            self.process.send_signal(after_signal)
            time.sleep(0.5)  # a server that cuts them off has time to do so
        (self.folder / "released").touch()

    @property
    def ended(self) -> bool:
        return self.process.poll() is not None

    @property
    def accepts(self) -> bool:
        try:
            with closing(self.connection()) as probe:  # an idle one would block a worker without threads
                probe.connect()
        except OSError:
            return False
        return True

    @property
    def log(self) -> str:
        return self.process.output

    def wait_for(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline, f"{self.kind}: nothing after {TIMEOUT_S:g} s\n{self.log}"
            time.sleep(0.05)
