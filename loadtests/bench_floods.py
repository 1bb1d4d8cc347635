"""Nothing set, on real servers: a calm minute, and then a flood beside a quiet customer.

The API has a pool of 8 connections, and a request takes one for 50 ms, 0.3 s or 1 s. It runs on uvicorn, on gunicorn
with threads, and in four workers with Redis, which share the one pool and get equal parts of the traffic. Two more
cells have an upstream that refuses more than 8 calls at once, and a real PostgreSQL where one is installed. Over the
whole flood the quiet customer's median is at most twice that with the right number set, and the work done is at least
0.85 of it. The control is the same app without the middleware, in which the quiet customer must be slower than that.
These services sleep, so all of them run at the same time.

Django REST framework on gunicorn with threads, with a list that needs the CPU and a view that writes to SQLite, gives
as many successful answers in a flood as the same app without the middleware. One flood waits for its Retry-After, the
other retries at once. These need the core, so they take turns.

    python -m loadtests.bench_floods [--quick] [--cells gunicorn "uvicorn, 1 s" REST]
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

from ezthrottle_provider.testing import redis_server
from loadtests.harness.bottlenecks import CONNECTIONS
from loadtests.harness.clients import Generator
from loadtests.harness.databases import find_postgres, postgres
from loadtests.harness.deployments import Deployment
from loadtests.harness.fleets import Fleet
from loadtests.harness.legs import percentile
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement
from loadtests.harness.sources import Flood, Retrying, Steady, request, work
from loadtests.harness.stores import sharing

__all__ = ["FULL", "QUICK", "Plan", "measure"]

UNSET: Final = "nothing set"
NUMBER: Final = "number set"
WITHOUT: Final = "without the middleware"
_FLOOD: Final = 64  # connections: 8 times the pool, twice the threads, and no wait is longer than max_wait
_QUIET: Final = 0.1  # of the capacity
_CALM: Final = 0.2  # of the capacity: what the customer that floods later asks for before
_SIGMA: Final = 0.3  # of the lognormal service times
_LAST_ANSWER_S: Final = 10.0  # the default max_wait
_REST_PER_S: Final = 20.0  # the capacity that calm traffic assumes: the servers of all legs share one core then
_LATE_S: Final = 0.025  # half of the shortest request: a generator that is often so late shows a busy machine
_APART_S: Final = 0.02  # between the starts of two floods: the generator reads no answer while it connects
_DRAIN_S: Final = 1.0  # for the requests that a flood leaves behind


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """A server with its ``workers``, what it is asked for, the seconds that this takes, and its kind of flood."""

    name: str
    server: str
    path: str = "/pool"
    method: str = "GET"
    service_s: float | None = None  # None: it does not sleep
    workers: int = 1
    flood: type[Flood] = Flood

    @property
    def legs(self) -> tuple[str, ...]:
        """What is compared."""
        return (UNSET, WITHOUT) if self.service_s is None else (UNSET, NUMBER, WITHOUT)

    def requests(self, key: str, seed: int) -> list[bytes]:
        """Return what a customer sends; the same in each leg."""
        if self.service_s is None:
            return [request(self.path, key, method=self.method, length=0 if self.method == "POST" else None)]
        return work(key, seed=seed, mean_s=self.service_s, sigma=_SIGMA, path=self.path)


CELLS: Final = (
    *(
        Cell(name=f"{name}, {service_s:g} s", server=server, service_s=service_s, workers=workers)
        for name, server, workers in (
            ("uvicorn", "uvicorn-bottlenecks", 1),
            ("gunicorn", "gthread-bottlenecks", 1),
            ("four workers", "uvicorn-bottlenecks", 4),
        )
        for service_s in (0.05, 0.3, 1.0)
    ),
    Cell(name="upstream that refuses, 0.05 s", server="uvicorn-bottlenecks", path="/upstream", service_s=0.05),
    Cell(name="PostgreSQL, 0.05 s", server="uvicorn-bottlenecks", path="/query", service_s=0.05),
    *(
        Cell(
            name=f"REST {view}, {retries}",
            server="gthread-rest",
            path="/orders",
            method=method,
            flood=flood,
        )
        for view, method in (("list", "GET"), ("write", "POST"))
        for retries, flood in (("Retry-After", Flood), ("retries at once", Retrying))
    ),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which cells, for how long, and the limits. Each leg of a REST cell has ``rounds`` floods of ``turn_s``."""

    cells: tuple[str, ...] = field(default=(), metadata={"help": "only the cells whose names contain one of these"})
    calm_s: float = 60.0
    flood_s: float = 60.0
    turn_s: float = 10.0
    rounds: int = 3
    median: float = 2.0
    work: float = 0.85
    throughput: float = 0.95  # "no worse": two runs of the same app differ by as much


