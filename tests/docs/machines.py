"""A machine for each page: a folder, the programs that a reader has, and an internet that ends on loopback."""

import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final
from urllib.parse import urlsplit

import pytest

import ezthrottle_provider
from testsupport import postgres
from testsupport.redis_servers import redis_sentinel, redis_server
from testsupport.redis_servers.certificates import Certificate

from .blocks import Block, Run

__all__ = ["HOSTS", "Machine", "internet"]

HERE: Final = Path(__file__).resolve().parent / "machine"
SOURCE: Final = Path(ezthrottle_provider.__file__).parents[1]  # of the tests' own process, whatever else is installed
HOSTS: Final = ("localhost", "*.example.com", "example.com", "api.openai.com", "api.stripe.com")
"""The names in the examples that have a certificate."""

OWN_PORTS: Final = (8000, 8080, 5000, 4000, 4100)
"""What servers of the examples listen at; each is a free port here."""

TIMEOUT_S: Final = 60.0


class _Api(BaseHTTPRequestHandler):
    """Somebody else's API, as far as an example needs one: all that is asked for works."""

    protocol_version = "HTTP/1.1"

    def answer(self) -> None:
        """Answer any request with what it asked for."""
        sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        echo = {"ok": True, "method": self.command, "path": self.path, "bytes": len(sent)}
        body = json.dumps({"access_token": "token"} if self.path == "/token" else echo).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = answer  # noqa: N815 - the names that the library asks for

    def log_message(self, format: str, *arguments: Any) -> None:
        """Say nothing."""


@contextmanager
def internet(folder: Path) -> Iterator[dict[str, Any]]:
    """Serve the API of all names in the examples; yields its ports, and the variables that all machines have."""
    certificate = Certificate.make(folder, names=HOSTS)
    with ExitStack() as stack:
        ports = {}
        for port, secure in ((80, False), (443, True)):
            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), _Api))
            server.daemon_threads = True
            if secure:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(certificate.certificate, certificate.key)
                # The handshake belongs to the thread of the connection, not to the one that accepts them.
                server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
            thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True)
            thread.start()
            stack.callback(server.shutdown)
            ports[port] = server.server_address[1]
        variables = {
            "LANG": "C.UTF-8",
            "PYTHONPATH": os.pathsep.join(map(str, [HERE, SOURCE, SOURCE / "integrations"])),
            "SSL_CERT_FILE": str(certificate.certificate),
            "REQUESTS_CA_BUNDLE": str(certificate.certificate),
            "DOCS_WARM": f"{stack.enter_context(TemporaryDirectory())}/warm",  # short enough for a socket
        }
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        warm = stack.enter_context(subprocess.Popen([sys.executable, HERE / "warm.py"], env=variables, **pipes))
        assert warm.stdout.readline()  # type: ignore[union-attr]
        yield {"ports": ports, "variables": variables}


