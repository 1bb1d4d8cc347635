"""A rolling deploy under load: no job is rejected, fails, or is called twice.

Three servers and three workers on one Redis are replaced one after another, and Redis is killed in the middle and is
back after 5 s. A client submits 20 POST requests a second, and tries another server if one refuses the connection.
Each call takes 1 to 8 s. Half of them have an Idempotency-Key, so they may be repeated.
The control has a grace period of 1 s.

    python -m loadtests.chaos_deploys [--deploys 3]
"""

import asyncio
import logging
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final

import aiohttp
from aiohttp import web

from ezthrottle_provider import EZThrottle
from loadtests.chaos_workers import DURABLE
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.helpers import unused_port
from testsupport.outbound.fake_api import api
from testsupport.outbound.job_server import AS_OPERATOR, OPERATOR_KEY
from testsupport.redis_servers import OwnServer, find_server

__all__ = ["FULL", "Plan", "measure"]

_RATE: Final = 20.0
_AWAY_S: Final = 5.0
_CONFIG: Final = """
[outbound]
store = "{url}"
plaintext = true
allow_private = true
destinations."127.0.0.1" = {{ rps = 100, max_concurrent = 1000 }}
"""


class _Fleet:
    """Three servers and three workers."""

    def __init__(self, folder: Path, stack: ExitStack, options: tuple[str, ...]) -> None:
        self.ports = [unused_port() for _ in range(3)]
        self._commands = [
            (*one, *options)
            for port in self.ports
            for one in (("serve", "--port", str(port), "--api-key", OPERATOR_KEY), ("worker",))
        ]
        self._running: dict[tuple[str, ...], subprocess.Popen[bytes]] = {}
        self._logs = (folder / f"{number}.log" for number in count())
        self._folder = folder
        self._stack = stack

    def deploy(self) -> None:
        """Stop each process, if there is one, and start it again."""
        for command in self._commands:
            if (process := self._running.get(command)) is not None:
                process.terminate()
                process.wait(30)
            while not self._start(command):  # without its Redis it ends, and a supervisor starts it again
                time.sleep(1.0)

    def _start(self, command: tuple[str, ...]) -> bool:
        log = next(self._logs)
        with log.open("wb") as output:
            program = [sys.executable, "-u", str(Path(sys.executable).with_name("ezthrottle")), *command]
            process = self._running[command] = subprocess.Popen(program, stdout=output, stderr=output, cwd=self._folder)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        while process.poll() is None and "running" not in log.read_text():
            time.sleep(0.05)
        return process.poll() is None


async def _submit(session: aiohttp.ClientSession, ports: list[int], url: str, number: int) -> str:
    """Return the id of a job; empty: it was not accepted."""
    headers = [["Authorization", f"Bearer {number % 7}"]]
    job = {"url": f"{url}/{number}", "method": "POST", "headers": headers}
    path = "/client/jobs"
    sent = [{**job, "once": str(number)}]
    if number % 2:
        path = "/jobs"
        headers.append(["Idempotency-Key", str(number)])
        sent = {**job, "user_id": "anna", "idempotent_key": str(number)}
    for tries in range(len(ports)):
        try:
            async with session.post(
                f"http://127.0.0.1:{ports[(number + tries) % len(ports)]}{path}", json=sent
            ) as answer:
                receipt = await answer.json()
                return "" if answer.status >= 400 else receipt["job_id"] if number % 2 else receipt[0][0]
        except aiohttp.ClientConnectionError:
            continue
    return ""


async def _run(fleet: _Fleet, redis: OwnServer, url: str, *, deploys: int, restart: bool) -> list[str]:
    async def restart_redis() -> None:
        await asyncio.sleep(20 * deploys)
        redis.kill()
        await asyncio.sleep(_AWAY_S)
        await asyncio.to_thread(redis.restart)

    async def deploy() -> None:
        await asyncio.sleep(5)
        for _ in range(deploys):
            await asyncio.to_thread(fleet.deploy)

    await asyncio.to_thread(fleet.deploy)
    faults = asyncio.gather(deploy(), *([restart_redis()] if restart else []))
    async with aiohttp.ClientSession(headers=AS_OPERATOR, connector=aiohttp.TCPConnector(limit=0)) as session:
        submitted = []
        began = time.monotonic()
        while not faults.done():
            submitted.append(asyncio.create_task(_submit(session, fleet.ports, url, len(submitted))))
            await asyncio.sleep(began + len(submitted) / _RATE - time.monotonic())
        await faults
        return await asyncio.gather(*submitted)


def _measure(*options: str, deploys: int, restart: bool = False) -> dict[str, int]:
    async def pay(request: web.Request) -> web.Response:
        await asyncio.sleep(random.Random(request.path).uniform(1, 8))
        return web.Response()

    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        redis = stack.enter_context(OwnServer(find_server(), options=DURABLE))
        destination = stack.enter_context(api())
        destination.always = pay
        (folder / "ezthrottle.toml").write_text(_CONFIG.format(url=redis.url))
        ids = asyncio.run(
            _run(_Fleet(folder, stack, options), redis, destination.url, deploys=deploys, restart=restart)
        )
        with EZThrottle(config=folder / "ezthrottle.toml", idle=True) as client:
            failed = sum(not client.wait(job_id, 120).ok for job_id in ids if job_id)
        twice = sum(calls > 1 for calls in Counter(destination.paths).values())
    return {"jobs": len(ids), "not_accepted": ids.count(""), "failed": failed, "called_twice": twice}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many times each process is replaced."""

    deploys: int


FULL = Plan(deploys=1)


def measure(plan: Plan) -> Report:
    """Deploy under load, and then with too short a grace period."""
    report = Report("A rolling deploy")
    logging.disable(logging.ERROR)
    found = _measure(deploys=plan.deploys, restart=True)
    control = _measure("--grace", "1", deploys=1)
    report.limits("deploy", found, not_accepted=0)
    for name in ("failed", "called_twice"):
        report.at_most(f"deploy: {name}", found[name], 0, control=control[name])
    return report


if __name__ == "__main__":
    run(measure, FULL)
