"""An app responds the same with and without the queue, with any middleware and on every server.

A new server or request is a line here; a new middleware stack goes into `asgi_apps`, `wsgi_apps` or `django_apps`.
Each run tries some stacks on the servers in ``QUICK``. `make test-extended` tries each on each server, and with
EZTHROTTLE_TEST_FULL_PARITY=1 in all ``CASES``.
"""

import asyncio
import gzip
import os
import re
import signal
import subprocess
import sys
import zlib
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.inbound.parity import asgi_apps, wsgi_apps
from tests.inbound.parity.asgi_apps import LARGE
from tests.inbound.parity.captured_output import TOKEN

pytestmark = pytest.mark.slow

_ASGI = "tests.inbound.parity.asgi_apps:app"
_WSGI = "tests.inbound.parity.wsgi_apps:app"
_GUNICORN = "gunicorn --bind unix:{socket} --log-level warning --no-control-socket"
SERVERS = {
    "uvicorn with h11": f"uvicorn {_ASGI} --uds {{socket}} --http h11 --log-level warning",
    "uvicorn with httptools": f"uvicorn {_ASGI} --uds {{socket}} --http httptools --log-level warning",
    "hypercorn": f"hypercorn {_ASGI} --bind unix:{{socket}} --workers 0 --log-level WARNING",
    "granian": f"granian {_ASGI} --uds {{socket}} --interface asgi --log-level warning",
    "daphne": f"daphne {_ASGI} -u {{socket}} --verbosity 0",
    "gunicorn for ASGI": f"{_GUNICORN} {_ASGI} --worker-class asgi",
    "gunicorn with threads": f"{_GUNICORN} {_WSGI} --threads 64",
    "waitress": f"waitress --unix-socket={{socket}} --threads=64 {_WSGI}",
}
QUICK = ["uvicorn with httptools"]
IGNORED = re.compile("Serving on|Client disconnected while serving")  # waitress logs these as it happens to see them
LOGS_WITHIN_S = {"daphne": 1.5}  # it looks for errors once a second; the others log them at once
CSRF = "x" * 32
TIMEOUT_S = 30.0


def head(line: str, *fields: str, token: str = TOKEN) -> bytes:
    """The head of a same-origin request that is part of a trace that began elsewhere."""
    trace = "traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    site = ["host: example", "origin: http://example", "cookie: COOKIES", f"x-csrftoken: {CSRF}"]
    caller = [f"authorization: Bearer {token}", "x-request-id: ITS-ID", trace]
    return "\r\n".join([line.replace(" /", " PREFIX/") + " HTTP/1.1", *site, *caller, *fields, "", ""]).encode()


