"""Random services and traffic, on which the adaptive limit is evaluated.

A scenario follows from its kind and its seed. Each runs with the default config, and is compared with the same app
without the queue, or with the ideal ``max_concurrent``. Tune on seeds below ``FIRST_UNSEEN`` only:
``loadtests/bench_auto_limit_simulated.py`` uses the others.

    python -m testsupport.simulation.random_scenarios flood 0 60    lists the wrong ones among these seeds
"""

from __future__ import annotations

import logging
import sys
from dataclasses import dataclass, field, replace
from functools import partial
from math import ceil, exp, log
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

from testsupport.simulation.traffic import (
    Arrivals,
    ClosedLoop,
    Draw,
    Outcome,
    Service,
    Simulation,
    Summary,
    constant,
    either,
    lognormal,
)

FIRST_UNSEEN = 300_000
SLOWDOWNS = ("swings", "stall", "slower", "cold", "upstream")
CONDITIONS = ("steady", *SLOWDOWNS, "ramp", "cron", "batch", "calls", "polls")
NOTHING_SET = {"trust_keys": True}
_AFTER_RESTART_S = 8.0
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
        with TemporaryDirectory() as state_dir:
            queue = None if queue is None else {**queue, "state_dir": state_dir}
            simulation = Simulation(self.service, self.traffic, queue=queue, **options)
            simulation.run(self.seconds + _DRAIN_S)
        return simulation


# -- drawing -----------------------------------------------------------------------------------------------------------


def _log_uniform(random, low, high):
    return exp(random.uniform(log(low), log(high)))


def _draw_service(seed) -> Scenario:
    """Draw a scenario without traffic. It can serve up to 120 requests a second."""
    random = Random(f"service {seed}")
    capacity = random.choice([2, 4, 8, 16, 32, 64])
    work_s = min(2.0, capacity / _log_uniform(random, 8.0, 120.0))
    sigma = random.choice([0.2, 0.5, 0.9])
    shape = random.choice(["one route", "one route", "two routes", "cached"])
    routes = {
        "one route": {"/a": (1.0, lognormal(work_s, sigma))},
        "two routes": {"/a": (1 / 3, lognormal(2.5 * work_s, sigma)), "/b": (2 / 3, lognormal(work_s / 4, sigma))},
        "cached": {"/a": (1.0, either(lognormal(work_s / 10, sigma), lognormal(3.1 * work_s, sigma), chance=0.3))},
    }[shape]

    number = random.choice([3, 8, 20, 60])
    skew = random.choice([0.0, 0.7, 1.3])
    away = 0.0 if random.random() < 0.6 else _log_uniform(random, 0.2, 3.0)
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


def _add_condition(scenario) -> None:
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
            slow_s = min(scenario.timeout_s / 4, scenario.work_s * _log_uniform(random, 3.0, 40.0))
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
            _add_batch(scenario, "batch", 0.9 - load, random.choice([0.0, at_s]))
        case "calls":  # one customer makes many calls that only wait, for a language model perhaps
            call_s = _log_uniform(random, 0.1, 12.0)
            since_s = 0.0 if random.random() < 0.25 else at_s
            number = min(_log_uniform(random, 10, 200), 10 + 100 * call_s)
            manner = random.choice(["open", "closed", "once"])
            _add_calls(scenario, "caller", random.choice(["/a", "/call"]), call_s, number, manner, since_s)
        case "polls":  # long polls, of everybody or of one customer
            poll_s = _log_uniform(random, 5.0, 30.0)
            number = _log_uniform(random, 10, 300)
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


def _add_batch(scenario, customer, load, since_s) -> None:
    number = max(1, int(load * scenario.service.capacity))
    work_s = scenario.routes["/a"][1]
    scenario.traffic.append(
        ClosedLoop(
            customer=customer, number=number, work_s=work_s, path="/a", since_s=since_s, until_s=scenario.seconds
        )
    )


def _add_calls(scenario, customer, path, call_s, number, manner, since_s) -> None:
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


def draw_calm(seed) -> Scenario:
    """Nobody floods."""
    scenario = _draw_service(seed)
    _add_condition(scenario)
    return scenario


