"""Behind a proxy, callers are told apart on every server, or its log names the setting that hides them."""

import http.client
import os
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from testsupport.launcher import Launched
from testsupport.marks import extended_except

APP = """
import os
from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue

options = {
    "identify": "ip",
    "max_concurrent": 2,
    "trusted_proxies": os.environ["TRUSTED"].split(),
    "tiers": {"unverified": {"quota": "1/hour"}},
}

async def page(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body"})

def old_page(environ, start_response):
    start_response("200 OK", [("Content-Length", "0")])
    return []

asgi = ASGIFairQueue(page, **options)
wsgi = WSGIFairQueue(old_page, **options)
"""

UNIX_SOCKET_COMMANDS = {
    "uvicorn": ["uvicorn", "site_app:asgi", "--uds=app.sock"],
    "hypercorn": ["hypercorn", "site_app:asgi", "--bind=unix:app.sock", "--workers=0"],
    "daphne": ["daphne", "site_app:asgi", "-u", "app.sock"],
    "granian": ["granian", "site_app:asgi", "--interface=asgi", "--uds=app.sock", "--workers=1"],
    "granian, WSGI": ["granian", "site_app:wsgi", "--interface=wsgi", "--uds=app.sock", "--workers=1"],
    "gunicorn": ["gunicorn", "site_app:wsgi", "--bind=unix:app.sock", "--threads=8"],
    "waitress": [
        "waitress",
        "--unix-socket=app.sock",
        "--threads=8",
        "--no-clear-untrusted-proxy-headers",
        "site_app:wsgi",
    ],
}
SEPARATE_QUOTAS = [200, 200, 429]  # anna, ben, anna, with one request for each
SHARED_QUOTA = [200, 429, 429]


class UnixSocketClient(http.client.HTTPConnection):
    """Speaks HTTP to a unix socket, as a proxy on the same machine does."""

    def __init__(self, path: Path) -> None:
        super().__init__("localhost", timeout=20)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(20)
        self.sock.connect(str(self._path))


class RunningServer:
    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @property
    def log(self) -> str:
        return (self._folder / "log").read_text(errors="replace")

    def statuses(self) -> list[int]:
        return [self._status_for(f"198.51.100.{caller}") for caller in (1, 2, 1)]

    def _status_for(self, caller: str) -> int:
        client = UnixSocketClient(self._folder / "app.sock")
        try:
            client.request("GET", "/", headers={"X-Forwarded-For": caller})
            return client.getresponse().status
        finally:
            client.close()


@contextmanager
def serving(command: list[str], *, trusted: str) -> Iterator[RunningServer]:
    with tempfile.TemporaryDirectory() as name:  # short, as the path of a socket must be
        folder = Path(name)
        (folder / "site_app.py").write_text(APP)
        environ = {**os.environ, "TRUSTED": trusted, "PYTHONPATH": os.pathsep.join([name, *filter(None, sys.path)])}
        with Launched([sys.executable, "-m", *command], cwd=folder, env=environ, log=folder / "log") as process:
            process.wait_for_socket(folder / "app.sock")
            yield RunningServer(folder)


@pytest.mark.slow
@pytest.mark.parametrize("server", extended_except(UNIX_SOCKET_COMMANDS, "uvicorn"))
def test_callers_behind_a_proxy_on_a_unix_socket_are_distinguished(server: str) -> None:
    with serving(UNIX_SOCKET_COMMANDS[server], trusted="unix") as site:
        assert SEPARATE_QUOTAS == site.statuses(), site.log
        assert "W010" not in site.log


@pytest.mark.slow
@pytest.mark.parametrize("server", extended_except(["uvicorn", "waitress"], "waitress"))
def test_a_unix_socket_that_is_not_trusted_is_named_in_the_log(server: str) -> None:
    with serving(UNIX_SOCKET_COMMANDS[server], trusted="127.0.0.1") as site:
        assert SHARED_QUOTA == site.statuses(), site.log
        assert 1 == site.log.count('Add "unix" to trusted_proxies')


@pytest.mark.extended
def test_when_waitress_removes_the_header_the_log_names_its_settings() -> None:
    command = [part for part in UNIX_SOCKET_COMMANDS["waitress"] if "clear" not in part]
    with serving(command, trusted="unix") as site:
        assert SHARED_QUOTA == site.statuses(), site.log
        assert 1 == site.log.count("clear_untrusted_proxy_headers")
    settings = ["--trusted-proxy=localhost", "--trusted-proxy-headers=x-forwarded-for"]
    with serving([command[0], *settings, *command[1:]], trusted="unix") as site:
        assert SEPARATE_QUOTAS == site.statuses(), site.log
        assert "W010" not in site.log
