"""One outage on one stack with one limiter, and whether it was contained from its first second."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from http import HTTPStatus
from statistics import quantiles
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import asyncpg

from ezthrottle_provider.testing import redis_server
from loadtests.harness.commands import running
from loadtests.harness.incidents.traffic import NOISY, Background, Incident, Response, Traffic
from loadtests.harness.incidents.trials import isolate_process, work_done
from testsupport.helpers import unused_port
from testsupport.postgres import postgres_server

_MAX_P95_S: Final = 0.25
_MAX_LATENCY_S: Final = 1.0
_BACKGROUND: Final = Background(
    calm_s=12, lasts_s=20, usual_s=0.1, quiet_customers=8, quiet_per_s=10, noisy_per_s=4, noisy_goes_on=True
)
_OUTAGE: Final = Incident(background=_BACKGROUND, grace_s=0.0, pause_s=1.0, patience_s=36.0)
_EXPORTS: Final = replace(_OUTAGE, connections=30, work_s=4.0, path="/export")
OUTAGES: Final = {
    "script": replace(_OUTAGE, connections=120, work_s=0.2, min_work=0.65),
    "cron": replace(_OUTAGE, burst=300, work_s=0.2, min_work=0.0, patience_s=20.0),
    "exports": _EXPORTS,
    "locked": replace(_OUTAGE, min_work=0.0),
    "restart": replace(_EXPORTS, background=replace(_BACKGROUND, calm_s=0)),
}


class AppStack(NamedTuple):
    command: str
    places: int  # the queries that can run at once
    peer: str  # its usual limiter


_APPS: Final = "loadtests.harness.outages.apps"
_UVICORN: Final = "uvicorn --host 127.0.0.1 --port {port} --log-level critical --factory"
_GUNICORN: Final = "gunicorn --bind 127.0.0.1:{port} --no-control-socket --preload --timeout 60"
STACKS: Final = {
    "fastapi-async": AppStack(f"{_UVICORN} {_APPS}:fastapi_async", 15, "slowapi"),
    "fastapi-def": AppStack(f"{_UVICORN} {_APPS}:fastapi_def", 15, "slowapi"),
    "django-asgi": AppStack(f"{_UVICORN} {_APPS}:django_asgi", 15, "django-ratelimit"),
    "django-workers": AppStack(f"{_GUNICORN} --workers 9 {_APPS}:django_wsgi()", 9, "django-ratelimit"),
    "flask-threads": AppStack(f"{_GUNICORN} --threads 32 {_APPS}:flask()", 15, "Flask-Limiter"),
}
LIMITERS: Final = ("none", "peer", "ours")


class Setup(NamedTuple):
    """One row of the comparison."""

    outage: str
    stack: str
    limiter: str

    @property
    def limiter_name(self) -> str:
        return {"none": "no limiter", "peer": STACKS[self.stack].peer, "ours": "ezthrottle"}[self.limiter]


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """How the customers fared from the first second of an outage to its last."""

    is_contained: bool
    quiet_p95_s: float
    quiet_slowest_s: float
    quiet_failed: int
    work: float  # the part of the connections' time that went into served requests
    noisy_served: int
    noisy_rejected: int
    lag_s: float = 0.0  # the p95 of the load generator's own lateness


def run_trial(setup: Setup) -> Outcome:
    """Start a database and a server, and cause the outage. Call it in a process of its own."""
    isolate_process()
    stack = STACKS[setup.stack]
    port = unused_port()
    command = [sys.executable, "-m", *stack.command.format(port=port).split()]
    if setup.limiter == "ours" and stack.command.startswith("gunicorn"):
        command += ["--worker-class", "gunicorn_ezthrottle.FairWorker"]

    outage = OUTAGES[setup.outage]
    traffic = Traffic(port, outage)
    # This is three quarters of what the stack can serve of the script's requests.
    rate = f"{int(0.75 * stack.places / OUTAGES['script'].work_s)}/second"
    with TemporaryDirectory() as folder, postgres_server() as database_url, ExitStack() as resources:
        redis_url = resources.enter_context(redis_server(own=True)).url if setup.limiter == "peer" else ""
        asyncio.run(_create_accounts(database_url))
        variables = {"APP_LIMITER": setup.limiter, "APP_RATE": rate, "APP_REDIS_URL": redis_url}
        with running(command, folder, APP_DATABASE_URL=database_url, **variables) as server:
            migration = (lambda: _lock_rows(database_url, outage)) if setup.outage == "locked" else None
            responses = asyncio.run(traffic.run(at_start=migration))
            # Refused connections are quick, so they would pass for a low latency.
            if server.poll() is not None:
                raise RuntimeError(f"the server has exited during {setup}")

    lag_s = quantiles(traffic.lags_s, n=20)[-1]
    return replace(judge(outage, stack.places, responses), lag_s=lag_s)


async def _create_accounts(database_url: str) -> None:
    accounts = [NOISY, "first", *(f"quiet-{number}" for number in range(_BACKGROUND.quiet_customers))]
    connection = await asyncpg.connect(database_url)
    await connection.execute("CREATE TABLE accounts (id text PRIMARY KEY)")
    await connection.executemany("INSERT INTO accounts VALUES ($1)", [(account,) for account in accounts])
    await connection.close()


async def _lock_rows(database_url: str, outage: Incident) -> None:
    connection = await asyncpg.connect(database_url)
    try:
        async with connection.transaction():
            await connection.execute("SELECT FROM accounts WHERE id = $1 FOR UPDATE", NOISY)
            await asyncio.sleep(outage.background.lasts_s)
    finally:
        await connection.close()


def judge(outage: Incident, places: int, responses: Sequence[Response]) -> Outcome:
    """Apply the criteria. A request that timed out has failed, and counts with its latency."""
    quiet = [one for one in responses if one.customer != NOISY and one.sent_at >= 0]
    latencies = sorted(one.latency_s for one in quiet)
    p95_s = latencies[int(0.95 * len(latencies))]
    failed = sum(one.status != HTTPStatus.OK for one in quiet)
    work = work_done(outage, places, responses)

    noisy = [one.status for one in responses if one.customer == NOISY and one.sent_at >= 0]
    is_quick = p95_s <= _MAX_P95_S and latencies[-1] <= _MAX_LATENCY_S
    return Outcome(
        is_contained=is_quick and not failed and work >= outage.min_work,
        quiet_p95_s=p95_s,
        quiet_slowest_s=latencies[-1],
        quiet_failed=failed,
        work=work,
        noisy_served=noisy.count(HTTPStatus.OK),
        noisy_rejected=noisy.count(HTTPStatus.TOO_MANY_REQUESTS),
    )
