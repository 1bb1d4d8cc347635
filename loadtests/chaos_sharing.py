"""Shared limits under faults: four processes keep their common limits while they are killed and Redis fails.

An observer outside the processes counts the requests that run. First, processes get SIGKILL or SIGSTOP again and again
while three customers ask for more than their ``max_concurrent`` of 5. Then a rate limit and a total limit are checked.
Last, Redis is killed, restarted, stopped, cut off, flushed and delayed, which must fail no request. The control runs
without Redis.

    python -m loadtests.chaos_sharing [--quick] [--kills 200] [--faults 30]
"""

import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from statistics import quantiles
from threading import Thread
from typing import NamedTuple

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.redis_servers import OwnServer, Proxy, redis_server
from testsupport.sharing.workers import Sampler, Worker, Workers, leases_by_process, max_excess_over_rate

__all__ = ["FULL", "QUICK", "Plan", "measure"]

CAP, RPS, TOTAL = 5, 50, 8  # as testsupport/sharing/apps.py says, but for the total
NAMESPACE = "chaos"
_LEASE_S = 1.5
_BACK_S = 2.0
_KILLS_OF_TEN = 8  # the others are stops


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The kills of processes, the faults of Redis, and the seconds for the rate limit and for the total limit."""

    kills: int
    faults: int
    seconds: float
    seed: int = 5


FULL = Plan(kills=10, faults=8, seconds=10.0)
QUICK = Plan(kills=2, faults=2, seconds=5.0)


class Control(NamedTuple):
    """What four processes without Redis reach."""

    concurrent: int
    concurrent_total: int
    above_rate: float


def measure(plan: Plan) -> Report:
    """Run the control, the kills, the rate limit, the total limit, and the faults of Redis."""
    report = Report("Four processes that share their limits")
    rng = random.Random(plan.seed)
    with Workers(4) as workers:
        control = _control(workers)
    with redis_server(own=True) as server:
        assert isinstance(server, OwnServer)
        with Workers(4, url=server.url, namespace=NAMESPACE) as workers:
            _Crashes(workers, server, rng).run(plan.kills, control, report)
            _check_rate_limit(workers, plan.seconds, control, report)
        with Workers(4, url=server.url, namespace="total", max_concurrent_total=TOTAL) as workers:
            _total(workers, plan.seconds, control, report)
        with Proxy(*server.address) as proxy:
            host, port = proxy.address
            with Workers(4, url=f"redis://{host}:{port}/0", namespace="faults") as workers:
                _Faults(workers, server, proxy, rng).run(plan.faults, report)
    return report


class _Crashes:
    """Kills and stops processes while three customers ask for more than their caps."""

    def __init__(self, workers: Workers, server: OwnServer, rng: random.Random) -> None:
        self._workers = workers
        self._server = server
        self._rng = rng
        self._customers = [workers.customer() for _ in range(3)]
        self._sampler = Sampler(workers, server, NAMESPACE, self._customers, every_s=0.05)
        self._grants = self._kills = self._stops = self._disturbed = self._most = 0
        self._free_after_s = 0.0
        self._statuses: set[int] = set()
        self._known: dict[str, int] = {}

    def run(self, kills: int, control: Control, report: Report) -> None:
        """Go on until there were this many kills; report what was seen."""
        workers = self._workers
        observer = self._workers.observer
        for worker in workers.alive:
            self._send_to(worker)
        while self._kills < kills:
            for customer in self._customers:
                observer.recount(customer)
            losses = self._losses()
            workers.run(0.1 + self._rng.random() / 2)
            self._crash()
            if self._losses() == losses:
                self._most = max(self._most, *(observer.most[customer] for customer in self._customers))
            else:  # a process was alone for a moment, with its part of the limit: the machine is too busy for this
                self._disturbed += 1
            self._grants += sum(map(len, observer.spans.values()))
            observer.forget()
        self._statuses |= {status for client in workers.stop() for status in client.statuses}
        held, running = self._held_and_running()
        left = self._left()
        report.exactly("kills: highest concurrency", self._most, CAP, control=control.concurrent)
        report.at_most("kills: most leases in Redis", self._sampler.most, CAP)
        report.at_most("kills: time until a dead process's slots are free, s", self._free_after_s, _BACK_S)
        report.exactly("kills: concurrency afterwards", running, CAP)
        report.exactly("kills: leases afterwards", held, CAP)
        report.at_most("kills: leases or requests left when idle", len(left), 0)
        report.at_most("kills: statuses other than 200", len(self._statuses - {200}), 0)
        report.figure("kills: requests", self._grants)
        report.figure("kills: stops with SIGSTOP", self._stops)
        report.figure("kills: rounds not judged because a process lost Redis", self._disturbed)

    def _send_to(self, worker: Worker) -> None:
        for customer in self._customers:
            self._workers.clients(f"capped-{customer}", 4, workers=[worker], service_us=2_000)

    def _losses(self) -> dict[str, int]:
        """How often each process has lost Redis; those that were killed stay as they were last seen."""
        for state in self._workers.states():
            self._known[state["process"]] = sum(name == "SharingLost" for name, *_ in state["changes"])
        return {process: lost for process, lost in self._known.items() if lost}

    def _crash(self) -> None:
        workers = self._workers
        target = self._rng.choice(self._workers.alive)
        process = target.state()["process"]
        if self._rng.random() < _KILLS_OF_TEN / 10:
            target.kill()
            begun = time.monotonic()
            self._kills += 1
            workers.observer.gone(target.number)
            after = workers.start()
            self._await(lambda: not self._holds(process))
            self._free_after_s = max(self._free_after_s, time.monotonic() - begun)
            self._await(lambda: _is_up(after))
            self._send_to(after)
            self._statuses |= workers.drop_lost_clients()
        else:
            target.pause()
            self._stops += 1
            workers.observer.gone(target.number)
            workers.run(_LEASE_S + 0.3 + self._rng.random())
            target.resume()

    def _holds(self, process: str) -> bool:
        return any(process in leases_by_process(self._server, NAMESPACE, customer) for customer in self._customers)

    def _await(self, holds: Callable[[], bool]) -> None:
        deadline = time.monotonic() + 30.0
        while not holds():
            if time.monotonic() > deadline:
                raise SystemExit("waited for 30 s in vain")
            self._workers.run(0.03)

    def _held_and_running(self) -> tuple[int, int]:
        """Fill a cap with requests that take long: by the store, and by the observer."""
        customer = self._workers.customer()
        self._workers.clients(f"capped-{customer}", 2, service_us=600_000, times=1)
        self._workers.run(0.4)
        held = sum(leases_by_process(self._server, NAMESPACE, customer).values())
        running = self._workers.observer.running(customer)
        self._workers.stop()
        return held, running

    def _left(self) -> list[object]:
        self._workers.run(2 * _LEASE_S + 1.0)
        held = [leases_by_process(self._server, NAMESPACE, customer) for customer in self._customers]
        states = [(state["in_flight"], state["waiting"]) for state in self._workers.states()]
        return [one for one in held if one] + [one for one in states if one != (0, 0)]


def _is_up(worker: Worker) -> bool:
    try:
        return not worker.state()["alone"]
    except OSError:
        return False


def _check_rate_limit(workers: Workers, seconds: float, control: Control, report: Report) -> None:
    customers = [workers.customer() for _ in range(2)]
    begun = time.monotonic()
    for customer, per_process in zip(customers, (4, 1), strict=True):
        workers.clients(f"paced-{customer}", per_process)
    workers.run(seconds)
    workers.stop()
    starts = [workers.observer.starts(customer, begun, begun + seconds) for customer in customers]
    above = max(max_excess_over_rate(own, RPS) for own in starts)
    used = min(len(own) / (RPS * (begun + seconds - own[0])) for own in starts)
    report.at_most("rate limit: requests above it", above, 3, control=control.above_rate)
    report.at_least("rate limit: share used", used, 0.99)


def _total(workers: Workers, seconds: float, control: Control, report: Report) -> None:
    customers = [workers.customer() for _ in range(3)]
    for customer in customers:
        workers.clients(f"free-{customer}", 3)
    workers.run(0.5)
    begun = time.monotonic()
    workers.run(seconds)
    used = sum(workers.observer.used(customer, begun, begun + seconds) for customer in customers) / TOTAL
    workers.stop()
    report.exactly(
        "total limit: highest concurrency", workers.observer.most_of_all, TOTAL, control=control.concurrent_total
    )
    report.at_least("total limit: share used", used, 0.9, goal=0.95)


class _Faults:
    """Harms Redis in every way, one after the other, while customers of all kinds ask."""

    def __init__(self, workers: Workers, server: OwnServer, proxy: Proxy, rng: random.Random) -> None:
        self._workers = workers
        self._rng = rng
        self._harms: dict[str, tuple[Callable[[], object], Callable[[], object]]] = {
            "killed": (server.kill, server.restart),
            "restarted": (server.restart, _nothing),
            "stopped": (server.pause, server.resume),
            "a black hole": (proxy.black_hole, proxy.pass_through),
            "refusing": (proxy.refuse, proxy.pass_through),
            "emptied": (server.flush, _nothing),
            "50 ms away": (lambda: _put(proxy, 0.05), lambda: _put(proxy, 0.0)),
            "20 ms away": (lambda: _put(proxy, 0.02), lambda: _put(proxy, 0.0)),
        }

    def run(self, faults: int, report: Report) -> None:
        """Do this much harm; report what was seen."""
        workers = self._workers
        observer = self._workers.observer
        free, capped, paced = (workers.customer() for _ in range(3))
        workers.clients(f"free-{free}", 2)
        workers.clients(f"capped-{capped}", 3)
        workers.clients(f"paced-{paced}", 2)
        workers.run(0.5)  # the first requests also find out whose they are
        observer.forget()
        workers.run(1.0)
        calm = [span.waited_s for span in observer.spans[free]]
        back_s = 0.0
        most = most_meanwhile = 0
        above = 0.0
        late = []
        for number in range(faults):
            name = list(self._harms)[number % len(self._harms)]
            harm, mend = self._harms[name]
            begun = time.monotonic()
            observer.recount(capped)
            self._meanwhile(harm)
            workers.run(0.2 + 2.0 * self._rng.random())
            mended = self._meanwhile(mend)
            late += [span.waited_s for span in observer.spans[free] if begun <= span.start < mended]
            back_s = max(back_s, self._meanwhile(self._await_sharing) - mended)
            workers.run(0.3)
            most_meanwhile = max(most_meanwhile, observer.most[capped])
            observer.recount(capped)
            converged = time.monotonic()
            workers.run(0.7)
            most = max(most, observer.most[capped])
            above = max(above, max_excess_over_rate(observer.starts(paced, converged), RPS))
            observer.forget()
        clients = workers.stop()
        statuses = sorted({status for client in clients for status in client.statuses})
        lost = sum(client.is_lost for client in clients)
        failures = [text for state in workers.states() for name, _, text in state["changes"] if name == "LimiterFailed"]
        slower_s = quantiles(late, n=100)[-1] - quantiles(calm, n=100)[-1]
        report.at_most("Redis fails: statuses other than 200", len(set(statuses) - {200}), 0)
        report.at_most("Redis fails: lost connections", lost, 0)
        report.at_most("Redis fails: internal errors", len(failures), 0)
        report.at_most("Redis fails: time until sharing resumes, s", back_s, _BACK_S)
        report.at_most("Redis fails: highest concurrency of a flood meanwhile", most_meanwhile, CAP)
        report.exactly("Redis fails: highest concurrency afterwards", most, CAP)
        report.at_most("Redis fails: requests above the rate afterwards", above, 3)
        report.at_most("Redis fails: added p99 with a free slot, ms", slower_s * 1e3, 5.0)

    def _await_sharing(self) -> None:
        while any(state["alone"] for state in self._workers.states()):
            time.sleep(0.02)

    def _meanwhile(self, act: Callable[[], object]) -> float:
        """Return when ``act`` has ended. The clients go on: a pause of two requests' time would end their backlog."""
        thread = Thread(target=act)
        thread.start()
        self._workers.run(10.0, until=lambda: not thread.is_alive())
        thread.join()
        return time.monotonic()


def _nothing() -> None:
    """Nothing has to be done to mend it."""


def _put(proxy: Proxy, latency_s: float) -> None:
    proxy.latency_s = latency_s


def _control(workers: Workers) -> Control:
    """Without Redis every process has limits of its own."""
    capped = workers.customer()
    paced = workers.customer()
    workers.clients(f"capped-{capped}", 6)
    workers.clients(f"paced-{paced}", 6)
    workers.run(1.0)
    workers.stop()
    observer = workers.observer
    return Control(observer.most[capped], observer.most_of_all, max_excess_over_rate(observer.starts(paced), RPS))


if __name__ == "__main__":
    run(measure, FULL, QUICK)
