"""Runs ``plan_site.py`` on servers that share no file but its signals, and sends requests to chosen workers."""

import http.client
import json
import os
import select
import sys
from contextlib import ExitStack, closing
from itertools import count

from testsupport.helpers import ROOT, until, unused_port
from testsupport.launcher import Launched
from testsupport.sharing.workers import with_long_timeouts

SITE = "tests.sharing.plan_site"
UVICORN = f"uvicorn --factory {SITE}:{{app}} --port {{port}} --workers {{workers}} --timeout-keep-alive 600"
UVICORN += " --timeout-worker-healthcheck 60"  # or it would end a worker that a test has frozen
GUNICORN = f"gunicorn {SITE}:{{app}}() --bind 127.0.0.1:{{port}} --workers {{workers}} --keep-alive 600"
THREADS = GUNICORN + " --threads 32"
GEVENT = GUNICORN + " -k gevent"
TRIO = f"hypercorn {SITE}:{{app}}() --bind 127.0.0.1:{{port}} --workers {{workers}} -k trio --keep-alive 600"
FAIR_WORKER = THREADS + " -k gunicorn_ezthrottle.FairWorker"


class Servers(ExitStack):
    def __init__(self, folder, command, *, app="fastapi", servers=1, workers=1, redis=None, **options):
        super().__init__()
        self._signals = folder
        self._names = (f"hold{number}" for number in count())
        self._hold = next(self._names)
        self._workers = workers
        if redis is not None:
            options |= {"redis_url": with_long_timeouts(redis.url), "namespace": redis.fresh_namespace()}
        options = {"secret": "s" * 32, "identify": "header:authorization", **options}
        if "resolve" not in options:
            del options["identify"]

        self.ports = [unused_port() for _ in range(servers)]
        with ExitStack() as stack:
            processes = [stack.enter_context(self._launch(command, app, port, options)) for port in self.ports]
            for process, port in zip(processes, self.ports, strict=True):
                process.wait_until(lambda port=port: self._connect(port)[0].close() is None)
            self.push(stack.pop_all())
        self.callback(self.end_requests)

    def _launch(self, command, app, port, options):
        home = self._signals / str(port)
        home.mkdir()
        paths = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
        own = {"HOME": home, "TMPDIR": home, "SIGNALS": self._signals, "OPTIONS": json.dumps(options)}
        env = {**os.environ, "PYTHONPATH": paths, **{name: str(value) for name, value in own.items()}}
        words = command.format(app=app, port=port, workers=self._workers).split()
        return Launched([sys.executable, "-m", *words], cwd=home, env=env)

    def _connect(self, port):
        """Return a connection, and the worker that has answered on it."""
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        try:
            connection.request("GET", "/-/pid")
            return connection, int(connection.getresponse().read())
        except OSError:
            connection.close()
            raise

    def connect_to_each(self, *, pins_workers=True):
        """Return a new connection to each worker; unless that ``pins_workers``, to each server."""
        return list(self.connect_to_workers(pins_workers=pins_workers).values())

    def connect_to_workers(self, *, pins_workers=True):
        """The same, by process id."""
        found = {}

        def add_some(port):
            for connection, pid in [self._connect(port) for _ in range(2 * self._workers - 1)]:
                self.enter_context(closing(connection))
                found.setdefault(port, {}).setdefault(pid, connection)
            return len(found[port]) == self._workers or not pins_workers

        for port in self.ports:
            until(lambda port=port: add_some(port))
        return {pid: connection for by_pid in found.values() for pid, connection in by_pid.items()}

    @property
    def started(self):
        """How many requests have begun to be held since ``end_requests``."""
        file = self._signals / f"{self._hold}.started"
        return len(file.read_text().split()) if file.exists() else 0

    def spans(self, customer):
        """Return when each request with ``?seconds`` of a customer has begun and ended its work, in order."""
        lines = (self._signals / f"{customer}.spans").read_text().splitlines()
        return sorted(tuple(map(float, line.split())) for line in lines)

    def send(self, connection, path, key, *, is_held=True):
        query = f"hold={self._hold}" if is_held else ""
        connection.request("GET", f"{path}{'&' if '?' in path else '?'}{query}", headers={"authorization": key})

    def is_admitted(self, connection, path, key):
        """Send a request that is held, and wait until it starts or is rejected."""
        before = self.started
        self.send(connection, path, key)
        until(lambda: self.started > before or has_response(connection))
        if self.started == before:
            assert 429 == status_of(connection)
        return self.started > before

    def end_requests(self):
        (self._signals / f"{self._hold}.ended").touch()
        self._hold = next(self._names)


def has_response(connection):
    readable, _, _ = select.select([connection.sock], [], [], 0)
    return bool(readable)


def status_of(connection):
    response = connection.getresponse()
    response.read()
    return response.status
