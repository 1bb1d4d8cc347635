"""One incident on one server with one limiter, and whether it was contained."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from http import HTTPStatus
from statistics import quantiles
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from ezthrottle_provider.testing import redis_server
from loadtests.harness.flood_clients import running
from testsupport.helpers import raise_open_files, unused_port

from .traffic import INCIDENTS, NO_RESPONSE, NOISY, PLACES, Incident, Response, Traffic

_MAX_P95_S: Final = 0.25
_APPS: Final = "loadtests.harness.incidents.apps"
_UVICORN: Final = "uvicorn --host 127.0.0.1 --port {port} --log-level warning --factory"
_GUNICORN: Final = "gunicorn --bind 127.0.0.1:{port} --no-control-socket --preload"
SERVERS: Final = {
    "sync-workers": f"{_GUNICORN} --workers 8 {_APPS}:flask()",
    "few-threads": f"{_GUNICORN} --workers 2 --threads 4 {_APPS}:flask()",
    "many-threads": f"{_GUNICORN} --threads 32 {_APPS}:flask()",
    "fastapi-awaits": f"{_UVICORN} {_APPS}:fastapi_awaits",
    "fastapi-def": f"{_UVICORN} {_APPS}:fastapi_def",
}
# "worker" is ours with its worker class, which only gunicorn has.
LIMITERS: Final = ("none", "peer", "ours", "worker")


class Setup(NamedTuple):
    """One row of the comparison."""

    incident: str
    server: str
    limiter: str

    @property
    def program(self) -> str:
        """Either "gunicorn" or "uvicorn"."""
        return SERVERS[self.server].split()[0]

    @property
    def limiter_name(self) -> str:
        peer = "Flask-Limiter" if self.program == "gunicorn" else "slowapi"
        return {"none": "no limiter", "peer": peer, "ours": "ezthrottle", "worker": "FairWorker"}[self.limiter]


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """How the customers fared in a trial."""

    is_contained: bool
    quiet_median_s: float
    quiet_p95_s: float
    quiet_rejected: int
    work: float  # the part of the capacity that went into served requests
    noisy_served: int
    noisy_rejected: int
    lag_s: float = 0.0  # the p95 of the load generator's own lateness


def isolate_process() -> None:
    """Allow this process the sockets of a flood, and keep the user's settings from the servers that it starts."""
    raise_open_files()
    for name in tuple(os.environ):
        if name.startswith("EZTHROTTLE"):
            del os.environ[name]


def run_trial(setup: Setup, *, rate: str) -> Outcome:
    """Start a server, and send it the incident. Call it in a process of its own, whose environment it changes."""
    isolate_process()
    port = unused_port()
    command = [sys.executable, "-m", *SERVERS[setup.server].format(port=port).split()]
    limiter = setup.limiter
    if limiter == "worker":
        limiter = "ours"
        command += ["--worker-class", "gunicorn_ezthrottle.FairWorker"]

    incident = INCIDENTS[setup.incident]
    traffic = Traffic(port, incident)
    with TemporaryDirectory() as folder, ExitStack() as stack:
        redis_url = ""
        if setup.limiter == "peer":
            redis_url = stack.enter_context(redis_server(own=True)).url
        with running(command, folder, APP_LIMITER=limiter, APP_RATE=rate, APP_REDIS_URL=redis_url) as server:
            responses = asyncio.run(traffic.run())
            # Refused connections are quick, so they would pass for a low latency.
            if server.poll() is not None:
                raise RuntimeError(f"the server has exited during {setup}")

    lag_s = quantiles(traffic.lags_s, n=20)[-1]
    return replace(judge(incident, responses), lag_s=lag_s)


def judge(incident: Incident, responses: Sequence[Response]) -> Outcome:
    """Apply the criteria. A request that timed out counts with its latency, and not as rejected."""
    quiet = [one for one in responses if one.customer != NOISY]
    latencies = sorted(one.latency_s for one in quiet if one.sent_at > incident.grace_s)
    p95_s = latencies[int(0.95 * len(latencies))]
    rejected = sum(one.status not in (NO_RESPONSE, HTTPStatus.OK) for one in quiet)
    work = work_done(incident, PLACES, responses)

    noisy = [one.status for one in responses if one.customer == NOISY and one.sent_at >= 0]
    return Outcome(
        is_contained=p95_s <= _MAX_P95_S and not rejected and work >= incident.min_work,
        quiet_median_s=latencies[len(latencies) // 2],
        quiet_p95_s=p95_s,
        quiet_rejected=rejected,
        work=work,
        noisy_served=noisy.count(HTTPStatus.OK),
        noisy_rejected=noisy.count(HTTPStatus.TOO_MANY_REQUESTS),
    )


def work_done(incident: Incident, places: int, responses: Sequence[Response]) -> float:
    """Return the part of the capacity that went into served requests, from the end of the grace period on."""
    since = incident.grace_s
    until = incident.background.lasts_s
    busy_s = sum(_work_between(since, until, one) for one in responses if one.status == HTTPStatus.OK)
    return busy_s / places / (until - since)


def _work_between(since: float, until: float, response: Response) -> float:
    ended_at = response.sent_at + response.latency_s
    began_at = ended_at - response.work_s
    return max(0.0, min(ended_at, until) - max(began_at, since))
