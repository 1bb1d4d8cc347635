"""Reloads of gunicorn with an embedded engine: every request is answered, and no job is lost, fails or is called twice.

One of four workers runs the engine of their SQLite file. The site gets 20 requests a second, and each submits a POST
that takes up to 3 s and must not be repeated. gunicorn gets SIGHUP every 5 s, and replaces a worker after 50 requests.
A worker that stops may close a connection before the app has read the request; these count as ``never_read``. The
control has ``grace = 0``.

    python -m loadtests.chaos_reloads [--quick] [--reloads 10]
"""

import asyncio
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import aiohttp
from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.errors import JobNotFoundError
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.helpers import unused_port
from testsupport.outbound.fake_api import api

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_RATE: Final = 20.0
_WORKERS: Final = {
    "sync": "app:wsgi",
    "gthread": "app:wsgi --threads 4",
    "uvicorn": "app:asgi -k uvicorn_worker.UvicornWorker",
}
_CONFIG: Final = """
[outbound]
store = "sqlite:///{folder}/jobs.db"
allow_private = true
grace = {grace}
destinations.localhost = {{ rps = 100, max_concurrent = 1000 }}
"""
_APP: Final = """
import functools, os, threading
from ezthrottle_provider import AsyncEZThrottle, EZThrottle

lock = threading.Lock()
client = functools.cache(lambda kind: kind(config="ezthrottle.toml"))

def wsgi(environ, start_response):  # its client is closed by Python's exit
    os.write(2, f"got {environ['PATH_INFO']};".encode())
    with lock:
        jobs = client(EZThrottle)
    receipt = jobs.submit_job(url=API + environ["PATH_INFO"], method="POST")
    start_response("200 OK", [])
    return [receipt["job_id"].encode()]

async def asgi(scope, receive, send):
    if scope["type"] == "lifespan":
        await receive()
        async with client(AsyncEZThrottle):
            await send({"type": "lifespan.startup.complete"})
            await receive()
        return await send({"type": "lifespan.shutdown.complete"})
    os.write(2, f"got {scope['path']};".encode())
    receipt = await client(AsyncEZThrottle).submit_job(url=API + scope["path"], method="POST")
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": receipt["job_id"].encode()})
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many reloads, how many seconds apart, and whether ``every`` variant is run or only the sync worker."""

    reloads: int
    apart_s: float
    every: bool


FULL = Plan(reloads=2, apart_s=5.0, every=True)
QUICK = Plan(reloads=2, apart_s=5.0, every=False)


async def _order(session: aiohttp.ClientSession, number: int) -> tuple[str, float]:
    """Return the id of the order's job (empty: an error), and how long the site took."""
    began = time.monotonic()
    with suppress(aiohttp.ClientError, TimeoutError):
        async with session.post(f"/{number}") as answer:  # a POST, which aiohttp does not send again by itself
            return await answer.text() if answer.ok else "", time.monotonic() - began
    return "", time.monotonic() - began


async def _load(server: subprocess.Popen[bytes], url: str, plan: Plan) -> list[tuple[str, float]]:
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    timeout = aiohttp.ClientTimeout(30)
    async with aiohttp.ClientSession(url, connector=connector, timeout=timeout) as session:
        while server.poll() is None:
            if (await _order(session, -1))[0]:
                break
            await asyncio.sleep(0.1)
        orders = []
        began = time.monotonic()
        between = round(plan.apart_s * _RATE)
        for number in range((plan.reloads + 1) * between):
            if number and not number % between:
                server.send_signal(signal.SIGHUP)
            orders.append(asyncio.create_task(_order(session, number)))
            await asyncio.sleep(began + len(orders) / _RATE - time.monotonic())
        return await asyncio.gather(*orders)


def _measure(options: str, plan: Plan, *, grace: float = 25.0) -> dict[str, float]:
    async def pay(request: web.Request) -> web.Response:
        await asyncio.sleep(random.Random(request.path).uniform(0, 3))
        return web.Response()

    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        destination = stack.enter_context(api())
        destination.always = pay
        (folder / "ezthrottle.toml").write_text(_CONFIG.format(folder=folder, grace=grace))
        (folder / "app.py").write_text(f"API = {destination.url.replace('127.0.0.1', 'localhost')!r}{_APP}")
        address = f"127.0.0.1:{unused_port()}"
        log = folder / "gunicorn.log"
        command = [sys.executable, "-m", "gunicorn", *f"-w 4 -b {address} --max-requests 50 {options}".split()]
        with log.open("wb") as output, subprocess.Popen(command, cwd=folder, stderr=output) as server:
            try:
                orders = asyncio.run(_load(server, f"http://{address}", plan))
            finally:
                server.terminate()
        outcomes: Counter[str] = Counter()
        with EZThrottle(config=folder / "ezthrottle.toml") as client:
            for job_id in filter(None, (job_id for job_id, _ in orders)):
                try:
                    outcomes["failed"] += not client.wait(job_id, 60).ok
                except JobNotFoundError, TimeoutError:
                    outcomes["lost"] += 1
        logged = log.read_text()
        was_read = [f"got /{number};" in logged for number, (job_id, _) in enumerate(orders) if not job_id]
        return {
            "jobs": len(orders),
            "workers": logged.count("Booting worker"),
            "slowest_s": round(max(took_s for _, took_s in orders), 2),
            "unanswered": was_read.count(True),
            "never_read": was_read.count(False),
            "lost": outcomes["lost"],
            "failed": outcomes["failed"],
            "called_twice": sum(calls > 1 for path, calls in Counter(destination.paths).items() if path != "/-1"),
        }


def measure(plan: Plan) -> Report:
    """Reload each variant under load, and then one without grace."""
    report = Report("Reloads of gunicorn")
    variants = [(kind, preload) for kind in _WORKERS for preload in ("", " --preload")]
    control = _measure(_WORKERS["sync"], QUICK, grace=0.0)
    for kind, preload in variants if plan.every else variants[:1]:
        found = _measure(_WORKERS[kind] + preload, plan)
        report.limits(kind + preload, found, unanswered=0, never_read=plan.reloads, lost=0, called_twice=0)
        report.at_most(f"{kind}{preload}: failed", found["failed"], 0, control=control["failed"])
    return report


if __name__ == "__main__":
    run(measure, FULL, QUICK)