FULL: Final = Plan()
QUICK: Final = Plan(cells=("uvicorn, 0.05 s",), calm_s=5.0, flood_s=15.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What clients saw during a flood: the quiet customer's times and losses, and successful answers of all."""

    median_s: float
    p95_s: float
    quiet_lost: int
    per_s: float


class Leg:
    """The clients of one server. A quiet customer asks all the time, and another one between its floods."""

    def __init__(self, generator: Generator, cell: Cell, ports: Sequence[int]) -> None:
        self._generator, self._cell, self._ports = generator, cell, ports
        self._quiet = self._steady("free-quiet", _QUIET)
        self._calm = self._steady("free-flood", _CALM)
        self._floods: list[Flood] = []
        self._requests = [cell.requests("free-flood", seed) for seed in range(cell.workers)]  # drawing takes its time

    def begin_flood(self) -> None:
        """Start a flood."""
        cell, generator = self._cell, self._generator
        for steady in self._calm:
            steady.stop()
        self._floods = [
            cell.flood(generator, requests, connections=_FLOOD // cell.workers, port=port)
            for requests, port in zip(self._requests, self._ports, strict=True)
        ]

    def record(self) -> None:
        """Count answers, and record what the quiet customer sends, from now on."""
        for flood in self._floods:
            flood.reset()
        for steady in self._quiet:
            steady.begin()

    def end_flood(self, seconds: float) -> Callable[[], Result]:
        """End a flood that took so long; return a function that waits for the quiet customer's last answers."""
        served = sum(flood.served for flood in self._floods) + sum(len(steady.latencies) for steady in self._quiet)
        self.stop()

        def result() -> Result:
            for steady in self._quiet:
                steady.end(patience_s=_LAST_ANSWER_S)
            times_s = [latency for steady in self._quiet for latency in steady.latencies]
            return Result(
                median_s=percentile(times_s, 0.5),
                p95_s=percentile(times_s, 0.95),
                quiet_lost=sum(steady.refused + steady.failed for steady in self._quiet),
                per_s=served / seconds,
            )

        return result

    def stop(self) -> None:
        """Send no more."""
        for source in (*self._floods, *self._quiet, *self._calm):
            source.stop()

    def be_calm(self) -> None:
        """Send calm traffic again."""
        self._quiet, self._calm = self._steady("free-quiet", _QUIET), self._steady("free-flood", _CALM)

    def _steady(self, key: str, load: float) -> list[Steady]:
        cell, sources = self._cell, []
        per_s = load * (_REST_PER_S if cell.service_s is None else CONNECTIONS / cell.service_s)
        for seed, port in enumerate(self._ports):  # the workers in turn
            requests = cell.requests(key, seed)
            sources.append(
                Steady(self._generator, requests, per_second=per_s / cell.workers, port=port, after_s=seed / per_s)
            )
        return sources


def measure(plan: Plan) -> Report:
    """Run the cells of the plan, that with PostgreSQL only where one is installed."""
    cells = [cell for cell in CELLS if not plan.cells or any(part in cell.name for part in plan.cells)]
    cells = [cell for cell in cells if cell.path != "/query" or find_postgres()]
    columns = ("cell", "leg", "quiet median ms", "p95 ms", "lost", "answers a second")
    report = Report("A calm minute, and then a flood", *columns)
    if sleeping := [cell for cell in cells if cell.service_s is not None]:
        _flood_together(plan, sleeping, report)
    if working := [cell for cell in cells if cell.service_s is None]:
        _flood_in_turn(plan, working, report)
    return report


def _flood_together(plan: Plan, cells: Sequence[Cell], report: Report) -> None:
    with _calm(plan, cells, Placement()) as (generator, legs):  # not pinned: there are many processes
        for leg in legs.values():
            leg.begin_flood()
            generator.run(_APART_S)
        for leg in legs.values():
            leg.record()
        generator.run(plan.flood_s)
        _check_lag(generator, report)
        ended = {key: leg.end_flood(plan.flood_s) for key, leg in legs.items()}
        results = {key: result() for key, result in ended.items()}
    for cell in cells:
        unset, number, without = _show(report, cell, [results[cell, name] for name in cell.legs])
        report.at_most(f"{cell.name}: quiet median ÷ right number", unset.median_s / number.median_s, plan.median)
        report.at_least(f"{cell.name}: work ÷ right number", unset.per_s / number.per_s, plan.work)
        report.at_most(f"{cell.name}: quiet refused or failed", unset.quiet_lost, 0)
        if cell.path != "/upstream":  # it has no queue: a new call is as likely to get in as any that is repeated
            report.above(f"{cell.name}: control, {WITHOUT}", without.median_s / number.median_s, plan.median)


def _flood_in_turn(plan: Plan, cells: Sequence[Cell], report: Report) -> None:
    rounds: dict[tuple[Cell, str], list[Result]] = {}
    with Placement() as placement, _calm(plan, cells, placement) as (generator, legs):
        for leg in legs.values():  # the calm traffic of all would take much of the core
            leg.stop()
        for _ in range(plan.rounds):
            for key, leg in legs.items():
                leg.be_calm()
                generator.run(_DRAIN_S)
                leg.begin_flood()
                leg.record()
                generator.run(plan.turn_s)
                rounds.setdefault(key, []).append(leg.end_flood(plan.turn_s)())
        _check_lag(generator, report)
    for cell in cells:
        _show(
            report,
            cell,
            [sorted(rounds[cell, name], key=lambda one: one.per_s)[plan.rounds // 2] for name in cell.legs],
        )
        pairs = zip(rounds[cell, UNSET], rounds[cell, WITHOUT], strict=True)
        ratio = median(ours.per_s / twin.per_s for ours, twin in pairs)
        report.at_least(f"{cell.name}: answers ÷ those {WITHOUT}", ratio, plan.throughput)


def _check_lag(generator: Generator, report: Report) -> None:
    if (lag_s := percentile(generator.lags, 0.9)) > _LATE_S:
        report.invalid = f"the load generator itself was late (p90 {lag_s * 1e3:.0f} ms)"


def _show(report: Report, cell: Cell, results: Sequence[Result]) -> Sequence[Result]:
    for name, one in zip(cell.legs, results, strict=True):
        report.row(cell.name, name, f"{one.median_s * 1e3:.0f}", f"{one.p95_s * 1e3:.0f}", one.quiet_lost, one.per_s)
    return results


@contextmanager
def _calm(
    plan: Plan, cells: Sequence[Cell], placement: Placement
) -> Iterator[tuple[Generator, Mapping[tuple[Cell, str], Leg]]]:
    """Start a fresh server for each leg of each cell, and let the calm time pass."""
    with ExitStack() as stack:
        folder = stack.enter_context(TemporaryDirectory())
        redis = stack.enter_context(redis_server()) if any(cell.workers > 1 for cell in cells) else None
        fleets: dict[tuple[Cell, str], Fleet] = {}
        for cell in cells:
            for name in cell.legs:
                file = f"{folder}/{len(fleets)}"
                options: dict[str, Any] = {
                    "file" if cell.server.startswith("gthread") else "pool": file,
                    "max_concurrent": CONNECTIONS if name == NUMBER else None,
                }
                if cell.workers > 1 and redis is not None:
                    options |= sharing(redis) | ({"max_concurrent_total": CONNECTIONS} if name == NUMBER else {})
                if cell.path == "/query":
                    options["database"] = stack.enter_context(postgres())
                deployment = Deployment(
                    server=cell.server, limiter="none" if name == WITHOUT else "fair", options=options
                )
                fleets[cell, name] = stack.enter_context(Fleet(deployment, placement, processes=cell.workers))
        generator = stack.enter_context(Generator(0))  # each connection is given its port
        legs = {(cell, name): Leg(generator, cell, fleet.ports) for (cell, name), fleet in fleets.items()}
        generator.run(plan.calm_s)
        yield generator, legs


if __name__ == "__main__":
    run(measure, FULL, QUICK)
