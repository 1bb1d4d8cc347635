"""Shared limits under kills, stops and an unreliable Redis: four real processes, a real server, an exact observer.

Caps: kill -9 and SIGSTOP again and again while customers with a cap ask for more than it; no cap may be exceeded by the
observer's count or by the leases in the store, what a dead process held is free two seconds later, and in the end what
runs is what is held. Then a total, a pace, and Redis itself: killed, emptied, stopped, cut off, far away. The control
does the same without Redis, and has to break every limit.

    python -m loadtests.chaos_sharing [--grants 1000000] [--kills 200] [--faults 30] [--seconds 20]
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from statistics import quantiles
from threading import Thread

from ezthrottle_provider.testing import OwnServer, Proxy, redis_server
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.sharing.sharing_workers import Sampler, Worker, Workers, held_by_each, most_above

__all__ = ["FULL", "Plan", "measure"]

CAP, RPS, TOTAL = 5, 50, 8  # as tests/sharing/sharing_apps.py says, but for the total
NAMESPACE = "chaos"
_LEASE_S = 1.5
_BACK_S = 2.0
_KILLS_OF_TEN = 8  # the others are stops


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The least grants under a cap and kills, the faults of Redis, and the seconds of the total and of the pace."""

    grants: int
    kills: int
    faults: int
    seconds: float
    seed: int


FULL = Plan(grants=1_000_000, kills=200, faults=30, seconds=20.0, seed=5)


def measure(plan: Plan) -> Report:
    """Try the caps, the pace, the total, the faults of Redis, and the control."""
    report = Report("Four processes that share")
    dice = random.Random(plan.seed)
    with redis_server(own=True) as server:
        assert isinstance(server, OwnServer)
        with Workers(4, url=server.url, namespace=NAMESPACE) as workers:
            _Crashes(workers, server, dice).run(plan.grants, plan.kills, report)
            _pace(workers, plan.seconds, report)
        with Workers(4, url=server.url, namespace="total", max_concurrent_total=TOTAL) as workers:
            _total(workers, plan.seconds, report)
        with Proxy(*server.address) as proxy:
            host, port = proxy.address
            with Workers(4, url=f"redis://{host}:{port}/0", namespace="faults") as workers:
                _Faults(workers, server, proxy, dice).run(plan.faults, report)
    with Workers(4) as workers:
        _control(workers, report)
    return report