GET = head("GET /")
POST = head("POST /", "content-length: 5") + b"order"
CHUNKED = head("POST /", "transfer-encoding: chunked") + b"5\r\nfirst\r\n6\r\nsecond\r\n0\r\n\r\n"
UPLOAD = head("POST /", f"content-length: {LARGE}") + b"x" * LARGE
EXPECT_CONTINUE = ("content-length: 5", "expect: 100-continue")
# What a client sends, and for how many responses it waits before it goes on, or leaves. With 0 it leaves while it waits
# for its turn.
REQUESTS = {
    "GET": [(GET, 1)],
    "GET with gzip": [(head("GET /", "accept-encoding: gzip"), 1)],
    "POST": [(POST, 1)],
    "chunked": [(CHUNKED, 1)],
    "upload": [(UPLOAD, 1)],
    "preflight": [(head("OPTIONS /", "access-control-request-method: POST"), 1)],
    "account": [(head("GET /account"), 1)],
    "unknown token": [(head("GET /account", token="nobody's"), 1)],
    "unknown path": [(head("POST /unknown", "content-length: 5") + b"order", 1)],
    "error": [(head("GET /fail"), 1)],
    "one after another": [(POST, 1), (GET, 1), (POST, 1)],
    "pipelined": [(POST + GET, 2)],
    "pipelined after chunks": [(CHUNKED + POST, 2)],
    "expects 100-continue": [(head("POST /", *EXPECT_CONTINUE), 1), (b"order", 1)],
    "leaves without sending it": [(head("POST /reject", *EXPECT_CONTINUE), 1)],
    "leaves a stream": [(head("GET /follow/"), 1)],
    "leaves": [(GET, 0)],
    "leaves after a body": [(POST, 0)],
    "leaves during an upload": [(UPLOAD[: LARGE // 2], 0)],
    "slow": [(head("POST /echo", f"content-length: {LARGE - 1}") + b"x" * (LARGE - 1), 1)],
}
MOST = REQUESTS.keys() - {"slow"}
# For how many ms all these clients wait. Behind the slow one it is longer.
CASES: list[tuple[int, Collection[str]]] = [(0, MOST), (50, MOST), (800, MOST), (0, ["slow", "GET", "leaves"])]


class Server:
    """A server in a process of its own. One that hangs or ends is replaced for the next trial."""

    def __init__(self, kind: str, folder: Path) -> None:
        self.kind = kind
        self.stacks = [*(wsgi_apps.STACKS if _WSGI in SERVERS[kind] else asgi_apps.STACKS)]
        self._socket = folder / "web"  # no port, which another test might take before the server does
        self._log = folder / "log"
        self._process: subprocess.Popen[bytes] | None = None

    async def run_trial(self, queue: str, stack: str, clients: Collection[str], wait_ms: int = 0) -> dict[str, object]:
        """Let all clients come at once, to a queue whose slot stays taken this long; return all that can be seen."""
        if self._process is None:
            self._start()
        prefix = f"/{queue}/{quote(stack)}"
        try:
            async with asyncio.timeout(TIMEOUT_S):
                async with self._connect() as (reader, writer):
                    if wait_ms:
                        writer.write(fill(head(f"GET /hold/?{wait_ms}"), prefix, "leaves"))
                        await reader.readuntil(b"held")
                    responses = await asyncio.gather(*(self._run_client(prefix, name, wait_ms) for name in clients))
                async with self._connect() as (reader, writer):
                    writer.write(b"GET /idle HTTP/1.1\r\nhost: example\r\n\r\n")
                    errors = (await read_response(reader))[-1]
                    writer.write(fill(head("GET /metrics"), prefix, "leaves"))
                    counts = (await read_response(reader))[-1].splitlines()
                    await asyncio.sleep(LOGS_WITHIN_S.get(self.kind, 0))
        except BaseException as error:
            error.add_note(f"{self.kind}, {prefix}: {self._log.read_text(errors='replace')}")
            self.kill()
            raise
        log = [line for line in self._log.read_text(errors="replace").splitlines() if not IGNORED.search(line)]
        os.truncate(self._log, 0)
        return {
            **dict(zip(clients, responses, strict=True)),
            "log": sorted(re.sub(r"\d+", "0", line) for line in log if line[:1].strip()),  # without code in tracebacks
            "tracked errors": errors,
            "counted responses": sorted(line for line in counts if "leaves" not in line),
        }

    def kill(self) -> None:
        if self._process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._process = None

    def _start(self) -> None:
        for file in (self._socket, self._log):  # of the one before
            file.unlink(missing_ok=True)
        command = SERVERS[self.kind].format(socket=self._socket).split()
        with self._log.open("ab") as log:  # so that it goes on at the new end when the file is emptied
            self._process = subprocess.Popen(
                [sys.executable, "-m", *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    async def _run_client(self, prefix: str, name: str, wait_ms: int) -> list[list[str]]:
        responses = []
        cookies = {"csrftoken": CSRF}
        slow = name == "slow"
        async with self._connect() as (reader, writer):
            for step, (sent, awaited) in enumerate(REQUESTS[name]):
                request = fill(sent, prefix, f"{name} {step}", "; ".join(map("=".join, cookies.items())))
                for _ in range(10 if slow else 0):  # 20 kB in a second
                    writer.write(request[:2000])
                    request = request[2000:]
                    await asyncio.sleep(0.1)
                writer.write(request)
                responses += [await read_response(reader, cookies, slow=slow) for _ in range(awaited)]
                if not awaited:
                    await asyncio.sleep(wait_ms / 2000)
        return responses

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        while True:
            try:
                reader, writer = await asyncio.open_unix_connection(self._socket, limit=5000)
                break
            except OSError:  # it starts, or it has ended
                if self._process is None or self._process.poll() is not None:
                    raise
                await asyncio.sleep(0.02)
        try:
            yield reader, writer
        finally:
            writer.transport.abort()


def fill(request: bytes, prefix: str, request_id: str, cookies: str = "") -> bytes:
    """Write into a request what is new each time."""
    for name, value in (("PREFIX", prefix), ("ITS-ID", request_id), ("COOKIES", cookies)):
        request = request.replace(name.encode(), value.encode())
    return request


async def read_response(
    reader: asyncio.StreamReader, cookies: dict[str, str] | None = None, *, slow: bool = False
) -> list[str]:
    """Return the status, the headers but for those of the queue and those that differ by chance, and the body."""
    try:
        status, *fields = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
        headers = [(name.lower(), value) for name, value in (field.split(": ", 1) for field in fields)]
        body = b""
        if ("transfer-encoding", "chunked") in headers:
            while size := int(await reader.readline(), 16):
                body += (await reader.readexactly(size + 2))[:-2]
            await reader.readline()
        else:
            length = int(dict(headers).get("content-length", 0))
            while slow and len(body) < min(20_000, length):
                body += await reader.read(2000)
                await asyncio.sleep(0.1)
            body += await reader.readexactly(length - len(body))
    except asyncio.IncompleteReadError, ConnectionError:
        return ["the connection was closed"]
    if ("content-encoding", "gzip") in headers:
        body = gzip.decompress(body)
    response = [status]
    for name, value in headers:
        if name == "set-cookie" and cookies is not None:
            cookie, content = value.split(";")[0].split("=", 1)
            cookies[cookie] = content
            value = value.replace(content, "").partition("; expires=")[0]  # both have a time in them
        if not name.startswith(("x-ezthrottle", "date", "connection")):
            response.append(f"{name}: {value}")
    return [*response, body.decode(errors="backslashreplace") if len(body) < 10_000 else str(zlib.crc32(body))]


@pytest.fixture
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """Each test has a server of its own, because the apps' counts of responses only grow."""
    server = Server(request.param, tmp_path_factory.mktemp("server"))
    yield server
    server.kill()


async def differences(
    server: Server, trials: Iterable[tuple[str, int, Collection[str]]], queues: Collection[str] = ("inside", "outside")
) -> dict[str, object]:
    """Try stacks with the queue inside and outside of them; return what differs: as without it, and as with it."""
    found: dict[str, object] = {}
    for stack, wait_ms, clients in trials:
        expected = await server.run_trial("plain", stack, clients)
        for queue in queues:
            seen = await server.run_trial(queue, stack, clients, wait_ms)
            for name in expected:
                if expected[name] != seen[name]:
                    found[f"{stack}, queue {queue}, {wait_ms} ms: {name}"] = (expected[name], seen[name])
    return found


@pytest.mark.parametrize("server", QUICK, indirect=True)
async def test_responses_are_the_same_with_and_without_the_queue(server: Server) -> None:
    tried = enumerate(server.stacks[::3])
    trials = [(stack, 50 * (place % 2), MOST) for place, stack in tried]
    assert {} == await differences(server, trials, ["inside"])


@pytest.mark.extended
@pytest.mark.parametrize("server", SERVERS, indirect=True)
async def test_responses_are_the_same_on_each_server_after_waits_and_slow_clients(server: Server) -> None:
    places = range(len(CASES)) if "EZTHROTTLE_TEST_FULL_PARITY" in os.environ else [[*SERVERS].index(server.kind)]
    tried = enumerate(server.stacks)
    trials = [(stack, *CASES[(number + place) % len(CASES)]) for number, stack in tried for place in places]
    assert {} == await differences(server, trials)


@pytest.mark.parametrize("server", QUICK, indirect=True)
async def test_comparison_detects_a_queue_that_reads_ahead(server: Server) -> None:
    expected = await server.run_trial("plain", "nothing", MOST)
    seen = await server.run_trial("greedy", "nothing", MOST, 50)
    assert ["leaves without sending it"] == [name for name in expected if expected[name] != seen[name]]