class Machine:
    """Where a page's blocks run, one after the other. Each raises ``AssertionError`` with what went wrong.

    ``text`` is the page: a server that it names is there.
    """

    def __init__(self, folder: Path, net: dict[str, Any], *, text: str) -> None:
        self.folder = folder / "work"
        self._own = folder / "machine"
        self._stack = ExitStack()
        self._session: subprocess.Popen[str] | None = None
        self._groups: list[int] = []
        ports = {**net["ports"], **{port: _free_port() for port in OWN_PORTS}}
        if "postgresql+asyncpg://" in text:
            if postgres.find_programs() is None:
                pytest.skip(postgres.MISSING)
            ports[5432] = urlsplit(self._stack.enter_context(postgres.postgres_server())).port
        if "redis" in text:
            ports[6379] = self._stack.enter_context(redis_server()).address[1]
        if "sentinel" in text:
            ports[26379] = self._stack.enter_context(redis_sentinel()).addresses[0][1]
        for made in (self.folder, self._own / "bin", self.folder / "myapp"):
            made.mkdir(parents=True)
        (self.folder / "myapp" / "__init__.py").touch()
        shutil.copy(HERE / "auth.py", self.folder / "myapp" / "auth.py")
        self._environment = {
            **net["variables"],
            "HOME": str(self._own),
            "PATH": f"{self._own}/bin:/usr/bin:/bin",
            "PYTHONPATH": f"{net['variables']['PYTHONPATH']}{os.pathsep}{self.folder}",
            "DOCS_MACHINE": str(self._own),
            "TMPDIR": str(self._own),  # the default state_dir, in which API keys outlive their Redis
            "DOCS_PORTS": json.dumps(ports),
            "DOCS_POSTGRES": str(ports.get(5432, "")),  # libpq has sockets of its own
            # An export ends with its block, so these are the values that the pages export.
            "REDIS_URL": "redis://localhost:6379/0",
            "DATABASE_URL": "postgresql+asyncpg://postgres@localhost:5432/postgres",
            "JWT_SECRET": "only-for-this-example-and-long-enough",
            **{f"EZTHROTTLE_{name}": 32 * "k" for name in ("SECRET", "ENCRYPTION_KEY", "WEBHOOK_SECRET")},
        }
        self._make_programs(ports, self._environment["SSL_CERT_FILE"])

    def _make_programs(self, ports: dict[int, int], certificate: str) -> None:
        environment = Path(sys.executable).parent
        for program in environment.iterdir():
            if os.access(program, os.X_OK):
                script = (
                    f'#!/bin/sh\nexec {sys.executable} {HERE / "command.py"} {environment.parent} {program.name} "$@"\n'
                )
                path = self._own / "bin" / program.name
                path.write_text(script)
                path.chmod(0o755)
        # The programs are on PATH already, so activating a virtual environment has nothing to do.
        (self._own / "bin" / "activate").write_text("")
        redirected = [f'connect-to = ":{port}:127.0.0.1:{real}"' for port, real in ports.items()]
        (self._own / ".curlrc").write_text("\n".join([*redirected, f'cacert = "{certificate}"', "silent", "fail", ""]))

    def run(self, block: Block, how: Run) -> None:
        """Run a block as ``how`` says."""
        getattr(self, f"_{block.language}")(block, how)

    def _toml(self, block: Block, how: Run) -> None:
        """Check a config, and leave it there for what follows."""
        (self.folder / "ezthrottle.toml").write_text(block.code)
        self._bash(replace(block, code="ezthrottle check --strict --no-import"), how)

    def _bash(self, block: Block, how: Run) -> None:
        """Run a script, with an error wherever a command has one."""
        script = "\n".join(["set -euo pipefail", how.given, block.code, how.then])
        with (self._own / "output").open("w") as output:
            process = subprocess.Popen(
                ["bash", "-c", script],
                cwd=self.folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._groups.append(process.pid)
        failed = process.wait(TIMEOUT_S)
        assert not failed, f"{block.page}:{block.line}\n{(self._own / 'output').read_text()}"

    def _python(self, block: Block, how: Run) -> None:
        """Paste a block into the session; a new one, if it is to be alone."""
        if how.alone:
            self._end_session()
        if how.file:
            (self.folder / how.file).write_text(block.code)
        for line, code in ((1, how.given), (block.line, block.code), (1, how.then)):
            error = self._ask(block.page if code is block.code else "blocks.py", line, code) if code else ""
            assert not error, f"{block.page}:{block.line}\n{error}"

    def _ask(self, *request: object) -> str:
        if self._session is None:
            with (self._own / "session.log").open("w") as log:
                self._session = subprocess.Popen(
                    [sys.executable, "-IS", HERE / "warm.py", HERE / "session.py"],
                    cwd=self.folder,
                    env=self._environment,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    text=True,
                    start_new_session=True,
                )
            self._groups.append(self._session.pid)
        assert self._session.stdin is not None
        assert self._session.stdout is not None
        self._session.stdin.write(json.dumps(request) + "\n")
        self._session.stdin.flush()
        watchdog = threading.Timer(TIMEOUT_S, self._session.kill)
        watchdog.start()
        answer = self._session.stdout.readline()
        watchdog.cancel()
        error: str = json.loads(answer) if answer else f"it has ended:\n{(self._own / 'session.log').read_text()}"
        return error

    def _end_session(self) -> None:
        if self._session is not None:
            self._session.stdin.close()  # type: ignore[union-attr]
            self._session.wait(TIMEOUT_S)
            self._session.stdout.close()  # type: ignore[union-attr]
            self._session = None

    def close(self) -> None:
        """End all that the blocks have started."""
        self._end_session()
        for group in self._groups:
            _end(group)
        self._stack.close()


def _end(group: int) -> None:
    """End a group of processes, most of which are gone: the others get a second."""
    for how in (*10 * [signal.SIGTERM], signal.SIGKILL):
        with suppress(ProcessLookupError):
            os.killpg(group, how)
            time.sleep(0.1)
            continue
        return


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port: int = probe.getsockname()[1]
        return port
