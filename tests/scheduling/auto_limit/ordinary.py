"""Ordinary services of kinds that the random scenarios lack: streams, the CPU, browsers, few threads, one customer."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from testsupport.simulation.traffic import (
    Arrivals,
    ClosedLoop,
    Draw,
    SentRequest,
    Service,
    Simulation,
    Summary,
    Traffic,
    constant,
    either,
    exponential,
    lognormal,
)

__all__ = ["BURSTS", "ORDINARY", "SUSPICIOUS", "App", "differences"]

USERS: Final = [f"user {number}" for number in range(20)]
_UNLIMITED: Final = Service()


@dataclass(frozen=True, slots=True, kw_only=True)
class App:
    """An app with its users. All requests have ended after ``seconds``."""

    traffic: Sequence[Traffic]
    seconds: float
    service: Service = _UNLIMITED
    changes: Mapping[float, Service] = field(default_factory=dict)
    threads: int | None = None
    processes: int = 1

    def run(self, queue: Mapping[str, Any] | None, seed: int) -> Simulation:
        """Run it behind a queue, or without one."""
        simulation = Simulation(
            self.service,
            self.traffic,
            queue=queue,
            threads=self.threads,
            processes=self.processes,
            changes=self.changes,
            seed=seed,
        )
        simulation.run(self.seconds)
        return simulation


def differences(app: App, queue: Mapping[str, Any], seed: int) -> list[str]:
    """Return the paths that are slower behind a queue than without it, or are not always served."""
    without = app.run(None, seed)
    behind = app.run(queue, seed)
    found = []
    for path in sorted({request.sent.path for request in without.requests}):
        usual, queued = (Summary.of(simulation.select(path=path)) for simulation in (without, behind))
        if (
            queued.served < queued.total
            or queued.median_s > max(1.05 * usual.median_s, usual.median_s + 0.005)
            or queued.p99_s > max(1.1 * usual.p99_s, usual.p99_s + 0.2)
        ):
            found.append(
                f"{path}: median {queued.median_s:.3f} instead of {usual.median_s:.3f} s, p99 {queued.p99_s:.2f} "
                f"instead of {usual.p99_s:.2f} s, {queued.total - queued.served} of {queued.total} not served"
            )
    return found


def pool(connections: int, *, speed: float = 1.0) -> Service:
    """Return a pool of connections."""
    return Service(capacity=connections, is_fifo=True, speed=speed)


def at_once(
    number: int, customer: str, *, at_s: float, within_s: float = 0.2, path: str = "/", **needs: float
) -> list[SentRequest]:
    """Return requests that come together: from one customer, or with ``{}`` in its name from as many."""
    work_s = needs.pop("work_s", 0.0)
    return [
        SentRequest(at_s + within_s * place / number, customer.format(place), work_s, path=path, **needs)
        for place in range(number)
    ]


def pages(per_s: float, until_s: float, work_s: Draw | None = None, **more: Any) -> Arrivals:
    """Return the usual quick requests."""
    customers = more.pop("customers", USERS)
    return Arrivals(
        customers=customers, per_s=per_s, work_s=work_s or lognormal(0.02), path="/page", until_s=until_s, **more
    )


def with_threads(threads: int, per_s: float, mean_s: float) -> App:
    """Return a server with threads whose handlers wait for something."""
    calls = Arrivals(customers=USERS[:4], per_s=per_s, away_s=lognormal(mean_s, 0.2), until_s=60.0)
    return App(threads=threads, traffic=[calls], seconds=80.0)


def browsers(number: int, *, at_s: float, every_s: float, parts: int, work_s: Draw) -> list[ClosedLoop]:
    """Return users who open a page with many parts, one after another."""
    return [
        ClosedLoop(
            customer=f"browser {place}",
            number=6,
            most=parts,
            work_s=work_s,
            since_s=at_s + place * every_s,
            path="/part",
        )
        for place in range(number)
    ]


_TO_LLM: Final = {"external_s": 12.0, "path": "/chat"}

ORDINARY: Final[Mapping[str, App]] = {
    # -- calls that only wait
    "100 calls to an LLM at once": App(traffic=[at_once(100, "user {}", at_s=0.1, **_TO_LLM)], seconds=40.0),
    "everybody talks to an LLM": App(
        traffic=[
            Arrivals(customers=USERS, per_s=6.0, away_s=lognormal(10.0), path="/chat", until_s=90.0),
            pages(10.0, 90.0),
        ],
        seconds=180.0,
    ),
    "reports of 30 s, 100 at once": App(
        traffic=[Arrivals(customers=USERS, per_s=100 / 30, away_s=lognormal(30.0), until_s=300.0)], seconds=500.0
    ),
    "a start among calls of 0.2 to 5 s": App(
        traffic=[Arrivals(customers=USERS, per_s=30.0, away_s=lognormal(1.5, 1.0), until_s=90.0)], seconds=150.0
    ),
    "calls to an LLM, a third of which fail at once": App(
        traffic=[
            Arrivals(
                customers=USERS, per_s=8.0, away_s=either(lognormal(8.0), constant(0.01), chance=0.3), until_s=120.0
            )
        ],
        seconds=180.0,
    ),
    "a thousand customers, a hundred paths": App(
        traffic=[
            Arrivals(
                customers=[f"user {number}" for number in range(1000)],
                per_s=3.0,
                work_s=lognormal(0.01 + 0.001 * path),
                path="/" + "".join(chr(ord("a") + int(digit)) for digit in str(path)),
                until_s=40.0,
            )
            for path in range(100)
        ],
        service=pool(32),
        seconds=45.0,
    ),
    "an upstream becomes slower and slower": App(
        traffic=[
            Arrivals(
                customers=USERS,
                per_s=60.0,
                away_s=lognormal(0.05 * 1.5**step),
                since_s=10.0 * step,
                until_s=10.0 * step + 10.0,
            )
            for step in range(10)
        ],
        seconds=120.0,
    ),
    "400 calls of 0.3 s in a second": App(
        traffic=[at_once(400, "user {}", at_s=0.5, within_s=1.0, external_s=0.3)], seconds=10.0
    ),
    "an upstream hangs for 10 s, pages beside it": App(
        traffic=[
            Arrivals(customers=USERS, per_s=20.0, away_s=lognormal(0.2), until_s=30.0, path="/pay"),
            Arrivals(customers=USERS, per_s=20.0, away_s=constant(10.0), since_s=30.0, until_s=50.0, path="/pay"),
            Arrivals(customers=USERS, per_s=20.0, away_s=lognormal(0.2), since_s=50.0, until_s=80.0, path="/pay"),
            pages(40.0, 80.0),
        ],
        service=pool(8),
        seconds=90.0,
    ),
    "uploads from phones": App(
        traffic=[
            Arrivals(customers=USERS, per_s=4.0, away_s=lognormal(15.0, 1.0), work_s=constant(0.05), until_s=90.0),
            pages(30.0, 90.0),
        ],
        service=pool(8),
        seconds=2000.0,
    ),
    "200 streams, pages take 70 % of 8 connections": App(
        traffic=[at_once(200, "user {}", at_s=5.0, within_s=20.0, external_s=60.0, path="/events"), pages(280.0, 30.0)],
        service=pool(8),
        seconds=90.0,
    ),
    # -- the CPU
    "a report takes the core for 3 s, beside streams": App(
        traffic=[
            at_once(20, "user {}", at_s=1.0, external_s=60.0, path="/events"),
            [SentRequest(4.0, "anna", 3.0, path="/report", cpu=1.0)],
            pages(10.0, 60.0, lognormal(0.005), cpu=1.0),
        ],
        service=Service(capacity=1),
        seconds=70.0,
    ),
    "a start that takes the core for 4 s, then calls of 3 s": App(
        traffic=[
            [SentRequest(0.1, "probe", 4.0, path="/first", cpu=1.0)],
            Arrivals(customers=USERS, per_s=4.0, away_s=lognormal(3.0), path="/report", since_s=5.0, until_s=65.0),
        ],
        service=Service(capacity=1),
        seconds=100.0,
    ),
    "handlers that need 60 % of the core": App(
        traffic=[pages(120.0, 60.0, lognormal(0.005), cpu=1.0)], service=Service(capacity=1), seconds=70.0
    ),
    # -- servers with threads
    "8 threads, 80 % busy": with_threads(8, 32.0, 0.2),
    "8 threads, 95 % busy": with_threads(8, 38.0, 0.2),
    "32 threads, 80 % busy": with_threads(32, 51.0, 0.5),
    "a browser with 6 connections, 4 threads": App(
        traffic=browsers(1, at_s=0.5, every_s=0.0, parts=12, work_s=constant(0.05)), threads=4, seconds=10.0
    ),
    "a page of 40 parts, 8 threads": App(
        traffic=[at_once(40, "browser", at_s=0.5, within_s=0.02, work_s=0.05)], threads=8, seconds=10.0
    ),
    # -- a database
    "a quiet night": App(traffic=[pages(0.2, 600.0, lognormal(0.05))], service=pool(8), seconds=610.0),
    "a search that takes 10 ms, or sometimes 2 s": App(
        traffic=[pages(200.0, 40.0, either(lognormal(0.01), exponential(2.0), chance=0.02))],
        service=pool(16),
        seconds=70.0,
    ),
    "an import at night, alone, over 64 connections": App(
        traffic=[ClosedLoop(customer="import", number=64, work_s=lognormal(0.05), until_s=30.0)],
        service=pool(8),
        seconds=40.0,
    ),
    # -- several processes
    "4 processes start among 300 calls of 0.7 s a second": App(
        traffic=[Arrivals(customers=USERS, per_s=300.0, away_s=lognormal(0.7), until_s=60.0)], processes=4, seconds=70.0
    ),
    "4 processes, everybody talks to an LLM": App(
        traffic=[
            Arrivals(customers=USERS, per_s=24.0, away_s=lognormal(4.0, 0.8), path="/chat", until_s=90.0),
            pages(40.0, 90.0),
        ],
        processes=4,
        seconds=180.0,
    ),
    "4 processes, 100 calls to an LLM at once": App(
        traffic=[at_once(100, "user {}", at_s=0.1, **_TO_LLM), pages(10.0, 30.0)], processes=4, seconds=40.0
    ),
}

# These come in by slow start.
BURSTS: Final[Mapping[str, App]] = {
    "100 calls of one customer at once": App(traffic=[at_once(100, "one", at_s=0.1, **_TO_LLM)], seconds=40.0),
    "five customers, 30 calls of 3 s at once each": App(
        traffic=[
            pages(20.0, 30.0),
            *(at_once(30, f"batch {number}", at_s=15.0, external_s=3.0, path="/chat") for number in range(5)),
        ],
        seconds=40.0,
    ),
    "a customer fetches 30 things of 0.1 s at once, again and again": App(
        traffic=[
            pages(20.0, 60.0),
            *(
                at_once(30, "batch", at_s=at_s, within_s=0.01, external_s=0.1, path="/thing")
                for at_s in range(2, 60, 5)
            ),
        ],
        seconds=65.0,
    ),
    "two customers, 40 calls of 0.2 s at once each": App(
        traffic=[Arrivals(customers=USERS[:2], per_s=400.0, away_s=lognormal(0.2), until_s=60.0)], seconds=65.0
    ),
    "100 webhooks at once": App(
        traffic=[pages(30.0, 40.0), at_once(100, "payments", at_s=20.0, work_s=0.1, path="/webhook")],
        service=pool(16),
        seconds=50.0,
    ),
    "30 users log in at nine": App(
        traffic=[pages(30.0, 60.0), *browsers(30, at_s=20.0, every_s=0.02, parts=12, work_s=lognormal(0.03))],
        service=pool(16),
        seconds=70.0,
    ),
}


def retried(per_s: float, slow_s: float, processes: int = 1) -> App:
    """Return an app whose upstream becomes slow, so that its clients send twice as many requests."""
    calm = Arrivals(customers=USERS, per_s=per_s, away_s=lognormal(0.1), until_s=40.0)
    slow = Arrivals(customers=USERS, per_s=2 * per_s, away_s=lognormal(slow_s), since_s=40.0, until_s=80.0)
    return App(traffic=[calm, slow], processes=processes, seconds=100.0)


# These look like an overload by many customers. Only cutting the limit shows that they are not.
SUSPICIOUS: Final[Mapping[str, App]] = {
    "8 calls a second, 0.8 s": retried(8.0, 0.8),
    "50 calls a second, 0.4 s": retried(50.0, 0.4),
    "30 calls a second, 2 s": retried(30.0, 2.0),
    "80 calls a second, 1 s, 4 processes": retried(80.0, 1.0, processes=4),
}
