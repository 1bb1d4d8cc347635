"""Ten faults of a cluster of servers, while clients submit 40 jobs a second to whichever server answers.

Three ``ezthrottle serve`` share a store in Redis, each through a proxy of its own. Servers are killed, stopped in turn,
paused, slow and cut off; the store is away, silent and slow; servers come and go. At the end every accepted job must
have completed, none may be there twice, a call may only have been made again where a server was away for longer than
docs/workers.md says, and no client may have waited for more than two seconds while one server was up.

    python -m loadtests.chaos_servers [--quick]
"""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import aiohttp
from aiohttp import web

from ezthrottle_provider.testing import OwnServer, Proxy, find_server
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.helpers import unused_port
from tests.outbound.apis import API, api

__all__ = ["FULL", "QUICK", "Plan", "measure"]

DURABLE: Final = (("appendonly", "yes"), ("appendfsync", "always"))
RATE: Final = 40.0
TAKES_S: Final = 0.2
TRIES_S: Final = 1.5  # then a client asks another server
LONGEST_S: Final = 2.0
_ENDS_WITHIN_S: Final = 60.0


class Servers:
    """``ezthrottle serve`` processes with one store, each behind a proxy, to be harmed."""

    def __init__(self, redis: OwnServer, folder: Path, stack: ExitStack) -> None:
        self.redis = redis
        self.ways: list[Proxy] = []
        self.urls: list[str] = []
        self.processes: list[subprocess.Popen[bytes]] = []
        self._folder = folder
        self._stack = stack
        (folder / "server.toml").write_text(
            "[outbound]\nplaintext = true\nallow_private = true\nrps = 1000\n[inbound]\nmax_concurrent = 200\n"
        )

    def add(self) -> int:
        """Start one more, and return its number."""
        way = self._stack.enter_context(Proxy(*self.redis.address))
        self.ways.append(way)
        self.urls.append(f"http://127.0.0.1:{unused_port()}")
        self.processes.append(self._launch(len(self.ways) - 1))
        return len(self.ways) - 1

    def start(self, number: int) -> None:
        """Start one again that has ended."""
        self.processes[number] = self._launch(number)

    def _launch(self, number: int) -> subprocess.Popen[bytes]:
        host, port = self.ways[number].address
        port_here = self.urls[number].rpartition(":")[2]
        command = [str(Path(sys.executable).with_name("ezthrottle")), "serve", "--port", port_here, "--allow-private"]
        options = ["--store", f"redis://{host}:{port}/0", "--config", str(self._folder / "server.toml")]
        with (self._folder / f"server-{number}.log").open("ab") as log:
            process = subprocess.Popen([*command, *options], stdout=log, stderr=log, cwd=self._folder)
        self._stack.callback(_end, process)
        return process


class Client:
    """Submits jobs to one server after the other until one accepts each."""

    def __init__(self, servers: Servers, destination: str) -> None:
        self.accepted: dict[int, str] = {}
        self.ids: dict[int, set[str]] = {}
        self.longest_s = 0.0  # from the first try of a job until a server has accepted it
        self.slowest_s = 0.0  # a refusal
        self.refused = 0
        self._servers = servers
        self._destination = destination
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, session: aiohttp.ClientSession, over: asyncio.Event) -> None:
        """Submit until it is over, and until each submission was accepted."""
        number, began = 0, time.monotonic()
        while not over.is_set():
            task = asyncio.create_task(self._submit(session, number))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            number += 1
            await asyncio.sleep(max(0.0, began + number / RATE - time.monotonic()))
        await asyncio.gather(*self._tasks)

    async def _submit(self, session: aiohttp.ClientSession, number: int) -> None:
        job = {
            "user_id": f"u{number % 5}",
            "url": f"{self._destination}/{number}",
            "method": "POST",
            "headers": {"Authorization": f"Bearer {number % 7}"},
            "webhook_url": f"{self._destination}/hook/{number}",
            "idempotent_key": f"job-{number}",
        }
        tries, first = number, time.monotonic()
        while True:
            urls = self._servers.urls
            url = urls[tries % len(urls)]
            tries += 1
            began = time.monotonic()
            try:
                async with session.post(f"{url}/jobs", json=job) as answer:
                    said = await answer.json()
                    now = time.monotonic()
                    if answer.status in (200, 201):
                        self.longest_s = max(self.longest_s, now - first)
                        self.ids.setdefault(number, set()).add(said["job_id"])
                        self.accepted[number] = said["job_id"]
                        return
                    self.refused += 1
                    self.slowest_s = max(self.slowest_s, now - began)
            except (TimeoutError, OSError, aiohttp.ClientError):  # this server is away; the next one is not
                pass
            await asyncio.sleep(0.1)


Fault = Callable[[Servers], Awaitable[None]]


async def _killed(servers: Servers) -> None:
    servers.processes[0].kill()
    await asyncio.sleep(1.0)
    servers.start(0)
    await asyncio.sleep(3.0)


async def _stopped_in_turn(servers: Servers) -> None:
    async with aiohttp.ClientSession() as session:
        for number in range(3):
            servers.processes[number].terminate()
            await asyncio.to_thread(servers.processes[number].wait)
            servers.start(number)
            await _until_ready(session, servers.urls[number])


async def _paused(servers: Servers) -> None:
    servers.processes[1].send_signal(signal.SIGSTOP)
    await asyncio.sleep(3.0)
    servers.processes[1].send_signal(signal.SIGCONT)


