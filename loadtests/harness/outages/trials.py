"""One outage on one stack with one limiter, and whether it was contained from its first second."""

import asyncio
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from http import HTTPStatus
from secrets import token_hex
from statistics import quantiles
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import psutil

from loadtests.harness.commands import running
from loadtests.harness.incidents.traffic import NOISY, Background, Incident, Response, Traffic
from loadtests.harness.incidents.trials import isolate_process, work_done
from testsupport.helpers import until, unused_port
from testsupport.launcher import Launched
from testsupport.redis_servers import redis_server

from .databases import database_with, lock_rows, pgbouncer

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

# The database of a fleet is shared, so its quiet customers are judged against their own calm.
_FLEET_SLOWDOWN: Final = 3.0
_FLEET_MAX_LATENCY_S: Final = 2.0
_FLEET_OUTAGE: Final = replace(_OUTAGE, background=replace(_BACKGROUND, usual_s=0.05, quiet_per_s=20))
FLEET_OUTAGES: Final = {
    "script": replace(_FLEET_OUTAGE, connections=120, work_s=0.25, min_work=0.6),
    "exports": replace(_FLEET_OUTAGE, connections=40, work_s=3.0, path="/export", min_work=0.4),
    "locked": replace(_FLEET_OUTAGE, background=replace(_FLEET_OUTAGE.background, noisy_per_s=6), min_work=0.0),
}


class AppStack(NamedTuple):
    command: str
    places: int  # the queries that can run at once
    peer: str  # its usual limiter
    scarce: str = "pool"  # or the database's "cores", or "PgBouncer"
    servers: int = 1  # on one port, between which the kernel shares the connections


_APPS: Final = "loadtests.harness.outages.apps"
_UVICORN: Final = "uvicorn --host 127.0.0.1 --port {port} --log-level critical --factory"
_GUNICORN: Final = "gunicorn --bind 127.0.0.1:{port} --no-control-socket --preload --timeout 60"
STACKS: Final = {
    "fastapi-async": AppStack(f"{_UVICORN} {_APPS}:fastapi_async", 15, "slowapi"),
    "fastapi-def": AppStack(f"{_UVICORN} {_APPS}:fastapi_def", 15, "slowapi"),
    "fastapi-limited": AppStack(f"{_UVICORN} {_APPS}:fastapi_limited", 15, "slowapi"),
    "django-asgi": AppStack(f"{_UVICORN} {_APPS}:django_asgi", 15, "django-ratelimit"),
    "django-workers": AppStack(f"{_GUNICORN} --workers 9 {_APPS}:django_wsgi()", 9, "django-ratelimit"),
    "flask-threads": AppStack(f"{_GUNICORN} --threads 32 {_APPS}:flask()", 15, "Flask-Limiter"),
}
_ASGI: Final = f"{_GUNICORN} --worker-class uvicorn.workers.UvicornWorker {_APPS}:fastapi_psycopg() --workers"
_DJANGO: Final = f"{_GUNICORN} --reuse-port --workers 2 --threads 10 {_APPS}:django_wsgi()"
FLEETS: Final = {
    "fastapi-cores": AppStack(f"{_ASGI} 4", 6, "slowapi", "cores"),
    "fastapi-bouncer": AppStack(f"{_ASGI} 2 --reuse-port", 16, "slowapi", "PgBouncer", servers=2),
    "django-bouncer": AppStack(_DJANGO, 12, "django-ratelimit", "PgBouncer", servers=2),
    "flask-cores": AppStack(f"{_GUNICORN} --workers 3 --threads 12 {_APPS}:flask()", 4, "Flask-Limiter", "cores"),
    "single-cores": AppStack(f"{_ASGI} 1", 3, "slowapi", "cores"),
}
# Each container is a server with one worker, and shares nothing with the others but Redis.
_ASGI_CONTAINER: Final = f"{_ASGI} 1 --reuse-port"
_DJANGO_CONTAINER: Final = f"{_GUNICORN} --reuse-port --workers 1 --threads 10 {_APPS}:django_wsgi()"
CONTAINERS: Final = {
    "fastapi-4": AppStack(_ASGI_CONTAINER, 6, "slowapi", "cores", servers=4),
    "fastapi-12": AppStack(_ASGI_CONTAINER, 6, "slowapi", "cores", servers=12),
    "bouncer-12": AppStack(_ASGI_CONTAINER, 20, "slowapi", "PgBouncer", servers=12),
    "django-6": AppStack(_DJANGO_CONTAINER, 6, "django-ratelimit", "cores", servers=6),
}
ALL_STACKS: Final = STACKS | FLEETS | CONTAINERS
# The last one has the setting that the manual advises for exports behind PgBouncer.
LIMITERS: Final = ("none", "peer", "ours", "ours-set")


