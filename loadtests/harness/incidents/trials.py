"""One incident on one server with one limiter, and whether it was contained."""

import asyncio
import os
import shutil
import signal
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from http import HTTPStatus
from pathlib import Path
from statistics import quantiles
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from loadtests.harness.commands import SEARCH_PATH, running
from testsupport.helpers import nginx_user, raise_open_files, unused_port
from testsupport.launcher import Launched
from testsupport.redis_servers import redis_server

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
# These only get one flood, with the middleware and without it.
OTHER_SERVERS: Final = {
    "blocked-loop": f"{_UVICORN} {_APPS}:fastapi_blocks",
    "gevent": f"gunicorn --bind 127.0.0.1:{{port}} --no-control-socket --worker-class gevent {_APPS}:flask()",
    "recycled": f"{_GUNICORN} --workers 8 --max-requests 1000 {_APPS}:flask()",
    "reloaded": f"{_GUNICORN} --worker-class uvicorn_worker.UvicornWorker {_APPS}:fastapi_awaits()",
    "nginx": f"gunicorn --bind unix:app.sock --no-control-socket --preload --workers 8 {_APPS}:flask()",
    "uwsgi": (
        "uwsgi --http-socket 127.0.0.1:{port} --add-header Connection:close --disable-logging --master --processes 8 "
        f"--module {_APPS}:flask()"
    ),
    "waitress": f"waitress-serve --listen 127.0.0.1:{{port}} --threads 8 --call {_APPS}:flask",
}
_RELOAD_EVERY_S: Final = 10.0
_NGINX_CONFIG: Final = """
daemon off;
master_process off;
pid pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    server {{
        listen 127.0.0.1:{port};
        location / {{ proxy_pass http://unix:{folder}/app.sock; }}
    }}
}}
"""
# "worker" is ours with its worker class, which only gunicorn has.
LIMITERS: Final = ("none", "peer", "ours", "worker")


class Setup(NamedTuple):
    """One row of the comparison."""

    incident: str
    server: str
    limiter: str

    @property
    def command(self) -> str:
        return (SERVERS | OTHER_SERVERS)[self.server]

    @property
    def program(self) -> str:
        return self.command.split()[0]

    @property
    def is_installed(self) -> bool:
        program = "nginx" if self.server == "nginx" else self.program
        return shutil.which(program, path=SEARCH_PATH) is not None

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
    command = setup.command.format(port=port).split()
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
        if setup.server == "nginx":
            stack.enter_context(_start_nginx(port, folder))
        with running(command, folder, APP_LIMITER=limiter, APP_RATE=rate, APP_REDIS_URL=redis_url) as server:
            reloads = partial(_reload_twice, server) if setup.server == "reloaded" else None
            responses = asyncio.run(traffic.run(at_start=reloads))
            # Refused connections are quick, so they would pass for a low latency.
            if server.poll() is not None:
                raise RuntimeError(f"the server has exited during {setup}")

    lag_s = quantiles(traffic.lags_s, n=20)[-1]
    return replace(judge(incident, responses), lag_s=lag_s)


def _start_nginx(port: int, folder: str) -> Launched:
    Path(folder, "nginx.conf").write_text(_NGINX_CONFIG.format(port=port, folder=folder), encoding="utf-8")
    return running(["nginx", "-p", folder, "-c", "nginx.conf", "-e", "stderr", "-g", nginx_user(folder)], folder)


async def _reload_twice(server: Launched) -> None:
    for _ in range(2):
        await asyncio.sleep(_RELOAD_EVERY_S)
        server.send_signal(signal.SIGHUP)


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