async def _slow_server(servers: Servers) -> None:
    servers.ways[2].latency_s = 0.2
    await asyncio.sleep(4.0)
    servers.ways[2].latency_s = 0.0


async def _cut_off(servers: Servers) -> None:
    servers.ways[0].black_hole()
    await asyncio.sleep(3.0)
    servers.ways[0].pass_through()


async def _refused(servers: Servers) -> None:
    servers.ways[1].refuse()
    await asyncio.sleep(1.0)
    servers.ways[1].pass_through()


async def _store_restarted(servers: Servers) -> None:
    await asyncio.to_thread(servers.redis.kill)
    await asyncio.sleep(2.0)
    await asyncio.to_thread(servers.redis.restart)


async def _store_silent(servers: Servers) -> None:
    servers.redis.pause()
    await asyncio.sleep(3.0)
    servers.redis.resume()


async def _store_slow(servers: Servers) -> None:
    for way in servers.ways:
        way.latency_s = 0.1
    await asyncio.sleep(3.0)
    for way in servers.ways:
        way.latency_s = 0.0


async def _scaled(servers: Servers) -> None:
    number = servers.add()
    await asyncio.sleep(4.0)
    servers.processes[number].terminate()
    await asyncio.to_thread(servers.processes[number].wait)
    servers.urls.pop()


FAULTS: Final[dict[str, Fault]] = {
    "a server is killed": _killed,
    "all servers are stopped in turn": _stopped_in_turn,
    "a server is paused": _paused,
    "a server is slow": _slow_server,
    "a server is cut off from the store": _cut_off,
    "its connections are refused": _refused,
    "the store is restarted": _store_restarted,
    "the store is silent": _store_silent,
    "the store is slow": _store_slow,
    "a server comes and goes": _scaled,
}
REPEATS: Final = frozenset({"a server is killed"})
"""The faults in which a server with calls in progress is away for longer than the manual allows."""
NO_SERVER: Final = frozenset({"the store is restarted", "the store is silent"})
"""The faults in which no server can accept a job: each has to say so."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which faults."""

    faults: tuple[str, ...] = field(metadata={"choices": list(FAULTS)})


FULL = Plan(faults=tuple(FAULTS))
QUICK = Plan(faults=FULL.faults[::3])


def measure(plan: Plan) -> Report:
    """Give each fault a cluster of its own."""
    report = Report("Faults of servers and their store")
    for name in plan.faults:
        found = _during(name)
        report.limits(name, found, lost=0, unfinished=0, twice=0, slowest_s=LONGEST_S)
        if name not in NO_SERVER:
            report.limits(name, found, longest_s=LONGEST_S)
        if name not in REPEATS:
            report.limits(name, found, again=0)
    return report


def _during(fault: str) -> dict[str, Any]:
    """Submit jobs during a fault, wait for all of them, and count what went wrong."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        redis = stack.enter_context(OwnServer(find_server(), options=DURABLE))
        destination = stack.enter_context(api())
        destination.always = _slowly
        servers = Servers(redis, folder, stack)
        for _ in range(3):
            servers.add()
        return asyncio.run(_measure(servers, destination, FAULTS[fault]))


async def _measure(servers: Servers, destination: API, harm: Fault) -> dict[str, Any]:
    client, over = Client(servers, destination.url), asyncio.Event()
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TRIES_S)) as session:
        for url in servers.urls:
            await _until_ready(session, url)
        submits = asyncio.create_task(client.run(session, over))
        await asyncio.sleep(1.5)
        await harm(servers)
        await asyncio.sleep(1.0)
        over.set()
        await submits
        statuses = await _statuses(session, servers.urls, list(client.accepted.values()))
    calls = Counter(call.path for call in destination.calls if "/hook/" not in call.path)
    return {
        "accepted": len(client.accepted),
        "refused": client.refused,
        "lost": sum(f"/{number}" not in calls for number in client.accepted),
        "unfinished": sum(status != "completed" for status in statuses),
        "twice": sum(len(ids) > 1 for ids in client.ids.values()),
        "again": calls.total() - len(calls),
        "longest_s": round(client.longest_s, 2),
        "slowest_s": round(client.slowest_s, 2),
    }


async def _slowly(_: web.Request) -> web.Response:
    await asyncio.sleep(TAKES_S)
    return web.Response()


async def _until_ready(session: aiohttp.ClientSession, url: str) -> None:
    end = time.monotonic() + 30
    while time.monotonic() < end:
        try:
            async with session.get(f"{url}/ready") as answer:
                if answer.status == 200:
                    return
        except (OSError, aiohttp.ClientError):
            pass
        await asyncio.sleep(0.05)
    raise RuntimeError(f"{url} did not start")


async def _statuses(session: aiohttp.ClientSession, urls: Sequence[str], job_ids: Sequence[str]) -> list[str]:
    """Return where the jobs stand once all have ended, or after a minute."""
    left, found = set(job_ids), {}
    end = time.monotonic() + _ENDS_WITHIN_S
    while left and time.monotonic() < end:
        for job_id in sorted(left):
            try:
                async with session.get(f"{urls[0]}/jobs/{job_id}") as answer:
                    found[job_id] = (await answer.json()).get("status", str(answer.status))
            except (TimeoutError, OSError, aiohttp.ClientError):
                break
            if found[job_id] in ("completed", "failed"):
                left.discard(job_id)
        await asyncio.sleep(0.2)
    return [found.get(job_id, "missing") for job_id in job_ids]


def _end(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        process.send_signal(signal.SIGCONT)
        process.kill()
    process.wait()


if __name__ == "__main__":
    run(measure, FULL, QUICK)
