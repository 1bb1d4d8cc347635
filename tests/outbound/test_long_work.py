"""The long-running examples repeat no finished work after a rate limit or a crash."""

import asyncio
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
from aiohttp import web

from testsupport.outbound.fake_api import API

FOLDER = Path(__file__).resolve().parents[2] / "examples" / "long_work"
RECORDS = 3_000
MAX_REPEATS = 200  # the example makes at most 100 calls at once, and as many results may wait for the disk


def start(name: str, folder: Path, *arguments: str) -> subprocess.Popen[str]:
    """Run an example in a folder of its own."""
    command = [sys.executable, str(FOLDER / name), *arguments]
    return subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True)


@pytest.mark.extended
def test_rate_limited_workflow_step_repeats_no_earlier_step(destination: API, tmp_path: Path) -> None:
    async def respond(request: web.Request) -> web.Response:
        limited = request.path == "/steps/8" and destination.paths.count("/steps/8") <= 3
        return web.Response(status=429, headers={"Retry-After": "0"}) if limited else web.Response()

    destination.always = respond
    output, _ = start("workflow.py", tmp_path, destination.url).communicate(timeout=60)
    assert destination.paths == [f"/steps/{number}" for number in (1, 2, 3, 4, 5, 6, 7, 8, 8, 8, 8, 9, 10)]
    assert len(output.splitlines()) == 10
    assert "/steps/8: 200 after 4 tries" in output


@pytest.mark.extended
def test_killed_workflow_resumes_at_the_interrupted_step(destination: API, tmp_path: Path) -> None:
    async def respond(request: web.Request) -> web.Response:
        if destination.paths in (["/steps/1", "/steps/2"], ["/steps/1", "/steps/2", "/steps/2", "/steps/3"]):
            killed.append(running[-1].kill())
            await asyncio.sleep(10)
        return web.Response()

    destination.always = respond
    running: list[subprocess.Popen[str]] = []
    killed: list[None] = []
    for _ in range(3):
        running.append(start("workflow.py", tmp_path, destination.url))
        output, _ = running[-1].communicate(timeout=60)
    assert 2 == len(killed)
    assert destination.paths == [f"/steps/{number}" for number in (1, 2, 2, 3, 3, 4, 5, 6, 7, 8, 9, 10)]
    assert 2 == len({call.headers["Idempotency-Key"] for call in destination.calls[1:5]})
    assert len(output.splitlines()) == 10


def killed_batch(destination: API, folder: Path, records: int) -> int:
    """Kill the batch after a third of its records and start it again; return how many calls were made twice."""
    batch = start("batch.py", folder, destination.url, str(records))
    while len(destination.calls) < records // 3:
        time.sleep(0.005)
    batch.kill()
    batch.communicate()
    assert len(destination.calls) < records
    output, _ = start("batch.py", folder, destination.url, str(records)).communicate(timeout=600)
    assert f"{records:,} records are there" in output
    calls = Counter(destination.paths)
    assert len(calls) == records
    return calls.total() - records


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("latency_s", [0.0, 0.3])
def test_killed_batch_resumes_with_few_repeats(destination: API, tmp_path: Path, latency_s: float) -> None:
    async def respond(request: web.Request) -> web.Response:
        await asyncio.sleep(latency_s)
        return web.Response()

    destination.always = respond
    assert killed_batch(destination, tmp_path, RECORDS) <= MAX_REPEATS