class _Crashes:
    """Kills and stops processes while three customers ask for more than their caps."""

    def __init__(self, workers: Workers, server: OwnServer, dice: random.Random) -> None:
        self._workers = workers
        self._server = server
        self._dice = dice
        self._customers = [workers.customer() for _ in range(3)]
        self._sampler = Sampler(workers, server, NAMESPACE, self._customers, every_s=0.05)
        self._grants = self._kills = self._stops = self._apart = self._disturbed = self._most = 0
        self._free_after_s = 0.0
        self._statuses: set[int] = set()
        self._known: dict[str, int] = {}

    def run(self, grants: int, kills: int, report: Report) -> None:
        """Go on until there were so many; report what was seen."""
        workers, observer = self._workers, self._workers.observer
        for worker in workers.alive:
            self._ask_at(worker)
        begun, calls = time.monotonic(), self._server.calls()
        while self._grants < grants or self._kills < kills:
            for customer in self._customers:
                observer.recount(customer)
            losses = self._losses()
            workers.run(0.1 + self._dice.random() / 2)
            if self._kills < kills:
                self._crash()
            else:
                workers.run(1.0)
            if self._losses() == losses:
                self._most = max(self._most, *(observer.most[customer] for customer in self._customers))
            else:  # a process was alone for a moment, with its part of the limit: the machine is too busy for this
                self._disturbed += 1
            self._grants += sum(map(len, observer.spans.values()))
            observer.forget()
        took_s, calls = time.monotonic() - begun, self._server.calls() - calls
        self._statuses |= {status for client in workers.stop() for status in client.statuses}
        held, running = self._held_and_running()
        left = self._left()
        report.exactly("caps: most at once", self._most, CAP)
        report.at_most("caps: most leases", self._sampler.most, CAP)
        report.at_most("caps: slots of a dead process free after s", self._free_after_s, _BACK_S)
        report.exactly("caps: in flight in the end", running, CAP)
        report.exactly("caps: held in the end", held, CAP)
        report.at_most("caps: left over at rest", len(left), 0)
        report.exactly("caps: all statuses are 200", self._statuses == {200}, True)
        found = {
            "grants": self._grants,
            "kills": self._kills,
            "stops": self._stops,
            "ran on when its process was killed or stopped": self._apart,
            "left over at rest": left,
            "script calls per request": round(calls / self._grants, 3),
            "requests per second": round(self._grants / took_s),
            "rounds not judged, a process lost Redis": self._disturbed,
            "statuses": sorted(self._statuses),
        }
        report.figure("caps", found)

    def _ask_at(self, worker: Worker) -> None:
        for customer in self._customers:
            self._workers.clients(f"capped-{customer}", 4, workers=[worker], service_us=2_000)

    def _losses(self) -> dict[str, int]:
        """How often each process has lost Redis; those that were killed stay as they were last seen."""
        for state in self._workers.states():
            self._known[state["process"]] = sum(name == "SharingLost" for name, *_ in state["changes"])
        return {process: lost for process, lost in self._known.items() if lost}

    def _crash(self) -> None:
        workers, victim = self._workers, self._dice.choice(self._workers.alive)
        process = victim.state()["process"]
        if self._dice.random() < _KILLS_OF_TEN / 10:
            victim.kill()
            begun = time.monotonic()
            self._kills += 1
            self._apart += workers.observer.gone(victim.number)
            after = workers.start()
            self._await(lambda: not self._holds(process))
            self._free_after_s = max(self._free_after_s, time.monotonic() - begun)
            self._await(lambda: _is_up(after))
            self._ask_at(after)
            self._statuses |= workers.bury()
        else:
            victim.pause()
            self._stops += 1
            self._apart += workers.observer.gone(victim.number)
            workers.run(_LEASE_S + 0.3 + self._dice.random())
            victim.resume()

    def _holds(self, process: str) -> bool:
        return any(process in held_by_each(self._server, NAMESPACE, customer) for customer in self._customers)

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
        held = sum(held_by_each(self._server, NAMESPACE, customer).values())
        running = self._workers.observer.running(customer)
        self._workers.stop()
        return held, running

    def _left(self) -> list[object]:
        self._workers.run(2 * _LEASE_S + 1.0)
        held = [held_by_each(self._server, NAMESPACE, customer) for customer in self._customers]
        states = [(state["in_flight"], state["waiting"]) for state in self._workers.states()]
        return [one for one in held if one] + [one for one in states if one != (0, 0)]


def _is_up(worker: Worker) -> bool:
    try:
        return not worker.state()["alone"]
    except OSError:
        return False


def _pace(workers: Workers, seconds: float, report: Report) -> None:
    customers = [workers.customer() for _ in range(2)]
    begun = time.monotonic()
    for customer, per_process in zip(customers, (4, 1), strict=True):
        workers.clients(f"paced-{customer}", per_process)
    workers.run(seconds)
    workers.stop()
    starts = [workers.observer.starts(customer, begun, begun + seconds) for customer in customers]
    above = max(most_above(own, RPS) for own in starts)
    used = min(len(own) / (RPS * (begun + seconds - own[0])) for own in starts)
    report.at_most("pace: above rate x time", above, 3)
    report.at_least("pace: used", used, 0.99)