class Setup(NamedTuple):
    """One row of the comparison."""

    outage: str
    stack: str
    limiter: str

    @property
    def is_fleet(self) -> bool:
        return self.stack not in STACKS

    @property
    def app_stack(self) -> AppStack:
        return ALL_STACKS[self.stack]

    @property
    def incident(self) -> Incident:
        return (FLEET_OUTAGES if self.is_fleet else OUTAGES)[self.outage]

    @property
    def applies(self) -> bool:
        """Whether the outage can happen on the stack. Statements that wait for a lock take no core."""
        if self.limiter == "ours-set":
            return (self.outage, self.app_stack.scarce) == ("exports", "PgBouncer")
        if not self.is_fleet:
            return True
        return self.outage in FLEET_OUTAGES and (self.outage, self.app_stack.scarce) != ("locked", "cores")

    @property
    def limiter_name(self) -> str:
        ours = {"ours": "ezthrottle", "ours-set": "ezthrottle, max_concurrent_total"}
        return {"none": "no limiter", "peer": self.app_stack.peer, **ours}[self.limiter]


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
    """Start a database and the servers, and cause the outage. Call it in a process of its own."""
    isolate_process()
    stack = setup.app_stack
    outage = setup.incident
    port = unused_port()
    traffic = Traffic(port, outage)
    accounts = [NOISY, "first", *(f"quiet-{number}" for number in range(_BACKGROUND.quiet_customers))]

    with ExitStack() as resources:
        database_url = resources.enter_context(database_with(accounts, cores=stack.places * (stack.scarce == "cores")))
        servers = _start_servers(resources, setup, port, database_url)
        migration = partial(lock_rows, database_url, NOISY, outage.background.lasts_s)
        responses = asyncio.run(traffic.run(at_start=migration if setup.outage == "locked" else None))
        # Refused connections are quick, so they would pass for a low latency.
        if any(server.poll() is not None for server in servers):
            raise RuntimeError(f"a server has exited during {setup}")

    lag_s = quantiles(traffic.lags_s, n=20)[-1]
    return replace(judge(outage, stack.places, responses, is_fleet=setup.is_fleet), lag_s=lag_s)


def _start_servers(resources: ExitStack, setup: Setup, port: int, database_url: str) -> list[Launched]:
    stack = setup.app_stack
    command = [sys.executable, "-m", *stack.command.format(port=port).split()]
    limiter = setup.limiter.removesuffix("-set")
    if limiter == "ours" and stack.command.startswith("gunicorn") and "--worker-class" not in command:
        command += ["--worker-class", "gunicorn_ezthrottle.FairWorker"]
    if stack.scarce == "PgBouncer":
        database_url = resources.enter_context(pgbouncer(database_url, stack.places))

    # This is three quarters of what the stack can serve of the script's requests.
    rate = f"{int(0.75 * stack.places / setup._replace(outage='script').incident.work_s)}/second"
    we_use_redis = setup.limiter == "ours-set" or (limiter == "ours" and setup.stack in CONTAINERS)
    needs_redis = we_use_redis or limiter == "peer"
    redis_url = resources.enter_context(redis_server(own=True)).url if needs_redis else ""
    variables = {"APP_LIMITER": limiter, "APP_RATE": rate, "APP_REDIS_URL": redis_url}
    if setup.limiter == "ours-set":
        variables["EZTHROTTLE_MAX_CONCURRENT_TOTAL"] = str(stack.places)
    if we_use_redis:
        variables["EZTHROTTLE_REDIS_URL"] = redis_url
        variables["EZTHROTTLE_SECRET"] = token_hex()
        variables["EZTHROTTLE_NAMESPACE"] = "shop"

    folders = [resources.enter_context(TemporaryDirectory()) for _ in range(stack.servers)]
    servers = [
        resources.enter_context(running(command, one, APP_DATABASE_URL=database_url, **variables)) for one in folders
    ]
    if setup.stack in CONTAINERS:
        # Otherwise the calm period would pass while most of them still start.
        until(lambda: all(_is_listening(server, port) for server in servers))
    return servers


def _is_listening(server: Launched, port: int) -> bool:
    workers = psutil.Process(server.pid).children()
    sockets = [one for worker in workers for one in worker.net_connections("tcp")]
    return any(one.status == psutil.CONN_LISTEN and one.laddr.port == port for one in sockets)


def judge(outage: Incident, places: int, responses: Sequence[Response], *, is_fleet: bool = False) -> Outcome:
    """Apply the criteria. A request that timed out has failed, and counts with its latency."""
    quiet = [one for one in responses if one.customer != NOISY and one.sent_at >= 0]
    latencies = sorted(one.latency_s for one in quiet)
    p95_s = latencies[int(0.95 * len(latencies))]
    failed = sum(one.status != HTTPStatus.OK for one in quiet)
    work = work_done(outage, places, responses)

    noisy = [one.status for one in responses if one.customer == NOISY and one.sent_at >= 0]
    if is_fleet:
        calm = sorted(one.latency_s for one in responses if one.customer != NOISY and -7 <= one.sent_at < -1)
        max_p95_s = max(_MAX_P95_S, _FLEET_SLOWDOWN * calm[int(0.95 * len(calm))])
        is_quick = p95_s <= max_p95_s and latencies[-1] <= _FLEET_MAX_LATENCY_S
    else:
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
