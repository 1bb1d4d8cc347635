"""The noisy neighbour under locust, with nothing set, for Starlette, Django and Flask.

The API works on 8 requests at once, as one with 8 database connections does; the middleware is not told so. Starlette
runs on uvicorn, Django and Flask on four ``FairWorker``s of gunicorn, and also ("-sync") on four of its own workers.
The quiet customers' p95 after the flood's first 8 s is divided by that before the flood.
The control is the same app without the middleware.
Locust's HTML reports are left in ``build/``.

    python -m loadtests.run_locust [--frameworks flask] [--flood-s 60] [--exporter]
"""

import csv
import math
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from loadtests.harness.deployments import Deployment
from loadtests.harness.fleets import Fleet
from loadtests.harness.reports import Report
from loadtests.harness.runner import pinned, run
from loadtests.harness.servers import Placement

__all__ = ["FULL", "Plan", "measure"]

_HERE: Final = Path(__file__).resolve().parent
_BUILD: Final = _HERE.parent / "build"
_SERVERS: Final = {
    "starlette": "uvicorn-starlette",
    "django": "fair-django",
    "flask": "fair-flask",
    "django-sync": "sync-django",
    "flask-sync": "sync-flask",
}
_COLUMNS: Final = ("Request Count", "Failure Count", "50%", "95%", "100%")  # of locust's statistics
_PATH: Final = "/work?{30000-70000}"  # microseconds of work: the quiet customers use an eighth of the capacity
_EXPORT_PATH: Final = "/work?{2100000-3900000}"
_QUIET_KEYS: Final = ",".join(f"free-{number}" for number in range(1, 21))
_MAX_SLOWDOWN: Final = 3.0
_GRACE_S: Final = 60

Statistics = dict[str, dict[str, str]]  # by the name of the requests, and by column


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The frameworks, and the seconds before the flood and of the flood. The control takes half as long."""

    frameworks: tuple[str, ...] = field(metadata={"choices": list(_SERVERS)})
    calm_s: int
    flood_s: int
    exporter: bool = field(default=False, metadata={"help": "a dozen exports at a time, in place of the quick flood"})


FULL = Plan(frameworks=tuple(_SERVERS), calm_s=14, flood_s=24)


def measure(plan: Plan, placement: Placement) -> Report:
    """Run the scenario for each framework, with the middleware and without it."""
    report = Report("Locust's statistics, times in ms", "Framework", "Middleware", "Requests", *_COLUMNS)
    _BUILD.mkdir(exist_ok=True)
    for framework in plan.frameworks:
        ours = _run_locust(framework, "fair", plan.calm_s, plan.flood_s, placement, exporter=plan.exporter)
        control = _run_locust(framework, "none", plan.calm_s // 2, plan.flood_s // 2, placement, exporter=plan.exporter)
        for label, statistics in (("with", ours), ("without", control)):
            for name, row in statistics.items():
                report.row(framework, label, name, *(row[column] for column in _COLUMNS))
        report.at_most(f"{framework}: quiet p95 ÷ alone", _slowdown(ours), _MAX_SLOWDOWN, control=_slowdown(control))
        report.at_most(f"{framework}: failed requests", sum(int(row["Failure Count"]) for row in ours.values()), 0)
        report.figure(
            f"{framework}: reports", f"build/loadtest-{framework}.html, build/loadtest-{framework}-control.html"
        )
    return report


def _slowdown(statistics: Statistics) -> float:
    try:
        return float(statistics["quiet, in flood"]["95%"]) / float(statistics["quiet, alone"]["95%"])
    except KeyError:  # a phase had no response
        return math.nan


def _run_locust(
    framework: str, limiter: Literal["fair", "none"], calm_s: int, flood_s: int, placement: Placement, *, exporter: bool
) -> Statistics:
    """Run locust in a process of its own, because it patches sockets and threads."""
    prefix = _BUILD / f"loadtest-{framework}{'' if limiter == 'fair' else '-control'}"
    seconds = calm_s + flood_s
    print(f"==> {prefix.name}, {seconds} s", flush=True)
    deployment = Deployment(server=_SERVERS[framework], limiter=limiter, workers=8, options={"max_concurrent": None})
    with Fleet(deployment, placement) as server:
        command = [sys.executable, "-m", "locust", "--headless", "--only-summary", "--loglevel", "ERROR"]
        command += ["--locustfile", str(_HERE / "noisy_neighbour.py"), "--host", f"http://127.0.0.1:{server.port}"]
        command += ["--run-time", f"{seconds}s", "--calm-seconds", str(calm_s)]
        command += ["--path", _PATH, "--flood-key", "free-flood", "--quiet-keys", _QUIET_KEYS]
        if exporter:
            command += ["--export-path", _EXPORT_PATH]
        command += ["--csv", str(prefix), "--html", f"{prefix}.html"]
        command += ["--exit-code-on-error", "0"]  # the report judges failed requests
        done = subprocess.run(command, capture_output=True, text=True, timeout=seconds + _GRACE_S, check=False)
    if done.returncode:
        raise SystemExit(f"locust exited with code {done.returncode}:\n{done.stderr}")
    with Path(f"{prefix}_stats.csv").open(encoding="utf-8", newline="") as file:
        return {row["Name"]: row for row in csv.DictReader(file) if row["Name"] != "Aggregated"}


if __name__ == "__main__":
    run(pinned(measure), FULL)