def draw_surge(seed) -> Scenario:
    """A calm scenario in which a customer starts something harmless, within 15 s of the condition."""
    scenario = _draw_service(seed)
    random = Random(f"surge {seed}")
    scenario.seconds = 150.0
    scenario.event_at_s = random.uniform(30.0, 90.0)
    _add_condition(scenario)

    since_s = max(25.0, scenario.event_at_s + random.uniform(-15.0, 15.0))
    path, manner = random.choice([("/a", "batch"), ("/a", "closed"), ("/other", "closed"), ("/other", "open")])
    call_s = _log_uniform(random, 0.1, 5.0)
    if path == "/a":
        call_s = min(8.0, scenario.slowest_s * _log_uniform(random, 2.0, 20.0))
    if manner == "batch":
        _add_batch(scenario, "newcomer", 0.15, since_s)
    else:
        number = min(_log_uniform(random, 10, 100), 10 + 100 * call_s) / (2 if manner == "open" else 1)
        _add_calls(scenario, "newcomer", path, call_s, number, manner, since_s)
    return scenario


def draw_flood(seed, since_s=30.0, delay_s=0.0) -> Scenario:
    """One or two customers flood the service; five small ones are judged once the first wave could have ended twice."""
    scenario = _draw_service(seed)
    random = Random(f"flood {seed}")
    is_open = random.random() < 0.4
    count = random.choice([1, 1, 1, 2])
    was_large = random.random() < 0.25
    size = _log_uniform(random, 1.5, 4.0) if is_open else _log_uniform(random, 4.0, 20.0)  # times the capacity
    backlog_factor = 3 if is_open else 1
    scenario.judged_from_s = since_s + delay_s + max(15.0, (10.0 + 2.0 * size * backlog_factor) * scenario.slowest_s)
    scenario.seconds = scenario.judged_from_s + max(30.0, 20.0 * scenario.slowest_s)

    if was_large:  # half of the usual traffic is its own
        scenario.customers += ["flood 0"] * len(scenario.customers)
    scenario.notes.append(f"{count} {'open' if is_open else 'closed'} x{size:.1f}")
    if was_large:
        scenario.notes.append("large before")
    _add_condition(scenario)

    capacity = scenario.service.capacity
    same = {"work_s": scenario.routes["/a"][1], "path": "/flood" if random.random() < 0.25 else "/a"}
    same |= {"since_s": since_s, "until_s": scenario.seconds, "timeout_s": constant(max(30.0, scenario.timeout_s))}
    scenario.traffic += [
        Arrivals(customers=[f"flood {n}"], per_s=size * capacity / scenario.slowest_s / count, **same)
        if is_open
        else ClosedLoop(customer=f"flood {n}", number=round(size * capacity / count), rejected_s=1.0, **same)
        for n in range(count)
    ]
    _add_small_customers(scenario)
    return scenario


def _add_small_customers(scenario, since_s=0.0) -> None:
    scenario.traffic.append(
        Arrivals(
            customers=[f"small {n}" for n in range(5)],
            per_s=min(scenario.service.capacity, 30) / 12 / scenario.work_s,
            work_s=lognormal(scenario.work_s, 0.2),
            path="/small",
            timeout_s=constant(scenario.timeout_s),
            since_s=since_s,
            until_s=scenario.seconds,
        )
    )


def draw_reload(seed) -> Scenario:
    """All workers are replaced at once, at the time from which the same flood is judged without a reload."""
    scenario = draw_flood(seed, delay_s=_AFTER_RESTART_S)
    scenario.restarts = [(scenario.judged_from_s - _AFTER_RESTART_S, number) for number in range(scenario.processes)]
    return scenario


def draw_rolling_deploy(seed) -> Scenario:
    """The workers are replaced one after another, 5 s apart."""
    scenario = draw_reload(seed)
    scenario.restarts = [(at_s + 5.0 * number, number) for at_s, number in scenario.restarts]
    return scenario


def draw_recycled(seed) -> Scenario:
    """Each worker is replaced every 20 to 60 s, before the flood and during it, as with gunicorn's --max-requests."""
    scenario = draw_flood(seed, delay_s=_AFTER_RESTART_S)
    random = Random(f"recycled {seed}")
    for number in range(scenario.processes):
        at_s = 0.0
        while (at_s := at_s + random.uniform(20.0, 60.0)) < scenario.seconds:
            scenario.restarts.append((at_s, number))
    return scenario


