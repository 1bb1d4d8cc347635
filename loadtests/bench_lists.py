"""What a server needs to list jobs, to tell the status of one and to render its metrics, whatever its store holds.

Three stores are compared: an empty one, one with 200 results of 10 MB, and one with 200,000 waiting jobs. With the full
ones a server may take at most 50 MB of memory and a second more for all of it.

    python -m loadtests.bench_lists [--quick] [--redis]
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.testing import OwnServer, find_server
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.helpers import unused_port
from tests.outbound.apis import api, closed_port

__all__ = ["FULL", "QUICK", "Plan", "measure"]

SIZE: Final = 9_900_000  # bytes
MOST_MB: Final = 50.0
MOST_S: Final = 1.0
_BATCH: Final = 5_000
_STARTS_S: Final = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many results and waiting jobs; in ``redis`` instead of a file they need the memory."""

    results: int
    waiting: int
    redis: bool = False


FULL = Plan(results=200, waiting=200_000)
QUICK = Plan(results=20, waiting=20_000)


def measure(plan: Plan) -> Report:
    """Compare both full stores with the empty one."""
    report = Report("What a server takes more than with an empty store")
    empty = _cost(lambda client: "", in_redis=plan.redis)
    with closed_port() as closed:  # an engine sees the jobs that wait
        for name, fill in (
            (f"{plan.results} results", lambda client: _fill_results(client, plan.results)),
            (f"{plan.waiting:,} waiting jobs", lambda client: _fill_waiting(client, closed, plan.waiting)),
        ):
            found = _cost(fill, in_redis=plan.redis)
            report.at_most(f"{name}: MB", found["mb"] - empty["mb"], MOST_MB)
            report.at_most(f"{name}: s", found["s"] - empty["s"], MOST_S)
    return report


def _cost(fill: Callable[[EZThrottle], str], *, in_redis: bool) -> dict[str, float]:
    """Fill a store, ask a server on it for lists, a status and metrics, and return the memory (MB) and the seconds."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        store = f"sqlite:///{folder}/jobs.db"
        if in_redis:
            store = stack.enter_context(OwnServer(find_server())).url
        (folder / "server.toml").write_text("[outbound]\nplaintext = true\n")
        config = load_outbound(store=store, plaintext=True, allow_private=True, rps=1000, destinations=_ONE_AT_ONCE)
        with EZThrottle(config=config) as client:
            job_id = fill(client)
        port = str(unused_port())
        command = [str(Path(sys.executable).with_name("ezthrottle")), "serve", "--port", port, "--store", store]
        with (folder / "log").open("wb") as log:
            process = subprocess.Popen(
                [*command, "--config", str(folder / "server.toml")], stdout=log, stderr=log, cwd=folder
            )
        stack.callback(_end, process)
        _until_ready(f"http://127.0.0.1:{port}")
        before = _most_mb(process.pid)
        began = time.monotonic()
        for path in (
            "/client/jobs",
            "/client/jobs?status=queued&most=1000",
            f"/client/jobs/{job_id}?brief=1",
            "/metrics",
        ):
            _ask(f"http://127.0.0.1:{port}{path}")
        return {"s": time.monotonic() - began, "mb": _most_mb(process.pid) - before}


_ONE_AT_ONCE: Final = {"127.0.0.1": {"max_concurrent": 1}}


def _fill_results(client: EZThrottle, results: int) -> str:
    from aiohttp import web

    async def large(_: web.Request) -> web.Response:
        return web.Response(body=b"x" * SIZE)

    with api() as destination:
        destination.always = large
        jobs = client.submit_many([{"url": f"{destination.url}/{n}"} for n in range(results)])
        while client.waiting:
            time.sleep(0.1)
    return str(jobs[-1]["job_id"])


def _fill_waiting(client: EZThrottle, api: str, jobs: int) -> str:
    job = {"url": f"{api}/report", "retry_at": int((time.time() + 86_000) * 1000)}
    made: list[Any] = []
    for first in range(0, jobs, _BATCH):
        made = client.submit_many([{**job, "user_id": f"u{n % 20}"} for n in range(first, first + _BATCH)])
    return str(made[-1]["job_id"])


def _ask(url: str) -> bytes:
    try:
        with urllib.request.urlopen(url, timeout=60) as answer:
            found: bytes = answer.read()
            return found
    except urllib.error.HTTPError as refused:
        if refused.code == 404:  # there is no job
            return b""
        raise


def _until_ready(url: str) -> None:
    end = time.monotonic() + _STARTS_S
    while True:
        try:
            _ask(f"{url}/ready")
            return
        except OSError:
            if time.monotonic() > end:
                raise
        threading.Event().wait(0.05)


def _most_mb(process: int) -> float:
    lines = Path(f"/proc/{process}/status").read_text().splitlines()
    return next(int(line.split()[1]) / 1000 for line in lines if line.startswith("VmHWM"))


def _end(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    process.wait()


if __name__ == "__main__":
    run(measure, FULL, QUICK)
