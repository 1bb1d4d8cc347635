"""Apps and commands in this process, which for that does not count as a test."""

import csv
import os
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from ezthrottle_provider import Customer, Provider, WSGIFairQueue, take_quota
from ezthrottle_provider.cli import main

SECRET = "s" * 32


def answer(environ, start_response):
    if environ["PATH_INFO"] == "/login":
        take_quota(environ, {"logins": 1}, key="anna", quota="3/year")
    start_response("200 OK", [])
    return [b""]


class App:
    def __init__(self, **options):
        self.provider = Provider(**options)
        self._queue = WSGIFairQueue(answer, provider=self.provider)

    def served(self, count, key="acme", path="/"):
        """The requests have no SERVER_SOFTWARE, like those of hypercorn."""
        statuses = []
        for _ in range(count):
            environ = {"REQUEST_METHOD": "GET", "PATH_INFO": path, "HTTP_X_API_KEY": key, "REMOTE_ADDR": "127.0.0.1"}
            body = self._queue(environ | {"wsgi.input": None}, lambda status, *_: statuses.append(status))
            getattr(body, "close", lambda: None)()
        return statuses.count("200 OK")

    def stop(self):
        self.provider.close()


class Machine(ExitStack):
    def __init__(self, root, monkeypatch):
        super().__init__()
        self.root = root
        self._monkeypatch = monkeypatch

    def configure(self, folder="shop", *, tier="", **settings):
        """Go to a folder, and give it a config with a quota of 30."""
        # pytest sets these anew for each phase of a test.
        for name in [name for name in os.environ if name.startswith("PYTEST_")]:
            self._monkeypatch.delenv(name)
        (self.root / folder).mkdir(parents=True, exist_ok=True)
        self._monkeypatch.chdir(self.root / folder)
        settings |= {"secret": SECRET} if "redis_url" in settings else {}
        lines = [f"{key} = {value!r}".replace("True", "true") for key, value in settings.items()]
        Path("ezthrottle.toml").write_text(
            "\n".join(["[inbound]", *lines, "[inbound.tiers.default]", 'quota = "30/year"', tier])
        )

    def start(self, folder="shop", **settings):
        self.configure(folder, **settings)
        app = App() if settings.get("trust_keys") else App(resolve=Customer)
        self.callback(app.stop)
        return app

    def serve(self, count, folder="shop", **settings):
        """Start the app, and stop it after some requests. Return how many were served."""
        app = self.start(folder, **settings)
        served = app.served(count)
        app.stop()
        return served

    def run(self, *arguments):
        return CliRunner().invoke(main, [str(argument) for argument in arguments])

    def report(self, *options):
        """Return the exit code, and the requests."""
        result = self.run("usage", "--csv", *options)
        self.told = result.stderr
        self.requests = Counter()
        for row in csv.DictReader(result.stdout.splitlines()):
            self.requests[row["customer"]] += int(row["requests"])
        return result.exit_code, self.requests.total()


@pytest.fixture
def machine(tmp_path, monkeypatch, patient_sync):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("ezthrottle_provider.cli.forget._PROPAGATION_S", 0.0)
    with Machine(tmp_path, monkeypatch) as found:
        yield found
