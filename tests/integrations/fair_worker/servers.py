"""Runs gunicorn with ``site.py``, and sends it requests whose order the test controls."""

import contextlib
import json
import os
import socket
import sys
from typing import NamedTuple

import psutil

from testsupport.helpers import ROOT, until, unused_port
from testsupport.launcher import Launched

FAIR = "gunicorn_ezthrottle.FairWorker"
SITE = "tests.integrations.fair_worker.site"
TIMEOUT_S = 30


class Response(NamedTuple):
    status: int  # 0: the connection has ended without a response
    headers: dict
    body: bytes

    def json(self):
        return json.loads(self.body)


def read_all(client):
    data = b""
    with client, contextlib.suppress(ConnectionResetError):
        while chunk := client.recv(65_536):
            data += chunk
    return data


def response_of(client):
    head, _, body = read_all(client).partition(b"\r\n\r\n")
    if not head:
        return Response(0, {}, b"")
    first, *lines = head.decode().split("\r\n")
    assert first.startswith("HTTP/1.1 "), first
    headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
    return Response(int(first.split()[1]), headers, body)


def statuses(clients):
    return [response_of(client).status for client in clients]


class Gunicorn:
    def __init__(self, folder, *arguments, site=SITE, app="flask", worker=FAIR, env=None, wrapper=(), **options):
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.port = unused_port()
        self.clients = []
        paths = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
        env = {**os.environ, "PYTHONPATH": paths, "HOME": str(folder), "OPTIONS": json.dumps(options), **(env or {})}
        command = ["gunicorn", f"{site}:{app}()", "-b", f"127.0.0.1:{self.port}", "-k", worker, *arguments]
        self.master = Launched([*wrapper, sys.executable, "-m", *command], cwd=folder, env=env, log=folder / "log")
        try:
            self.master.wait_until(lambda: "Booting worker" in self.log)
        except AssertionError:
            self.stop()
            raise

    @property
    def log(self):
        return self.master.output

    def lines(self, file):
        path = self.folder / file
        return path.read_text().split() if path.exists() else []

    def processes(self):
        """Return all processes of this server that still run. The dispatcher is no child of the master."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                if os.getsid(process.pid) == self.master.pid and process.status() != psutil.STATUS_ZOMBIE:
                    found.append(process)
        return found

    def dispatchers(self):
        found = []
        for process in self.processes():
            with contextlib.suppress(psutil.Error):
                if "gunicorn_ezthrottle.dispatcher" in process.cmdline():
                    found.append(process)
        return found

    def connect(self, address=None):
        client = socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET)
        self.clients.append(client)
        client.settimeout(TIMEOUT_S)
        client.connect(address or ("127.0.0.1", self.port))
        return client

    def send(self, path="/work", key=None, *, address=None, **headers):
        """Send a request, and return its connection."""
        fields = {"host": "localhost", **({"x-api-key": key} if key else {}), **headers}
        lines = [f"GET {path} HTTP/1.1", *(f"{name.replace('_', '-')}: {value}" for name, value in fields.items())]
        client = self.connect(address)
        client.sendall("\r\n".join([*lines, "", ""]).encode())
        return client

    def get(self, path="/work", key=None, **headers):
        return response_of(self.send(path, key, **headers))

    def wait_for_waiting(self, count):
        until(lambda: [str(count)] == self.lines("waiting"))

    def hold(self, places=1, key="holder", path="/hold"):
        """Occupy this many places until ``release``. Return their connections."""
        for file in ("release", "holding", "served", "waiting"):
            (self.folder / file).unlink(missing_ok=True)
        clients = [self.send(path, key) for _ in range(places)]
        until(lambda: places == len(self.lines("holding")))
        return clients

    def release(self):
        (self.folder / "release").touch()

    def wait_for_reports(self):
        """Wait until the dispatcher of a server with one thread has learnt from all responses so far.

        A thread reports a request after its response, and before its next request can ask the dispatcher anything.
        """
        holders = self.hold()
        self.wait_for_waiting(0)
        self.release()
        assert [200] == statuses(holders)

    def stop(self):
        for client in self.clients:
            client.close()
        for process in self.processes():
            with contextlib.suppress(psutil.Error):
                process.kill()
        self.master.close()
