"""A random service with its usual traffic, and the things that happen to it without anybody's fault."""

from dataclasses import dataclass, field, replace
from math import ceil, exp, log
from random import Random
from tempfile import TemporaryDirectory

from testsupport.pauses import Pauses
from testsupport.simulation.traffic import (
    Arrivals,
    ClosedLoop,
    Draw,
    Service,
    Simulation,
    constant,
    either,
    lognormal,
)

SLOWDOWNS = ("swings", "stall", "slower", "cold", "upstream")
CONDITIONS = ("steady", *SLOWDOWNS, "ramp", "cron", "batch", "calls", "polls")
NOTHING_SET = {"trust_keys": True}
_DRAIN_S = 40.0  # after the last request has been sent


@dataclass(kw_only=True)
class Scenario:
    """A service, the processes in front of it, and its traffic."""

    seed: int
    condition: str
    service: Service
    work_s: float  # the mean work of a request
    routes: dict[str, tuple[float, Draw]]  # the share of the requests and their work, by path
    slowest_s: float  # the mean work on "/a", which is the slowest route
    away_s: Draw  # how long a request waits for something that has no limit, before its work
    load: float  # the part of the capacity that the usual traffic needs
    timeout_s: float  # of the clients
    customers: list[str]  # each as often as its share of the traffic says
    processes: int
    threads: int | None  # of each process; None: an event loop
    seconds: float
    notes: list[str]
    traffic: list = field(default_factory=list)
    calm_traffic: list = field(default_factory=list)  # the same without a flood of long requests
    changes: dict[float, Service] = field(default_factory=dict)
    restarts: list[tuple[float, int]] = field(default_factory=list)  # (time, process)
    judged_from_s: float = 0.0
    event_at_s: float = 0.0  # when the condition begins
    has_pool: bool = False  # each process has its part of the capacity as a pool that can be counted
    has_statements: bool = False  # the work of a request is a statement, which the middleware times
    has_redis: bool = False  # each process is a server of its own
    pauses: str = ""  # of all processes together; one of ``pauses.KINDS``

    def __str__(self) -> str:
        server = f"{self.processes} x {self.threads} threads" if self.threads else f"{self.processes} processes"
        service = f"{self.service.capacity} {'in line' if self.service.is_fifo else 'shared'}"
        return ", ".join([self.condition, service, f"{self.work_s * 1000:.0f} ms", server, *self.notes])

    @property
    def ideal_limit(self) -> dict:
        return {**NOTHING_SET, "reserve": False, "max_concurrent": max(1, self.service.capacity // self.processes)}

    def add_load(self, load, since_s=0.0, until_s=None, away_s=None) -> None:
        """Add requests of the usual customers that need the part ``load`` of the capacity."""
        self.traffic += [
            Arrivals(
                customers=self.customers,
                per_s=load * share * self.service.capacity / self.work_s,
                work_s=work_s,
                away_s=away_s or self.away_s,
                path=path,
                timeout_s=constant(self.timeout_s),
                since_s=since_s,
                until_s=self.seconds if until_s is None else until_s,
            )
            for path, (share, work_s) in self.routes.items()
        ]

    def add_threads(self, calls) -> None:
        """Give a server with threads enough of them for ``calls`` more: else it would be overloaded when calm."""
        if self.threads:
            self.threads += ceil(1.5 * calls / self.processes)

    def run(self, queue) -> Simulation:
        options = {"processes": self.processes, "threads": self.threads, "changes": self.changes, "seed": self.seed}
        options |= {"restarts": self.restarts, "phase_s": Random(f"clock {self.seed}").uniform(0.0, 1024.0)}
        options["has_statements"] = self.has_statements
        options["has_redis"] = self.has_redis
        if self.pauses:
            floods_s = (one.since_s for one in self.traffic if isinstance(one, Arrivals | ClosedLoop))
            options["pauses"] = Pauses(self.pauses, self.seed, max(floods_s, default=0.0))
        if self.has_pool:
            options["pool_size"] = self.service.capacity // self.processes
        with TemporaryDirectory() as state_dir:
            queue = None if queue is None else {**queue, "state_dir": state_dir}
            simulation = Simulation(self.service, self.traffic, queue=queue, **options)
            simulation.run(self.seconds + _DRAIN_S)
        return simulation


def log_uniform(random, low, high):
    return exp(random.uniform(log(low), log(high)))


def draw_service(seed, capacities=(2, 4, 8, 16, 32, 64), work_range_s=None) -> Scenario:
    """Draw a scenario without traffic. Without a range for its work, it can serve up to 120 requests a second."""
    random = Random(f"service {seed}")
    capacity = random.choice(capacities)
    if work_range_s is None:
        work_s = min(2.0, capacity / log_uniform(random, 8.0, 120.0))
    else:
        work_s = log_uniform(random, *work_range_s)
    sigma = random.choice([0.2, 0.5, 0.9])
    shape = random.choice(["one route", "one route", "two routes", "cached"])
    routes = {
        "one route": {"/a": (1.0, lognormal(work_s, sigma))},
        "two routes": {"/a": (1 / 3, lognormal(2.5 * work_s, sigma)), "/b": (2 / 3, lognormal(work_s / 4, sigma))},
        "cached": {"/a": (1.0, either(lognormal(work_s / 10, sigma), lognormal(3.1 * work_s, sigma), chance=0.3))},
    }[shape]

    number = random.choice([3, 8, 20, 60])
    skew = random.choice([0.0, 0.7, 1.3])
    away = 0.0 if random.random() < 0.6 else log_uniform(random, 0.2, 3.0)
    processes = random.choice([1, 1, 2, 4]) if capacity >= 8 else 1
    threads = max(8, random.choice([2, 4, 8]) * ceil(capacity * (1 + away) / processes))
    load = random.uniform(0.15, 0.7)
    return Scenario(
        seed=seed,
        condition=CONDITIONS[seed % len(CONDITIONS)],
        service=Service(capacity=capacity, is_fifo=random.random() < 0.5, contention=random.choice([0, 0, 0, 0.005])),
        work_s=work_s,
        routes=routes,
        slowest_s=work_s * (2.5 if shape == "two routes" else 1.0),
        away_s=lognormal(away * work_s) if away else constant(0.0),
        load=load,
        timeout_s=max(random.choice([5.0, 10.0, 30.0]), 8 * work_s),
        customers=[f"customer {n}" for n in range(number) for _ in range(max(1, round(30 / (n + 1) ** skew)))],
        processes=processes,
        threads=threads if random.random() < 0.2 else None,
        seconds=90.0,
        notes=[shape, f"sigma {sigma}", f"away {away:.1f}", f"load {load:.2f}", f"{number} customers"],
        event_at_s=random.uniform(15.0, 50.0),
    )


def add_condition(scenario) -> None:
    """Add the usual traffic, and something that happens to services without anybody's fault."""
    random = Random(f"condition {scenario.seed}")
    service = scenario.service
    load = scenario.load
    at_s = scenario.event_at_s
    seconds = scenario.seconds
    if scenario.condition not in ("upstream", "ramp"):
        scenario.add_load(load)
    match scenario.condition:
        case "swings":  # a neighbour on the machine, or in the database
            time_s = 0.0
            while (time_s := time_s + random.uniform(3.0, 12.0)) < seconds:
                scenario.changes[time_s] = replace(service, speed=random.choice([1.0, 1.0, 0.8, 0.6, 0.45, 0.35]))
            scenario.changes[seconds] = service
        case "stall":  # a failover, a lock, a pause of the garbage collector
            for time_s in (at_s, at_s + random.uniform(10.0, 30.0)):
                scenario.changes |= {time_s: replace(service, speed=0.02), time_s + random.uniform(0.5, 3.0): service}
        case "slower":  # a deploy has made it slower, and it still keeps up
            scenario.changes[at_s] = replace(service, speed=max(load / 0.85, 0.3))
        case "cold":  # empty caches
            scenario.changes = {0.0: replace(service, speed=0.3), random.uniform(3.0, 8.0): service}
        case "upstream":  # another API becomes slow, however many call it
            slow_s = min(scenario.timeout_s / 4, scenario.work_s * log_uniform(random, 3.0, 40.0))
            scenario.add_load(load, 0.0, at_s)
            scenario.add_load(load, at_s, min(seconds, at_s + 30.0), lognormal(slow_s))
            scenario.add_load(load, at_s + 30.0)
        case "ramp":
            for step in range(6):
                scenario.add_load(0.1 + 0.15 * step, seconds * step / 6, seconds * (step + 1) / 6)
        case "cron":  # many customers at the same moment
            for time_s in (at_s, at_s + 30.0):
                scenario.add_load(random.uniform(2.0, 4.0), time_s, time_s + 1.0)
        case "batch":  # one customer uses the idle capacity, and no more
            add_batch(scenario, "batch", 0.9 - load, random.choice([0.0, at_s]))
        case "calls":  # one customer makes many calls that only wait, for a language model perhaps
            call_s = log_uniform(random, 0.1, 12.0)
            since_s = 0.0 if random.random() < 0.25 else at_s
            number = min(log_uniform(random, 10, 200), 10 + 100 * call_s)
            manner = random.choice(["open", "closed", "once"])
            add_calls(scenario, "caller", random.choice(["/a", "/call"]), call_s, number, manner, since_s)
        case "polls":  # long polls, of everybody or of one customer
            poll_s = log_uniform(random, 5.0, 30.0)
            number = log_uniform(random, 10, 300)
            scenario.add_threads(number)
            scenario.traffic.append(
                Arrivals(
                    customers=random.choice([scenario.customers, ["poller"]]),
                    per_s=number / poll_s,
                    away_s=lognormal(poll_s, random.choice([0.05, 0.5])),
                    path="/poll",
                    until_s=seconds,
                )
            )


def add_batch(scenario, customer, load, since_s) -> None:
    number = max(1, int(load * scenario.service.capacity))
    work_s = scenario.routes["/a"][1]
    scenario.traffic.append(
        ClosedLoop(
            customer=customer, number=number, work_s=work_s, path="/a", since_s=since_s, until_s=scenario.seconds
        )
    )


def add_calls(scenario, customer, path, call_s, number, manner, since_s) -> None:
    """Add ``number`` concurrent calls that need no capacity: in an open or a closed loop, or once."""
    same = {"away_s": lognormal(call_s), "path": path, "timeout_s": constant(max(30.0, 10 * call_s))}
    same |= {"since_s": since_s, "until_s": scenario.seconds}
    scenario.notes.append(f"{number:.0f} calls of {call_s:.1f} s to {path}, {manner}")
    scenario.add_threads(number)
    if manner == "open":
        scenario.traffic.append(Arrivals(customers=[customer], per_s=number / call_s, **same))
    else:
        most = int(number) if manner == "once" else None
        scenario.traffic.append(ClosedLoop(customer=customer, number=int(number), most=most, **same))
