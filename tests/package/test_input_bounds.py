"""Hostile input gets a refusal or takes linear time. Each case runs in a process with caps on memory and CPU time."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

CAPPED = """
import pathlib, resource, time
{setup}
used = int(pathlib.Path("/proc/self/statm").read_text().split()[5]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_DATA, (used + 100 * 2**20,) * 2)
resource.setrlimit(resource.RLIMIT_CPU, (round(time.process_time()) + 4,) * 2)
print({result})
"""
SERVER = """
import contextlib, socket, subprocess, sys, atexit, httpx
with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
command = [sys.executable, "-c", "from ezthrottle_provider.cli import main; main()", "serve", "--port", str(port)]
server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
atexit.register(lambda: (server.terminate(), server.wait()))
client = httpx.Client(base_url=f"http://127.0.0.1:{port}", transport=httpx.HTTPTransport(retries=8), timeout=60)
client.get("/health")
client.headers["authorization"] = "Bearer " + pathlib.Path("ezthrottle.db.operator-key").read_text().strip()

def peak_mb():
    return int(pathlib.Path(f"/proc/{server.pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024

def within_30_mb(action):
    before = peak_mb()
    return action(), peak_mb() - before < 30

def send_headers():
    with socket.create_connection(("127.0.0.1", port)) as link, contextlib.suppress(OSError):
        link.sendall(b"GET /health HTTP/1.1\\r\\n")
        for _ in range(400):
            link.sendall(b"a: b\\r\\n" * 10_000)
        return "accepted"
    return "closed"

def send_ids(count):
    return client.post("/client/statuses", content=b"[" + b'"ab",' * count + b'"ab"]').status_code
"""
CASES = {
    "endless headers": (SERVER, "within_30_mb(send_headers)", "('closed', True)"),
    "lists of ids": (
        SERVER,
        "within_30_mb(lambda: [*map(send_ids, (9, 10**5, 2 * 10**6))])",
        "([200, 400, 413], True)",
    ),
    "an endless event": (
        "from ezthrottle_provider.gateway.inference.merging import StreamMerger; merger = StreamMerger()",
        "sum(len(merger.feed(b'x' * 2**16)) for _ in range(4_000)) > 200 * 2**20",
        "True",
    ),
    "a path of dots": (
        "from ezthrottle_provider.config import Route\n"
        "from ezthrottle_provider.inbound.routes import PolicyTable\n"
        "paths = ['/files/{name}.{ext}', '/files/{a}.{b}.{c}/x', '/files/{a}{b}', '/files/*.{a}.{b}/y', '/*/{a}.{b}']\n"
        "table = PolicyTable([Route(path=path) for path in paths], ())",
        "[table['GET', '/files/' + '.' * 60_000 + end].pattern for end in ('', '/z')]",
        "['/files/{name}.{ext}', '']",
    ),
    "a key of many parts": (
        "import tomllib; from ezthrottle_provider.config import examine\n"
        "def problems(text):\n"
        "    pathlib.Path('a.toml').write_text(text)\n"
        "    return {problem.message for problem in examine('a.toml').problems}\n"
        "keys = ['a.' * 20_000 + 'a', '\"a\" . ' * 900 + 'a']",
        "set.union(*(problems(form % key) for key in keys for form in ('%s = 1', '[%s]', 'a = {b = 1, %s = 1}')))",
        "{'a key has more than 32 parts'}",
    ),
    "a line without end": (
        "from click.testing import CliRunner; from ezthrottle_provider.cli.replay import command\n"
        "import gzip, ezthrottle_provider.replay.report\n"
        "pathlib.Path('log.gz').write_bytes(gzip.compress(b'a \"b ' * 2**20, 1) * 40)",
        "'line 1 has more than' in CliRunner().invoke(command, ['log.gz']).output",
        "True",
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_input_has_a_bound(name, tmp_path):
    setup, result, expected = CASES[name]
    program = CAPPED.format(setup=setup, result=result)
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert expected == done.stdout.strip(), done.stderr[-2000:]
