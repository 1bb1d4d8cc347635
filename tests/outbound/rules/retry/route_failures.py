"""Makes a route fail under load, and measures how many requests and jobs that costs."""

import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import quantiles
from typing import Any, NamedTuple

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.http.client import HTTPTransport
from ezthrottle_provider.outbound.http.models import Failure, RawResponse, Request
from ezthrottle_provider.outbound.jobs.backends import embedded

FLAPS_S = 0.3
"""A flapping route alternates between 503 and 200 at this interval."""

FAULTS = {"returns 503": signal.SIGUSR1, "is killed": signal.SIGKILL, "is a black hole": signal.SIGSTOP}

_JOBS = 40  # per concurrent request
_SERVER = """
import asyncio
from aiohttp import web
async def respond(request):
    await asyncio.sleep(0.01)
    return web.Response(text="ok", status=503 if broken else 200)
broken = False
def breaks():
    global broken
    broken = not broken
async def main():
    runner = web.AppRunner(app := web.Application(), access_log=None)
    app.router.add_route("*", "/{path:.*}", respond)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    asyncio.get_running_loop().add_signal_handler(10, breaks)
    print(runner.addresses[0][1], flush=True)
    await asyncio.sleep(60)
asyncio.run(main())
"""


class FailureCost(NamedTuple):
    """What the failure of a route has cost."""

    jobs_failed: int
    calls_failed: int
    probes: int  # requests that took the route after its failure should have been detected
    lasted_s: float  # from the failure to the end of the last request


class _Sent(NamedTuple):
    url: str
    began: float
    ended: float
    ok: bool


class _RecordingTransport(HTTPTransport):
    """A transport that records each request."""

    sent: list[_Sent]

    async def send(self, request: Request) -> RawResponse | Failure:
        began = time.monotonic()
        ok = False
        try:
            outcome = await super().send(request)
            ok = isinstance(outcome, RawResponse) and outcome.status < 500
            return outcome
        finally:
            self.sent.append(_Sent(request.url, began, time.monotonic(), ok))


@contextmanager
def _server() -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run a destination in its own process. It responds after 10 ms, and signals inject its faults."""
    process = subprocess.Popen([sys.executable, "-c", _SERVER], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    try:
        yield process, f"http://127.0.0.1:{int(process.stdout.readline())}"
    finally:
        process.kill()
        process.wait()
        process.stdout.close()


def fail_route(folder: Path, fault: str, concurrency: int, *, jobs: int = _JOBS) -> FailureCost:
    """Inject a fault into the preferred one of two routes. Any name that is not in ``FAULTS`` makes it flap.

    ``jobs`` is the number of jobs per concurrent request.
    """
    sent = _RecordingTransport.sent = []
    original = embedded.HTTPTransport
    embedded.HTTPTransport = _RecordingTransport
    try:
        with _server() as (first, first_url), _server() as (_, other_url):
            client = EZThrottle(
                store=f"sqlite:///{folder / 'dying.db'}",
                allow_private=True,
                **_routes(first_url, other_url, concurrency),
            )
            client.submit_many([{"url": f"http://api.test/{number}"} for number in range(jobs * concurrency)])
            while len(sent) < _JOBS * concurrency // 4:
                time.sleep(0.001)
            failed_at = _inject_fault(first, fault, client)
            failed = len(client.list("failed"))
            client.close()
    finally:
        embedded.HTTPTransport = original  # type: ignore[misc]
    return _measure(sent, first_url, failed_at, failed)


def _routes(first: str, other: str, concurrency: int) -> dict[str, Any]:
    entries = [{"name": "first", "url": first, "prefer": 200}, {"name": "other", "url": other}]
    return {"rps": 10_000, "destinations": {"api.test": {"max_concurrent": concurrency, "routes": entries}}}


def _inject_fault(server: subprocess.Popen[str], fault: str, client: EZThrottle) -> float:
    """Inject a fault, wait until all jobs have finished, and return the time of the fault."""
    server.send_signal(FAULTS.get(fault, signal.SIGUSR1))
    failed_at = changed = time.monotonic()
    while client.waiting:
        time.sleep(0.005)
        if fault not in FAULTS and time.monotonic() > changed + FLAPS_S:
            changed += FLAPS_S
            server.send_signal(signal.SIGUSR1)
    return failed_at


def _measure(sent: Sequence[_Sent], route: str, failed_at: float, failed: int) -> FailureCost:
    on_route = [call for call in sent if call.url.startswith(route)]
    slowest = quantiles([call.ended - call.began for call in on_route if call.ended < failed_at], n=100)[-1]
    detected_at = failed_at + 0.3 + 4 * slowest
    return FailureCost(
        jobs_failed=failed,
        calls_failed=sum(not call.ok for call in on_route),
        probes=sum(call.began > detected_at for call in on_route),
        lasted_s=max(call.ended for call in sent) - failed_at,
    )
