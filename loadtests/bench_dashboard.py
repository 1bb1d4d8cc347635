"""The dashboard: what ten open pages cost a service with 10,000 customers and 200,000 outbound jobs.

The service answers 400 requests a second in 5 ms each. The pages are open in every other window of some seconds, and
each round compares two neighbouring windows. If the p99 of windows without pages differs by as much as the bound, the
run is invalid. The control renders a page for each visitor in the event loop.

    python -m loadtests.bench_dashboard [--quick]
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import median
from typing import Final

from ezthrottle_provider import EZThrottle
from loadtests.harness.dashboard_app import NAIVE, PAGE, TOKEN, DashboardApp
from loadtests.harness.reports import ANY_NOISE, LOW_NOISE, NoiseLimit, Report
from loadtests.harness.runner import pinned, run
from loadtests.harness.servers import Placement, Server
from loadtests.harness.sources import Flood, Steady, work
from loadtests.harness.trials import Trial, percentile, read_measurements
from testsupport.load_generator import Connection, Generator, Response, header
from testsupport.outbound.fake_api import closed_port

__all__ = ["FULL", "QUICK", "Plan", "measure"]

PAGES: Final = 10
CUSTOMERS: Final = 10_000
SLOTS: Final = 100
BUSY: Final = 60  # customers that always have a request running, so that the page is full
PER_S: Final = 400.0
SERVICE_S: Final = 0.005
BUSY_S: Final = 0.5
MOST_CORE: Final = 0.025  # measured: 0.01, which two windows without pages can also differ by
MOST_PAGE_S: Final = 0.2
MOST_GROWTH_S: Final = 0.001
_BATCH: Final = 5_000
_CONTROLS: Final = 2  # windows; it misses the bounds by far
_WITHIN_S: Final = 20.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much to measure. ``settle_s`` is for the engine, which reads its jobs. ``slack`` widens the limits."""

    jobs: int
    rounds: int
    seconds: float
    settle_s: float
    slack: float = 1.0
    max_noise: NoiseLimit = LOW_NOISE


FULL = Plan(jobs=200_000, rounds=8, seconds=3.0, settle_s=10.0)
QUICK = Plan(jobs=5_000, rounds=1, seconds=2.0, settle_s=2.0, slack=2.0, max_noise=ANY_NOISE)


