"""The example with plans from a database, on two workers and Redis, through a refund and a restart."""

import subprocess
import sys
from contextlib import contextmanager, suppress

import httpx
import pytest

from testsupport.helpers import ROOT, until, unused_port
from testsupport.launcher import Launched
from testsupport.redis_servers import redis_server

EXAMPLE = ROOT / "examples" / "plans"
pytestmark = pytest.mark.skipif(not EXAMPLE.is_dir(), reason="the examples are in the checkout, not in the wheel")


@contextmanager
def two_workers():
    port = unused_port()
    options = ["--app-dir", EXAMPLE, "--port", str(port), "--workers", "2"]

    def get(path, name="ada"):
        headers = {"authorization": f"Bearer demo-key-of-{name}", "connection": "close"}
        return client.get(f"http://127.0.0.1:{port}{path}", headers=headers)

    def is_ready():
        with suppress(httpx.TransportError):
            return get("/usage").is_success

    command = [sys.executable, "-m", "uvicorn", *options, "shop:app"]
    with httpx.Client() as client, Launched(command, grace_s=30.0) as server:
        server.wait_until(is_ready)
        yield get


def run(script, *arguments):
    return subprocess.run([sys.executable, EXAMPLE / script, *arguments], capture_output=True, text=True, check=False)


def test_usage_and_a_refund_outlast_a_restart(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run("database.py")
    with redis_server() as redis:
        monkeypatch.setenv("REDIS_URL", redis.url + "?socket_timeout=1")
        monkeypatch.setenv("EZTHROTTLE_SECRET", "0123456789abcdef" * 4)
        with two_workers() as get:
            assert [200] * 10 == [get("/report").status_code for _ in range(10)]
            assert 429 == get("/report", "bob").status_code
            until(lambda: get("/usage").json()["used"] == 10)

        assert "3 of 10 requests are left\n" == run("refund.py", "1", "3").stdout
        assert "nothing was refunded" in run("refund.py", "99", "3").stderr

        with two_workers() as get:
            assert [7] * 6 == [get("/usage").json()["used"] for _ in range(6)]
            assert [200] * 3 == [get("/report").status_code for _ in range(3)]
            until(lambda: get("/usage").json()["left"] == 0)
            until(lambda: get("/report").status_code == 429)
