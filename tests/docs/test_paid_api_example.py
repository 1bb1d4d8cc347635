"""The paid API through a month on four workers, which move to Redis in the middle."""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import islice
from pathlib import Path

import httpx
import pytest

from testsupport.helpers import ROOT, unused_port
from testsupport.launcher import Launched
from testsupport.redis_servers import redis_server

EXAMPLE = ROOT / "examples" / "paid_api"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not EXAMPLE.is_dir(), reason="the examples are in the checkout, not in the wheel"),
]

# The 16th lies in the month that began on the 1st, on the 5th and on the 15th.
FIRST = (datetime.now(UTC) - timedelta(days=100)).replace(day=16, hour=12)
MONTH = f"{FIRST:%Y-%m}"
NEXT = (FIRST + timedelta(days=20)).date()
OTHER_CLOCK = """import os, time
real_time, offset = time.time, os.open("offset", os.O_RDONLY)
time.time = lambda: real_time() + float(os.pread(offset, 20, 0))
"""


def set_day(days):
    offset_s = (FIRST + timedelta(days=days) - datetime.now(UTC)).total_seconds()
    with Path("offset").open("r+") as file:
        file.write(f"{offset_s:20.0f}")


@contextmanager
def serve(workers=4):
    port = unused_port()

    def get(name, path, method="GET", *, stream=False):
        headers = {"authorization": f"Bearer demo-key-of-{name}", "connection": "close"}
        request = client.build_request(method, f"http://127.0.0.1:{port}{path}", headers=headers)
        return client.send(request, stream=stream)

    def is_ready():
        with suppress(httpx.TransportError):
            return get("ada", "/usage").is_success

    options = [
        "--app-dir",
        EXAMPLE,
        "--port",
        str(port),
        "--workers",
        str(workers),
        "--timeout-worker-healthcheck",
        "60",
    ]
    with (
        httpx.Client(timeout=30) as client,
        Launched([sys.executable, "-m", "uvicorn", *options, "api:app"], grace_s=30.0) as server,
    ):
        server.wait_until(is_ready)
        get.server = server
        yield get


def live_through(days, get):
    """Each customer sends ten requests of three tokens a day, and one that fails. Return how many were served."""
    served = Counter()
    for day in days:
        set_day(day)
        for name in ("ada", "bob", "cleo"):
            with ThreadPoolExecutor(4) as pool:
                responses = pool.map(get, [name] * 10, ["/shout?text=a+b+c"] * 10)
            served[name] += sum(response.is_success for response in responses)
            assert get(name, "/shout?text=a+whisper").status_code in (429, 503)
    return served


def test_each_invoice_has_the_amount_that_its_customer_expects(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("offset").touch()
    set_day(0)
    Path("sitecustomize.py").write_text(OTHER_CLOCK)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("EZTHROTTLE_USAGE_DB", str(tmp_path / "usage.db"))

    with serve() as get:
        served = live_through(range(7), get)
    with redis_server() as redis:
        monkeypatch.setenv("EZTHROTTLE_REDIS_URL", redis.url + "?socket_timeout=1")
        monkeypatch.setenv("EZTHROTTLE_SECRET", "0123456789abcdef" * 4)
        with serve() as get:
            served += live_through(range(7, 13), get)
            assert {"used": 390, "left": 0} == get("cleo", "/usage").json()["tokens-per-month"]
            # Ada has reached her cap, and the others have begun their next month.
            assert {"bob": 9 + 10, "cleo": 30} == +live_through([21, 23, 25], get)

        set_day(31 + 1)
        script = subprocess.run([sys.executable, EXAMPLE / "invoices.py"], capture_output=True, text=True, check=False)

    # Bob's failure counts, because his plan has no free statuses.
    assert {"ada": 100, "bob": 19, "cleo": 130} == served
    assert (0, 2) == (script.returncode, script.stdout.count("so far")), script.stderr
    assert {
        f"{MONTH}-ada.txt": [
            f"id:ada, {MONTH}-15 to {NEXT.replace(day=14)}",
            "pro: 100 requests, 50 over at 0.02 = 1.0",
            "pro: 300 tokens, 0 over at 0.0015 = 0.0",
            "total: 1.0",
        ],
        f"{MONTH}-bob.txt": [
            f"id:bob, {MONTH}-01 to {NEXT.replace(day=1) - timedelta(days=1)}",
            "free: 20 requests, 0 over at 0.0 = 0.0",
            "free: 59 tokens, 0 over at 0.0 = 0.0",
            "total: 0.0",
        ],
        f"{MONTH}-cleo.txt": [
            f"id:cleo, {MONTH}-05 to {NEXT.replace(day=4)}",
            "scale: 130 requests, 30 over at 0.01 = 0.3",
            "scale: 390 tokens, 390 over at 0.001 = 0.39",
            "total: 0.69",
        ],
    } == {file.name: file.read_text().splitlines() for file in Path("invoices").iterdir()}


def test_streams_and_tasks_are_billed_through_hang_ups_and_a_killed_worker(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EZTHROTTLE_USAGE_DB", str(tmp_path / "usage.db"))
    long_text = "/echo?text=" + "+".join("a" * 200)

    def billed():
        command = [
            sys.executable,
            "-c",
            "from ezthrottle_provider.cli import main; main()",
            "usage",
            "--json",
            "--db",
            "usage.db",
        ]
        rows = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
        return {row["customer"]: (row["requests"], row["tokens"]) for row in rows}

    with serve(workers=1) as get:
        assert "a\nb\nc\n" == get("cleo", "/echo?text=a+b+c").text
        for _ in range(2):
            assert 202 == get("cleo", "/documents/1?text=a+b", "PUT").status_code
        with closing(get("bob", long_text, stream=True)) as stream:
            before_hang_up = len(list(islice(stream.iter_lines(), 5)))

        arrivals = []
        with closing(get("ada", long_text, stream=True)) as stream, suppress(httpx.TransportError):
            for _ in stream.iter_lines():
                arrivals.append(time.monotonic())
                if len(arrivals) == 25:
                    get.server.kill()
                    killed_at = time.monotonic()

    found = billed()
    assert (3, 3 + 2) == found["id:cleo"]
    # A token may have been on its way.
    assert found["id:bob"] in [(1, before_hang_up + more) for more in range(3)]
    assert sum(at < killed_at - 1 for at in arrivals) <= found["id:ada"][1] <= len(arrivals) + 1
