"""What the middleware costs a worker that serves nothing: its import, and its commands to Redis.

The import of the middleware and ``set_customer`` is timed in a new interpreter that has loaded FastAPI and uvicorn, in
turn with slowapi's. It is CPU time, with cached bytecode, as the median of the ratios. The idle worker is that of
``bench_cost``, with Redis. It has served a hundred customers, and is watched from ten seconds later. Commands inside
scripts count too. The control is the same worker while it gets a request each second.

    python -m loadtests.bench_footprint [--quick]
"""

import json
import os
import subprocess
import sys
import time
from contextlib import closing
from dataclasses import dataclass
from statistics import median
from typing import Final, NamedTuple

from loadtests.harness.limiters.cost import Client
from loadtests.harness.limiters.setups import FRAMEWORKS, Setup, serving
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.redis_servers import RedisServer

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_IMPORT_GOAL: Final = 3.0
_MAX_IMPORT_RATIO: Final = 4.0
_MAX_COMMANDS_PER_S: Final = 1.0
_SETTLE_S: Final = 10.0
_CONTROL_S: Final = 5
_IMPORTS: Final = {
    "slowapi": "import slowapi",
    "ours": "import starlette_ezthrottle; from ezthrottle_provider import set_customer",
}
_IMPORT: Final = """
import json, sys, time
import fastapi, psutil, uvicorn
modules, resident, began_at = len(sys.modules), psutil.Process().memory_info().rss, time.process_time()
{}
seconds = time.process_time() - began_at
print(json.dumps([1e3 * seconds, len(sys.modules) - modules, (psutil.Process().memory_info().rss - resident) / 1e6]))
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How often each package is imported, and for how long the idle worker is watched."""

    imports: int
    idle_s: float


FULL = Plan(imports=15, idle_s=90.0)
QUICK = Plan(imports=5, idle_s=45.0)


class _Import(NamedTuple):
    milliseconds: float
    modules: int
    megabytes: float


def measure(plan: Plan) -> Report:
    """Time the imports, and count the commands."""
    report = Report("The import", "package", "ms", "modules", "MB")
    # The first round writes the bytecode.
    _, *rounds = [[_import(package) for package in _IMPORTS] for _ in range(plan.imports + 1)]
    for package, imports in zip(_IMPORTS, zip(*rounds, strict=True), strict=True):
        report.row(package, *(round(median(values)) for values in zip(*imports, strict=True)))
    ratio = median(ours.milliseconds / peer.milliseconds for peer, ours in rounds)
    report.at_most("import time ÷ slowapi's", ratio, _MAX_IMPORT_RATIO, goal=_IMPORT_GOAL)

    # One of these runs on uvicorn, and one on gunicorn.
    for framework in FRAMEWORKS[:2]:
        idle, busy = _commands_per_s(Setup(framework, "ours", "Redis"), plan)
        name = f"{framework.name}: Redis commands a second of an idle worker"
        report.at_most(name, idle, _MAX_COMMANDS_PER_S, goal=_MAX_COMMANDS_PER_S, control=busy)
    return report


def _import(package: str) -> _Import:
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    command = [sys.executable, "-c", _IMPORT.format(_IMPORTS[package])]
    return _Import(*json.loads(subprocess.run(command, env=variables, capture_output=True, check=True).stdout))


def _commands_per_s(setup: Setup, plan: Plan) -> tuple[float, float]:
    """Return the commands a second of an idle worker, and of the control."""
    with serving(setup, quota="60/minute") as server, closing(Client(server)) as client:
        assert server.redis is not None
        for number in range(100):
            client.get(f"customer-{number}")

        before = _commands(server.redis)
        for _ in range(_CONTROL_S):
            client.get("customer-0")
            time.sleep(1.0)
        busy = (_commands(server.redis) - before) / _CONTROL_S

        time.sleep(_SETTLE_S)
        before = _commands(server.redis)
        time.sleep(plan.idle_s)
        return (_commands(server.redis) - before) / plan.idle_s, busy


def _commands(redis: RedisServer) -> int:
    return sum(calls for name, calls in redis.commands().items() if name != "info")


if __name__ == "__main__":
    run(measure, FULL, QUICK)
