"""Floods on real servers where no number is set: a quiet customer's p95, divided by that with the right number set.

The API has a pool of 8 connections, to a real PostgreSQL too where one is installed, or writes to an SQLite file, which
one connection at a time may do. A flood of more connections asks again as soon as it is answered. Each server is fresh,
and has ten seconds to find out whom to hold back. The control is the same app without the queue, which must be much
slower for the quiet customer.

    python -m loadtests.bench_floods [--quick]
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

from loadtests.harness.clients import Generator
from loadtests.harness.databases import find_postgres, postgres
from loadtests.harness.deployments import Deployment
from loadtests.harness.fleets import Fleet
from loadtests.harness.legs import Leg, percentile, run_leg
from loadtests.harness.reports import ANYHOW, Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement, pinned
from loadtests.harness.sources import Flood, Steady, request

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_POOL: Final = 8
_WARM_UP_S: Final = 10.0
_QUERY: Final = "/query?50000"


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """A server, what is asked, by how many connections, and the right number of slots."""

    server: str
    path: str
    service_s: float
    connections: int
    number: int = _POOL

    def __str__(self) -> str:
        return f"{self.server.partition('-')[0]}, {self.path}, {self.connections} connections"


def _pages(server: str) -> list[Cell]:
    return [
        Cell(server=server, path=f"/page?{us}", service_s=us / 1e6, connections=connections)
        for us, connections in ((10_000, 60), (50_000, 24), (50_000, 60), (200_000, 200))
    ]


CELLS: Final = (
    *_pages("uvicorn-bottlenecks"),
    Cell(server="uvicorn-bottlenecks", path="/upstream?50000", service_s=0.05, connections=60),
    Cell(server="uvicorn-bottlenecks", path=_QUERY, service_s=0.05, connections=60),
    *_pages("gthread-bottlenecks"),
    Cell(server="gthread-bottlenecks", path="/write", service_s=0.004, connections=60, number=1),
)
LEGS: Final[Mapping[str, Mapping[str, Any]]] = {
    "number set": {},
    "nothing set": {"max_concurrent": None},
    "without the queue": {"enabled": False},
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which cells, how much of each, and the largest ratio."""

    cells: tuple[Cell, ...]
    samples: int
    limit: float
    rounds: int = 1


FULL = Plan(cells=CELLS, samples=300, limit=1.25)
QUICK = Plan(cells=CELLS[1:2], samples=60, limit=2.0 * FULL.limit)


def measure(plan: Plan, placement: Placement) -> Report:
    """Run all cells, that with PostgreSQL only where one is installed."""
    report = Report("Floods with no number set", "cell", *LEGS, "p50 ms", "refused", calm=ANYHOW)
    controls = []
    for cell in [cell for cell in plan.cells if cell.path != _QUERY or find_postgres()]:
        legs = {
            name: [_leg(placement, cell, options, plan.samples) for _ in range(plan.rounds)]
            for name, options in LEGS.items()
        }
        p95 = {name: median(percentile(leg.latencies, 0.95) for leg in those) for name, those in legs.items()}
        unset = legs["nothing set"]
        refused = sum(leg.refused + leg.failed for leg in unset)
        report.row(
            str(cell), *(value * 1e3 for value in p95.values()), median(leg.p50_s for leg in unset) * 1e3, refused
        )
        report.at_most(f"{cell}: p95 ÷ that with the number", p95["nothing set"] / p95["number set"], plan.limit)
        report.at_most(f"{cell}: quiet refused or failed", refused, 0)
        controls.append(p95["without the queue"] / p95["number set"])
    report.at_least("control, without the queue: median ratio", median(controls), 2.0)
    return report


def _leg(placement: Placement, cell: Cell, options: Mapping[str, Any], samples: int) -> Leg:
    per_second = min(50.0, 0.1 * cell.number / cell.service_s)
    with TemporaryDirectory() as folder, postgres() if cell.path == _QUERY else nullcontext() as database:
        file = {"file": f"{folder}/writes.db"} if cell.server.startswith("gthread") else {"database": database}
        deployment = Deployment(server=cell.server, limiter="fair", slots=cell.number, options={**file, **options})
        with Fleet(deployment, placement) as fleet, Generator(fleet.port) as generator:
            flood = Flood(generator, [request(cell.path, "free-flood")], connections=cell.connections)
            quiet = Steady(generator, [request(cell.path, "free-quiet")], per_second=per_second)
            return run_leg(
                generator,
                placement,
                seconds=samples / per_second,
                warm_up_s=_WARM_UP_S,
                quiet=quiet,
                floods=[flood],
                patience_s=10.0,
            )


if __name__ == "__main__":
    run(pinned(measure), FULL, QUICK)