def draw_night(seed) -> Scenario:
    """A flood begins after the other customers have left. They return 100 s later."""
    scenario = _draw_service(seed)
    scenario.condition = "steady"
    morning_s = 200.0
    _add_growing_flood(scenario, since_s=100.0, ramp_s=0.0, present_from_s=morning_s)
    scenario.add_load(scenario.load, 0.0, 30.0)
    scenario.add_load(scenario.load, morning_s)
    _add_small_customers(scenario, morning_s)
    return scenario


def draw_ramp(seed) -> Scenario:
    """A flood grows by one connection at a time, for two to five minutes."""
    scenario = _draw_service(seed)
    ramp_s = Random(f"ramp {seed}").uniform(120.0, 300.0)
    _add_growing_flood(scenario, since_s=30.0, ramp_s=ramp_s, present_from_s=30.0 + ramp_s)
    _add_condition(scenario)
    _add_small_customers(scenario)
    return scenario


def _add_growing_flood(scenario, *, since_s, ramp_s, present_from_s) -> None:
    """Add a flood of 4 to 10 times the capacity. From ``present_from_s`` it is complete, and the others are there."""
    size = _log_uniform(Random(f"size {scenario.seed}"), 4.0, 10.0)
    scenario.notes.append(f"closed x{size:.1f}")
    scenario.judged_from_s = present_from_s + max(30.0, (10.0 + 2.0 * size) * scenario.slowest_s)
    scenario.seconds = scenario.judged_from_s + max(30.0, 20.0 * scenario.slowest_s)

    connections = round(size * scenario.service.capacity)
    same = {"work_s": scenario.routes["/a"][1], "path": "/a", "rejected_s": 1.0, "until_s": scenario.seconds}
    for number in range(connections):
        begins_at_s = since_s + ramp_s * number / connections
        scenario.traffic.append(ClosedLoop(customer="flood 0", number=1, since_s=begins_at_s, **same))


def draw_large(seed) -> Scenario:
    """For ten minutes, one customer uses most of a service that has room for it."""
    scenario = _draw_service(seed)
    scenario.condition = "steady"
    scenario.seconds = 600.0
    scenario.add_load(0.15)
    _add_batch(scenario, "large", 0.65, Random(f"large {seed}").choice([0.0, 30.0]))
    return scenario


def draw_crowd(seed) -> Scenario:
    """After a calm minute, equal customers ask for more than the service can do: suddenly, or more and more."""
    scenario = _draw_service(seed)
    random = Random(f"crowd {seed}")
    load = _log_uniform(random, 1.2, 3.0)
    ramp_s = 0.0 if seed % 2 else random.uniform(30.0, 120.0)
    scenario.condition = "gradual" if ramp_s else "sudden"
    scenario.notes = [f"x{load:.1f} within {ramp_s:.0f} s"]
    scenario.customers = [f"customer {n}" for n in range(random.choice([10, 40]))]
    scenario.routes = {"/a": (1.0, lognormal(scenario.work_s))}
    scenario.away_s = constant(0.0)
    scenario.timeout_s = max(2.0, 10 * scenario.work_s)
    scenario.judged_from_s = 60.0 + ramp_s + max(15.0, 20 * scenario.work_s)
    scenario.seconds = scenario.judged_from_s + 40.0

    scenario.add_load(0.5, 0.0, 60.0)
    for step in range(20 if ramp_s else 0):
        scenario.add_load(0.5 + (load - 0.5) * step / 20, 60.0 + ramp_s * step / 20, 60.0 + ramp_s * (step + 1) / 20)
    scenario.add_load(load, 60.0 + ramp_s)
    return scenario