def _total(workers: Workers, seconds: float, report: Report) -> None:
    customers = [workers.customer() for _ in range(3)]
    for customer in customers:
        workers.clients(f"free-{customer}", 3)
    workers.run(0.5)
    begun = time.monotonic()
    workers.run(seconds)
    used = sum(workers.observer.used(customer, begun, begun + seconds) for customer in customers) / TOTAL
    workers.stop()
    report.exactly("total: most at once", workers.observer.most_of_all, TOTAL)
    report.at_least("total: used", used, 0.95)


class _Faults:
    """Harms Redis in every way, one after the other, while customers of all kinds ask."""

    def __init__(self, workers: Workers, server: OwnServer, proxy: Proxy, dice: random.Random) -> None:
        self._workers = workers
        self._dice = dice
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
        """Do so much harm; report what was seen."""
        workers, observer = self._workers, self._workers.observer
        free, capped, paced = (workers.customer() for _ in range(3))
        workers.clients(f"free-{free}", 2)
        workers.clients(f"capped-{capped}", 3)
        workers.clients(f"paced-{paced}", 2)
        workers.run(0.5)  # the first requests also find out whose they are
        observer.forget()
        workers.run(1.0)
        calm = [span.waited_s for span in observer.spans[free]]
        back_s, most, above, late = 0.0, 0, 0.0, []
        for number in range(faults):
            name = list(self._harms)[number % len(self._harms)]
            harm, mend = self._harms[name]
            begun = time.monotonic()
            self._meanwhile(harm)
            workers.run(0.2 + 2.0 * self._dice.random())
            mended = self._meanwhile(mend)
            late += [span.waited_s for span in observer.spans[free] if begun <= span.start < mended]
            while any(state["alone"] for state in workers.states()):
                workers.run(0.02)
            back_s = max(back_s, time.monotonic() - mended)
            workers.run(0.3)
            observer.recount(capped)
            converged = time.monotonic()
            workers.run(0.7)
            most = max(most, observer.most[capped])
            above = max(above, most_above(observer.starts(paced, converged), RPS))
            observer.forget()
        clients = workers.stop()
        statuses = sorted({status for client in clients for status in client.statuses})
        lost = sum(client.is_lost for client in clients)
        failures = [text for state in workers.states() for name, _, text in state["changes"] if name == "LimiterFailed"]
        slower_s = quantiles(late, n=100)[-1] - quantiles(calm, n=100)[-1]
        report.exactly("redis gone: all statuses are 200", statuses == [200], True)
        report.at_most("redis gone: lost connections", lost, 0)
        report.at_most("redis gone: failures", len(failures), 0)
        report.at_most("redis gone: back after s", back_s, _BACK_S)
        report.exactly("redis gone: most at once of the capped afterwards", most, CAP)
        report.at_most("redis gone: above rate x time afterwards", above, 3)
        report.at_most("redis gone: p99 of requests with a free slot, ms more", slower_s * 1e3, 5.0)
        report.figure("redis gone", {"statuses": statuses, "failures": failures[:3]})

    def _meanwhile(self, act: Callable[[], object]) -> float:
        thread = Thread(target=act)
        thread.start()
        self._workers.run(10.0, until=lambda: not thread.is_alive())
        thread.join()
        return time.monotonic()


def _nothing() -> None:
    """Nothing has to be done to mend it."""


def _put(proxy: Proxy, latency_s: float) -> None:
    proxy.latency_s = latency_s


def _control(workers: Workers, report: Report) -> None:
    """Without Redis every process has limits of its own."""
    capped, paced = workers.customer(), workers.customer()
    workers.clients(f"capped-{capped}", 6)
    workers.clients(f"paced-{paced}", 6)
    workers.run(1.0)
    workers.stop()
    report.above("control: most at once", workers.observer.most[capped], CAP)
    report.above("control: above rate x time", most_above(workers.observer.starts(paced), RPS), 3)
    report.above("control: most at once of all", workers.observer.most_of_all, TOTAL)


if __name__ == "__main__":
    run(measure, FULL)
