"""Deployments: a quiet customer's median latency on the servers that people run, with nothing set.

Four quiet customers send at random times. After a calm period, another floods over 48 connections, and retries 0.1 s
after a 429. The last part of the flood is measured. The control is the same server without the middleware. Handlers
take 50 ms, and four can work at once in a process; those that block or compute take 20 ms (``harness/plain_apps.py``).

A deployment is left out if nginx or uWSGI is missing (``pip install uwsgi``).

    python -m loadtests.bench_deployments [--only waitress] [--busy-processes 4]
"""

from __future__ import annotations

import asyncio
import shutil
import sys
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from loadtests.harness.flood_clients import FLOODER, QUIET, SEARCH_PATH, Clients, FloodPlan, Result, running
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.helpers import nginx_user, unused_port

__all__ = ["FULL", "Plan", "measure"]

_APP: Final = "loadtests.harness.plain_apps:app"
# What is appended to a server's command: for TCP, and for a Unix socket behind nginx.
_ON_TCP: Final = {
    "uvicorn": f"--port {{port}} --no-access-log {_APP}",
    "gunicorn": f"--bind 127.0.0.1:{{port}} --no-control-socket {_APP}",
    "waitress-serve": f"--listen 127.0.0.1:{{port}} {_APP}",
    "uwsgi": f"--http-socket 127.0.0.1:{{port}} --add-header Connection:close --disable-logging --module {_APP}",
}
_ON_UNIX: Final = {
    "gunicorn": f"--bind unix:app.sock --no-control-socket {_APP}",
    "uwsgi": f"--http-socket app.sock --disable-logging --module {_APP}",
}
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


@dataclass(frozen=True, slots=True)
class Setup:
    """An app of ``plain_apps`` on a server."""

    app: str
    command: str
    path: str = "/"
    behind_nginx: bool = False

    def __str__(self) -> str:
        nginx = ", nginx, Unix socket" if self.behind_nginx else ""
        return f"{self.app}{self.path.rstrip('/')}: {self.command}{nginx}"

    @property
    def program(self) -> str:
        return self.command.split()[0]


_COMPUTING: Final = Setup("rest_framework", "gunicorn --workers 2 --preload")
SETUPS: Final = (
    Setup("fastapi", "uvicorn"),
    Setup("fastapi", "uvicorn", "/def"),
    Setup("fastapi", "uvicorn", "/blocks"),
    Setup("flask", "gunicorn --workers 4 -k gunicorn_ezthrottle.FairWorker"),
    Setup("django", "gunicorn --workers 3 -k gunicorn_ezthrottle.FairWorker", behind_nginx=True),
    Setup("flask", "gunicorn --workers 4"),
    Setup("flask", "gunicorn --workers 4 --max-requests 1000"),
    Setup("flask", "gunicorn --workers 2 --threads 2"),
    Setup("flask", "gunicorn --threads 8"),
    Setup("flask", "gunicorn --threads 32"),
    Setup("flask", "gunicorn --worker-class gevent"),
    Setup("flask", "waitress-serve"),
    Setup("flask", "uwsgi --master --processes 4"),
    Setup("django", "uwsgi --master --processes 2 --threads 2", behind_nginx=True),
    Setup("django", "gunicorn --workers 3"),
    Setup("django", "gunicorn --workers 3", behind_nginx=True),
    Setup("django", "gunicorn --threads 4"),
    Setup("django", "gunicorn --threads 4", behind_nginx=True),
    Setup("django_asgi", "uvicorn"),
    _COMPUTING,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan(FloodPlan):
    """Beside ``busy_processes``, which take the CPU, only the work is checked."""

    busy_processes: int = 0
    only: tuple[str, ...] = ()


FULL = Plan()


def measure(plan: Plan) -> Report:
    """Flood each setup, with the middleware and without it."""
    report = Report("Quiet median, ms", "Deployment", "Alone", "Flood, without", "Flood, with", "Work ÷ without")
    for setup in SETUPS:
        if plan.only and not any(word in str(setup) for word in plan.only):
            continue
        programs = [setup.program, "nginx"] if setup.behind_nginx else [setup.program]
        if not all(shutil.which(program, path=SEARCH_PATH) for program in programs):
            report.figure(str(setup), "left out: a program is missing")
            continue

        ours = _flood(setup, plan, is_fair=True)
        # Without the middleware, there is nothing that needs time to learn.
        bare = _flood(setup, replace(plan, calm_s=1.5, settle_s=1.5, measured_s=5.0), is_fair=False)
        work = ours.served_per_s / bare.served_per_s
        print(f"==> {setup}: {ours.in_flood_ms:.0f} ms, work {work:.2f}", flush=True)
        report.row(setup, round(ours.alone_ms), round(bare.in_flood_ms), round(ours.in_flood_ms), work)

        is_short_of_cpu = plan.busy_processes or setup == _COMPUTING
        report.at_least(f"{setup}: work", work, 0.8 if is_short_of_cpu else 0.85)
        report.at_most(f"{setup}: quiet failures", ours.quiet_failures, 0)
        if not plan.busy_processes:
            limit_ms = bare.in_flood_ms / 3 if setup == _COMPUTING else 5 * ours.alone_ms
            report.at_most(f"{setup}: ms", ours.in_flood_ms, limit_ms, control=bare.in_flood_ms)
    return report


def _flood(setup: Setup, plan: Plan, *, is_fair: bool) -> Result:
    port = unused_port()
    variables = {
        "PLAIN_APP": setup.app,
        "PLAIN_APP_FAIR": str(int(is_fair)),
        "PLAIN_APP_CUSTOMERS": " ".join([*QUIET, FLOODER]),
    }
    arguments = (_ON_UNIX if setup.behind_nginx else _ON_TCP)[setup.program].format(port=port)
    with TemporaryDirectory() as folder, ExitStack() as stack:
        stack.enter_context(running(f"{setup.command} {arguments}".split(), folder, **variables))
        if setup.behind_nginx:
            Path(folder, "nginx.conf").write_text(_NGINX_CONFIG.format(port=port, folder=folder), encoding="utf-8")
            nginx = ["nginx", "-p", folder, "-c", "nginx.conf", "-e", "stderr", "-g", nginx_user(folder)]
            stack.enter_context(running(nginx, folder))
        for _ in range(plan.busy_processes):
            spin = "import time\nwhile time.process_time() < 120: pass"
            stack.enter_context(running([sys.executable, "-c", spin], folder))
        return asyncio.run(Clients(f"http://127.0.0.1:{port}{setup.path}", plan).run())


if __name__ == "__main__":
    run(measure, FULL)