def draw_slow_flood(seed, *, is_stuck) -> Scenario:
    """Few, long requests want more than the whole service: exports, or ordinary requests whose rows are locked."""
    scenario = _draw_service(seed)
    random = Random(f"slow {seed}")
    since_s = 40.0
    long_s = min(30.0, max(1.5, scenario.work_s * _log_uniform(random, 15.0, 150.0)))
    size = _log_uniform(random, 1.2, 3.0)  # times the capacity
    number = ceil(size * scenario.service.capacity)
    count = min(number, random.choice([1, 1, 1, 2, 4, number]))
    is_crowd = count > 4
    culprits = [f"10.0.{n}.1" if is_crowd else f"flood {n}" for n in range(count)]

    scenario.notes.append(f"{count} x{size:.1f} of {long_s:.1f} s")
    # What has begun cannot be taken back, so the first wave must have had time to end.
    scenario.judged_from_s = since_s + 10.0 + (1.0 + 1.5 * size) * long_s
    scenario.seconds = scenario.judged_from_s + max(30.0, 2.0 * long_s)
    _add_condition(scenario)
    _add_small_customers(scenario)
    scenario.traffic.append(
        Arrivals(customers=culprits, per_s=number / long_s, work_s=scenario.routes["/a"][1], path="/a", until_s=since_s)
    )
    scenario.calm_traffic = list(scenario.traffic)

    same = {"work_s": lognormal(long_s, 0.2), "since_s": since_s, "until_s": scenario.seconds}
    if is_stuck:
        scenario.traffic.append(Arrivals(customers=culprits, per_s=number / long_s, path="/a", **same))
    else:
        same |= {"number": ceil(number / count), "path": "/export", "rejected_s": 1.0}
        scenario.traffic += [ClosedLoop(customer=name, **same) for name in culprits]
    return scenario


def draw_long_waits(seed, *, are_streams) -> Scenario:
    """A customer's long polls or streams need no capacity, while the service slows down for everybody."""
    scenario = _draw_service(seed)
    random = Random(f"waits {seed}")
    scenario.condition = SLOWDOWNS[seed % len(SLOWDOWNS)]
    _add_condition(scenario)

    wait_s = _log_uniform(random, 20.0, 35.0) if are_streams else _log_uniform(random, 2.0, 25.0)
    number = ceil(_log_uniform(random, 1.2, 3.0) * scenario.service.capacity)
    since_s = random.uniform(0.0, 50.0)
    scenario.notes.append(f"{number} of {wait_s:.0f} s from {since_s:.0f}, event at {scenario.event_at_s:.0f}")
    scenario.add_threads(number)
    same = {"away_s": lognormal(wait_s, 0.05), "path": "/events", "since_s": since_s, "until_s": scenario.seconds}
    if are_streams:
        scenario.traffic.append(Arrivals(customers=["listener"], per_s=number / wait_s, **same))
    else:
        scenario.traffic.append(ClosedLoop(customer="listener", number=number, rejected_s=1.0, **same))
    return scenario


# -- judging -----------------------------------------------------------------------------------------------------------


class Verdict(NamedTuple):
    is_right: bool
    extra_loss: float  # per cent of the judged requests that were lost, beyond those of the reference
    text: str


def _lost(requests) -> float:
    return 100 * sum(request.outcome is not Outcome.SERVED for request in requests) / max(1, len(requests))


def measure_everybody(scenario, queue) -> tuple[float, float]:
    requests = [request for request in scenario.run(queue).requests if request.sent.path != "/poll"]
    return _lost(requests), Summary.of(requests).p95_s


def judge_harm(scenario, queue) -> Verdict:
    """Against no queue, at most 1 % more requests are lost, and the p95 is at most 1.5 times as long plus 0.1 s."""
    (lost, p95_s) = measure_everybody(scenario, queue)
    (bare_lost, bare_p95_s) = measure_everybody(scenario, None)
    is_right = lost <= bare_lost + 1.0 and (p95_s <= 1.5 * bare_p95_s + 0.1 or bare_lost > 4.0)
    text = f"lost {lost:.1f} % (without the queue {bare_lost:.1f}), p95 {p95_s:.2f} s ({bare_p95_s:.2f})"
    return Verdict(is_right, lost - bare_lost, text)


def measure_small(scenario, queue) -> tuple[float, float, float]:
    simulation = scenario.run(queue)
    small = simulation.select(path="/small", since_s=scenario.judged_from_s)
    return _lost(small), Summary.of(small).median_s, simulation.useful_s(scenario.judged_from_s, scenario.seconds)


def judge_protection(scenario, queue) -> Verdict:
    """Against the ideal limit, small customers lose at most 2 % more and take at most twice as long; work is 0.8."""
    lost, median_s, work_s = measure_small(scenario, queue)
    best_lost, best_median_s, best_work_s = measure_small(scenario, scenario.ideal_limit)
    is_right = lost <= best_lost + 2.0 and median_s <= 2.0 * best_median_s and work_s >= 0.8 * best_work_s
    text = f"lost {lost:.0f} % (right number {best_lost:.0f}), median {median_s:.2f} s ({best_median_s:.2f})"
    return Verdict(is_right, lost - best_lost, f"{text}, work {work_s / max(best_work_s, 1e-9):.2f}")


