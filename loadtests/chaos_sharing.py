"""Shared limits under kills, stops and an unreliable Redis: four real processes, a real server, an exact observer.

Caps: kill -9 and SIGSTOP again and again while customers with a cap ask for more than it; no cap may be exceeded by the
observer's count or by the leases in the store, what a dead process held is free two seconds later, and in the end what
runs is what is held. Then a total, a pace, and Redis itself: killed, emptied, stopped, cut off, far away. The control
does the same without Redis, and has to break every limit.

    python -m loadtests.chaos_sharing [--grants 1000000] [--kills 200] [--faults 30] [--seconds 20]
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import time
from collections.abc import Callable, Sequence
from statistics import quantiles
from threading import Thread
from typing import Any

from rich.console import Console
from rich.table import Table

from ezthrottle_provider.testing import OwnServer, Proxy, redis_server
from tests.sharing.sharing_workers import Sampler, Worker, Workers, held_by_each, most_above

__all__ = ["main"]

CAP, RPS, TOTAL = 5, 50, 8  # as tests/sharing/sharing_apps.py says, but for the total
NAMESPACE = "chaos"
_LEASE_S = 1.5
_BACK_S = 2.0
_KILLS_OF_TEN = 8  # the others are stops


def main(argv: Sequence[str] | None = None) -> int:
    """The command line; returns 0 when every limit held, no request failed, and the control broke them."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--grants", type=int, default=1_000_000, metavar="N", help="under a cap, at least")
    parser.add_argument("--kills", type=int, default=200, metavar="N", help="of processes, at least")
    parser.add_argument("--faults", type=int, default=30, metavar="N", help="of Redis")
    parser.add_argument("--seconds", type=float, default=20.0, help="for the total and the pace each")
    parser.add_argument("--seed", type=int, default=5)
    options = parser.parse_args(argv)
    dice = random.Random(options.seed)
    figures: dict[str, Any] = {}
    with redis_server(own=True) as server:
        assert isinstance(server, OwnServer)
        with Workers(4, url=server.url, namespace=NAMESPACE) as workers:
            figures["caps"] = _Crashes(workers, server, dice).run(options.grants, options.kills)
            figures["pace"] = _pace(workers, options.seconds)
        with Workers(4, url=server.url, namespace="total", max_concurrent_total=TOTAL) as workers:
            figures["total"] = _total(workers, options.seconds)
        with Proxy(*server.address) as proxy:
            host, port = proxy.address
            with Workers(4, url=f"redis://{host}:{port}/0", namespace="faults") as workers:
                figures["redis gone"] = _Faults(workers, server, proxy, dice).run(options.faults)
    with Workers(4) as workers:
        figures["control"] = _control(workers)
    table = Table("", "figures", title="Four processes that share", title_justify="left")
    for name, found in figures.items():
        table.add_row(name, json.dumps(found))
    Console(width=140).print(table)
    ok = all(found["ok"] for found in figures.values())
    print("RESULT " + json.dumps({"ok": ok, **figures}), flush=True)
    return 0 if ok else 1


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

    def run(self, grants: int, kills: int) -> dict[str, object]:
        """Go on until there were so many; return what was seen."""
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
        return {
            "ok": self._most == CAP
            and self._sampler.most <= CAP
            and self._free_after_s <= _BACK_S
            and held == running == CAP
            and not left
            and self._statuses == {200},
            "grants": self._grants,
            "kills": self._kills,
            "stops": self._stops,
            "most at once": self._most,
            "most leases": self._sampler.most,
            "ran on when its process was killed or stopped": self._apart,
            "slots of a dead process free after s, at most": round(self._free_after_s, 2),
            "in flight and held in the end": [running, held],
            "left over at rest": left,
            "script calls per request": round(calls / self._grants, 3),
            "requests per second": round(self._grants / took_s),
            "rounds not judged, a process lost Redis": self._disturbed,
            "statuses": sorted(self._statuses),
        }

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


def _pace(workers: Workers, seconds: float) -> dict[str, object]:
    customers = [workers.customer() for _ in range(2)]
    begun = time.monotonic()
    for customer, per_process in zip(customers, (4, 1), strict=True):
        workers.clients(f"paced-{customer}", per_process)
    workers.run(seconds)
    workers.stop()
    starts = [workers.observer.starts(customer, begun, begun + seconds) for customer in customers]
    above = max(most_above(own, RPS) for own in starts)
    used = min(len(own) / (RPS * (begun + seconds - own[0])) for own in starts)
    return {"ok": above <= 3 and used >= 0.99, "above rate x time": round(above, 2), "used": round(used, 4)}


def _total(workers: Workers, seconds: float) -> dict[str, object]:
    customers = [workers.customer() for _ in range(3)]
    for customer in customers:
        workers.clients(f"free-{customer}", 3)
    workers.run(0.5)
    begun = time.monotonic()
    workers.run(seconds)
    used = sum(workers.observer.used(customer, begun, begun + seconds) for customer in customers) / TOTAL
    workers.stop()
    most = workers.observer.most_of_all
    return {"ok": most == TOTAL and used >= 0.95, "most at once": most, "used": round(used, 4)}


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

    def run(self, faults: int) -> dict[str, object]:
        """Do so much harm; return what was seen."""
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
        return {
            "ok": statuses == [200]
            and not lost
            and not failures
            and back_s <= _BACK_S
            and most == CAP
            and above <= 3
            and slower_s <= 0.005,
            "faults": faults,
            "statuses": statuses,
            "lost connections": lost,
            "failures": failures[:3],
            "back after s, at most": round(back_s, 2),
            "most at once of the capped afterwards": most,
            "above rate x time afterwards": round(above, 2),
            "p99 of requests with a free slot, ms more": round(slower_s * 1e3, 2),
        }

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


def _control(workers: Workers) -> dict[str, object]:
    """Without Redis every process has limits of its own."""
    capped, paced = workers.customer(), workers.customer()
    workers.clients(f"capped-{capped}", 6)
    workers.clients(f"paced-{paced}", 6)
    workers.run(1.0)
    workers.stop()
    most, above = workers.observer.most[capped], most_above(workers.observer.starts(paced), RPS)
    ok = most > CAP and above > 3 and workers.observer.most_of_all > TOTAL
    return {"ok": ok, "most at once": most, "above rate x time": round(above, 1)}


if __name__ == "__main__":
    sys.exit(main())