class Visitor:
    """A browser with the page open: it asks again a second after each response, as ``page.js`` does."""

    def __init__(self, generator: Generator, path: str, *, after_s: float = 0.0) -> None:
        self._generator = generator
        self._path = path.encode()
        self._seen = b""
        self._connection: Connection | None = Connection(generator, self)
        self.waits_s: list[float] = []
        generator.at(generator.clock() + after_s, self._request)

    def on_response(self, connection: Connection, response: Response) -> None:
        """Note how long it took, and ask again."""
        assert response.status in (200, 304), response.head
        self.waits_s.append(response.at - connection.intended)
        self._seen = header(response.head, b"etag") or b""
        self._generator.at(response.at + 1.0, self._request)

    def on_disconnect(self, connection: Connection) -> None:
        """Fail: a page must not lose its connection."""
        raise ConnectionError("the server closed the connection of a page")

    def leave(self) -> None:
        """Close the page."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _request(self) -> None:
        connection = self._connection
        if connection is None:
            return
        connection.intended = self._generator.clock()
        known = b"if-none-match: %s\r\n" % self._seen if self._seen else b""
        headers = b"authorization: Bearer %s\r\n%s" % (TOKEN.encode(), known)
        connection.send(b"GET %s HTTP/1.1\r\nhost: localhost\r\nx-part: 1\r\n%s\r\n" % (self._path, headers))


@dataclass(frozen=True, slots=True)
class Window:
    """Some seconds of the load, and how long the visitors in it waited for their pages."""

    trial: Trial
    waits_s: Sequence[float]


class Service:
    """A server under a load that stays the same, whether pages are open or not."""

    def __init__(self, generator: Generator, placement: Placement) -> None:
        self._generator = generator
        self._placement = placement
        self._quiet = Steady(generator, work("free-quiet", seed=0, mean_s=SERVICE_S, sigma=0.0), per_second=PER_S)
        # Their times differ: requests that all end at once would delay each other, and the p99 would be theirs.
        self._busy = [
            Flood(generator, work(f"free-busy-{n}", seed=n, mean_s=BUSY_S), connections=1) for n in range(BUSY)
        ]
        self._quiet.begin()

    def watch(self, path: str, seconds: float) -> Window:
        """Return what became of the requests in the next seconds, with open pages if there is a path to them."""
        generator = self._generator
        quiet = self._quiet
        before = read_measurements(generator)
        own_s = time.process_time()
        busy_s = self._placement.busy_s()
        known = len(quiet.latencies)
        lags = len(generator.lags)
        refused = quiet.refused
        failed = quiet.failed
        visitors = [Visitor(generator, path, after_s=place / PAGES) for place in range(PAGES if path else 0)]
        generator.run(seconds)
        latencies = quiet.latencies[known:]
        own_s = time.process_time() - own_s
        busy_after_s = self._placement.busy_s()
        after = read_measurements(generator)
        for visitor in visitors:
            visitor.leave()
        elapsed = after.at - before.at
        core = (after.cpu_s - before.cpu_s) / elapsed
        others = 0.0 if busy_s is None or busy_after_s is None else (busy_after_s - busy_s - own_s) / elapsed - core
        trial = Trial(
            latencies=latencies,
            refused=quiet.refused - refused,
            failed=quiet.failed - failed + sum(flood.lost_count + flood.refused for flood in self._busy),
            flood_per_s=0.0,
            slot_s={},
            flood_refused=0,
            lag_s=percentile(generator.lags[lags:], 0.99),
            others=max(0.0, others),
            server_cpu=core,
        )
        waits_s = [wait_s for visitor in visitors for wait_s in visitor.waits_s]
        return Window(trial, waits_s)


def measure(plan: Plan, placement: Placement) -> Report:
    """Fill a store, open the first page, and compare windows with open pages with windows without any."""
    columns = ("Server CPU %", "p50 ms", "p99 ms")
    title = f"{PAGES} open pages, {CUSTOMERS:,} customers, {plan.jobs:,} jobs (medians over the windows)"
    report = Report(title, "Window", *columns, max_noise=plan.max_noise)
    alone: list[Window] = []
    with_pages: list[Window] = []
    with (
        _filled(plan.jobs) as store,
        Server(DashboardApp(slots=SLOTS, customers=CUSTOMERS, store=store), placement) as server,
        Generator(server.port) as generator,
    ):
        generator.get("/figures", within_s=60.0)  # it has started
        first_s = _first_page(generator)
        service = Service(generator, placement)
        generator.run(plan.settle_s)
        for number in range(plan.rounds):
            # Backwards every other time: whatever drifts must not favour a side.
            for windows, path in ((alone, ""), (with_pages, PAGE))[:: 1 if number % 2 == 0 else -1]:
                windows.append(service.watch(path, plan.seconds))
        control = [service.watch(NAIVE, plan.seconds) for _ in range(min(_CONTROLS, plan.rounds))]
    for name, windows in {"no page": alone, "open pages": with_pages, "control": control}.items():
        trials = [window.trial for window in windows]
        p50_ms = median(trial.p50_s for trial in trials) * 1e3
        p99_ms = median(trial.p99_s for trial in trials) * 1e3
        report.row(name, 100 * median(trial.server_cpu for trial in trials), p50_ms, p99_ms)

    def added(figure: Callable[[Trial], float], windows: Sequence[Window]) -> float:
        return median(figure(one.trial) - figure(base.trial) for one, base in zip(windows, alone, strict=False))

    report.disturbed(window.trial for window in with_pages)
    cpu, control_cpu = (added(lambda trial: trial.server_cpu * 100, windows) for windows in (with_pages, control))
    report.at_most("added CPU, % of a core", cpu, plan.slack * MOST_CORE * 100, goal=1.0, control=control_cpu)
    longest_s = max(wait_s for window in with_pages for wait_s in window.waits_s)
    report.at_most("longest wait for a page, ms", longest_s * 1e3, plan.slack * MOST_PAGE_S * 1e3)
    report.at_most("requests rejected or failed", sum(one.trial.refused + one.trial.failed for one in with_pages), 0)
    report.at_most("wait for the first page, ms", first_s * 1e3, plan.slack * MOST_PAGE_S * 1e3)
    if plan.rounds > 1:  # the p99 of a single window is chance
        p99_ms, control_ms = (added(lambda trial: trial.p99_s * 1e3, windows) for windows in (with_pages, control))
        report.at_most("added p99, ms", p99_ms, plan.slack * MOST_GROWTH_S * 1e3, control=control_ms)
        itself_s = median(
            one.trial.p99_s - other.trial.p99_s for one, other in zip(alone[::2], alone[1::2], strict=False)
        )
        report.figure("difference of the p99 between windows without pages, ms", round(itself_s * 1e3, 3))
        if abs(itself_s) >= MOST_GROWTH_S:
            report.invalid = f"the p99 without pages differed by {itself_s * 1e3:.1f} ms from one window to the next"
    return report


def _first_page(generator: Generator) -> float:
    """Return how long the first visitor waits, for whom nothing has been prepared."""
    visitor = Visitor(generator, PAGE)
    generator.run(_WITHIN_S, until=lambda: bool(visitor.waits_s))
    visitor.leave()
    return visitor.waits_s[0]


@contextmanager
def _filled(jobs: int) -> Iterator[str]:
    """Yield the URL of a store with this many jobs, none of which is due."""
    with tempfile.TemporaryDirectory() as folder, closed_port() as closed:
        store = f"sqlite:///{folder}/jobs.db"
        with EZThrottle(store=store) as client:
            job = {"url": f"{closed}/report", "retry_at": int((time.time() + 86_000) * 1000)}
            for first in range(0, jobs, _BATCH):
                client.submit_many(
                    [{**job, "user_id": f"customer-{n * CUSTOMERS // jobs}"} for n in range(first, first + _BATCH)]
                )
        yield store


if __name__ == "__main__":
    run(pinned(measure), FULL, QUICK)