def judge_containment(scenario, queue) -> Verdict:
    """Against no flood, small customers lose at most 2 % more and take at most twice as long; half the work is done."""
    simulation = scenario.run(queue)
    calm = replace(scenario, traffic=scenario.calm_traffic).run(None)
    small, calm_small = (one.select(path="/small", since_s=scenario.judged_from_s) for one in (simulation, calm))
    extra_loss = _lost(small) - _lost(calm_small)
    median_s, calm_median_s = (Summary.of(requests).median_s for requests in (small, calm_small))
    period = (scenario.judged_from_s, scenario.seconds)
    work = simulation.useful_s(*period) / simulation.possible_s(*period)

    is_right = extra_loss <= 2.0 and median_s <= 2.0 * calm_median_s and work >= 0.5
    text = f"lost {extra_loss:.0f} % more, median {median_s:.2f} s ({calm_median_s:.2f}), work {work:.2f}"
    return Verdict(is_right, extra_loss, text)


def judge_listener(scenario, queue) -> Verdict:
    """As ``judge_harm``, and the customer with the long waits loses at most 1 % of them."""
    verdict = judge_harm(scenario, queue)
    rejected = Summary.of(waits := scenario.run(queue).select(customer="listener")).rejected
    is_right = verdict.is_right and sum(rejected.values()) <= len(waits) / 100
    return Verdict(is_right, verdict.extra_loss, f"{verdict.text}, {dict(rejected)} of {len(waits)} waits rejected")


def judge_goodput(scenario, queue) -> Verdict:
    """At least 0.7 of the capacity goes into responses that come in time."""
    simulation = scenario.run(queue)
    period = (scenario.judged_from_s, scenario.seconds)
    useful = simulation.useful_s(*period) / simulation.possible_s(*period)
    return Verdict(useful >= 0.7, 0.0, f"useful work {useful:.2f}")


def judge_large_customer(scenario, queue) -> Verdict:
    """The large customer gets 0.95 of the responses that it gets without the queue, and no rejection."""
    ours, bare = (Summary.of(scenario.run(options).select(customer="large")) for options in (queue, None))
    kept = ours.served / bare.served
    return Verdict(kept >= 0.95 and not ours.rejected, 0.0, f"work {kept:.2f}, {sum(ours.rejected.values())} rejected")


KINDS = {
    "calm": (draw_calm, judge_harm),
    "surge": (draw_surge, judge_harm),
    "flood": (draw_flood, judge_protection),
    "start": (partial(draw_flood, since_s=0.0), judge_protection),
    "crowd": (draw_crowd, judge_goodput),
    "reload": (draw_reload, judge_protection),
    "rolling": (draw_rolling_deploy, judge_protection),
    "recycled": (draw_recycled, judge_protection),
    "night": (draw_night, judge_protection),
    "ramp": (draw_ramp, judge_protection),
    "large": (draw_large, judge_large_customer),
    "exports": (partial(draw_slow_flood, is_stuck=False), judge_containment),
    "stuck": (partial(draw_slow_flood, is_stuck=True), judge_containment),
    "polls": (partial(draw_long_waits, are_streams=False), judge_listener),
    "streams": (partial(draw_long_waits, are_streams=True), judge_listener),
}


def judge(kind, seed, queue=NOTHING_SET) -> tuple[Scenario, Verdict]:
    """Draw a scenario and run it behind a queue with these options; None: without one."""
    draw, evaluate = KINDS[kind]
    scenario = draw(seed)
    return scenario, evaluate(scenario, queue)


def _main(kind, first, last) -> None:
    logging.disable(logging.CRITICAL)
    seeds = range(int(first), int(last))
    wrong = 0
    for seed in seeds:
        scenario, verdict = judge(kind, seed)
        if not verdict.is_right:
            wrong += 1
            print(f"{seed}: {scenario}: {verdict.text}", flush=True)
    print(f"{len(seeds) - wrong} of {len(seeds)} are right")


if __name__ == "__main__":
    _main(*sys.argv[1:])
