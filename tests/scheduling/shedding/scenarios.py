"""Random scenarios for load shedding: servers with few threads, and their traffic.

Tune on seeds below ``FIRST_UNSEEN`` only.

    python -m tests.scheduling.shedding.scenarios calm 0 200    lists the failures among these seeds
"""

import logging
import sys
from dataclasses import dataclass, field
from math import exp, log
from random import Random

from testsupport.simulation.traffic import (
    Arrivals,
    ClosedLoop,
    Process,
    Service,
    Simulation,
    Summary,
    constant,
    lognormal,
)

FIRST_UNSEEN = 100_000
NOTHING_SET = {"trust_keys": True}
QUIET = [f"quiet {number}" for number in range(4)]


class Worker(Process):
    """Takes its requests from the socket that all workers listen on."""

    def listen_with(self, workers):
        self._workers = workers
        self._accept_queue = workers[0]._accept_queue

    def arrive(self, request):
        super().arrive(request)
        for worker in self._workers:
            worker._accept()

    def _enter(self, request):
        request.process = self
        super()._enter(request)


class SharedSocketSimulation(Simulation):
    _process_class = Worker

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        for worker in self._processes:
            worker.listen_with(self._processes)


@dataclass(kw_only=True)
class Scenario:
    """A server whose threads are its only limit. As in gunicorn, only workers with one thread share a queue."""

    workers: int = 4
    threads: int = 1
    work_s: float = 0.05
    sigma: float = 0.2
    seconds: float = 60.0
    seed: int = 0
    notes: list = field(default_factory=list)
    traffic: list = field(default_factory=list, repr=False)
    changes: dict = field(default_factory=dict, repr=False)

    @property
    def capacity(self):
        return self.workers * self.threads

    def add_arrivals(self, customers, load, **options):
        """Add independent requests that need the part ``load`` of the threads."""
        per_s = load * self.capacity / self.work_s
        self.traffic.append(Arrivals(customers=customers, per_s=per_s, **self._with_defaults(options)))
        return self

    def add_quiet(self, load=0.08, **options):
        return self.add_arrivals(QUIET, load, path="/quiet", **options)

    def add_connections(self, customer, number, **options):
        options = self._with_defaults({"since_s": 15.0, "rejected_s": 0.1, **options})
        self.traffic.append(ClosedLoop(customer=customer, number=number, **options))
        return self

    def run(self, queue=NOTHING_SET):
        kind = SharedSocketSimulation if self.threads == 1 else Simulation
        options = {"processes": self.workers, "threads": self.threads, "changes": self.changes, "seed": self.seed}
        simulation = kind(Service(), self.traffic, queue=queue, **options)
        simulation.run(self.seconds + 30.0)
        return simulation

    def _with_defaults(self, options):
        return {"work_s": lognormal(self.work_s, self.sigma), "until_s": self.seconds, **options}


def _log_uniform(random, low, high):
    return exp(random.uniform(log(low), log(high)))


def _draw_server(random, seed):
    """Draw a server that can serve 4 to 100 requests a second."""
    threads = random.choice([1, 1, 1, 2, 4, 8])
    workers = random.choice([1, 2, 3, 4, 8] if threads == 1 else [1, 1, 2])
    work_s = round(min(0.5, workers * threads / _log_uniform(random, 4.0, 100.0)), 3)
    sigma = random.choice([0.1, 0.5, 0.9])
    return Scenario(workers=workers, threads=threads, work_s=work_s, sigma=sigma, seconds=120.0, seed=seed)


def draw_calm(seed):
    """A load of up to 0.8, of which one customer may have most; with bursts, a slow upstream, or both."""
    random = Random(f"calm {seed}")
    scenario = _draw_server(random, seed)
    load = random.choice([0.8, random.uniform(0.3, 0.8)])
    large_part = random.choice([0.05, 0.5, 0.7, 0.9])
    customers = [f"customer {number}" for number in range(random.choice([2, 5, 20, 100]))]
    scenario.add_arrivals(["large"], load * large_part)
    scenario.add_arrivals(customers, load * (1 - large_part))
    scenario.notes.append(f"load {load:.2f}, large {large_part}, {len(customers)} others")

    if random.random() < 0.5:
        for at_s in (random.uniform(5.0, 50.0), random.uniform(65.0, 110.0)):
            sender = random.choice(["large", customers[0], "newcomer"])
            size = random.randint(10, 50)
            length_s = random.uniform(0.01, 1.5)
            burst_load = size / length_s * scenario.work_s / scenario.capacity
            scenario.add_arrivals([sender], burst_load, since_s=at_s, until_s=at_s + length_s)
            scenario.notes.append(f"{size} of {sender} at {at_s:.0f}")
    if random.random() < 0.5:
        at_s = random.uniform(10.0, 80.0)
        length_s = random.uniform(2.0, 20.0)
        slowdown = random.uniform(1.5, 4.0)
        scenario.changes = {at_s: Service(speed=1 / slowdown), at_s + length_s: Service()}
        scenario.notes.append(f"{slowdown:.1f} times slower for {length_s:.0f} s at {at_s:.0f}")
    return scenario


def draw_equals(seed):
    """Equal customers overload the server."""
    random = Random(f"equals {seed}")
    scenario = _draw_server(random, seed)
    customers = [f"customer {number}" for number in range(random.choice([2, 3, 6, 12, 40]))]
    scenario.notes.append(f"{len(customers)} customers")
    if seed % 2:
        return scenario.add_arrivals(customers, random.uniform(1.0, 1.5), since_s=15.0, timeout_s=constant(10.0))
    connections = max(1, random.choice([24, 48, 96]) // len(customers))
    for customer in customers:
        scenario.add_connections(customer, connections, since_s=random.uniform(10.0, 20.0))
    return scenario


def draw_flood(seed):
    """Up to three customers flood, from the start or after a calm time, on fixed connections or at a fixed rate."""
    random = Random(f"flood {seed}")
    scenario = _draw_server(random, seed)
    scenario.seconds = 90.0
    scenario.add_quiet(random.uniform(0.04, 0.2))
    flooders = [f"flood {number}" for number in range(random.choice([1, 1, 2, 3]))]
    since_s = random.choice([0.0, 20.0, 20.0])
    if random.random() < 0.25:
        load = random.uniform(1.5, 4.0)
        scenario.notes.append(f"{len(flooders)} with a load of {load:.1f} from {since_s}")
        return scenario.add_arrivals(flooders, load, since_s=since_s, timeout_s=constant(30.0))

    connections = max(16, round(scenario.capacity * random.uniform(6.0, 20.0)))
    retry_s = random.choice([0.001, 0.1, 1.0])
    scenario.notes.append(f"{len(flooders)} on {connections} connections from {since_s}, retry {retry_s}")
    for flooder in flooders:
        scenario.add_connections(flooder, connections // len(flooders), since_s=since_s, rejected_s=retry_s)
    return scenario


def check_nothing_is_rejected(scenario):
    """Return what is wrong, or ""."""
    rejected = [request for request in scenario.run().requests if request.reason]
    if not rejected:
        return ""
    first = rejected[0]
    return f"{len(rejected)} rejected, first of {first.sent.customer} at {first.ended_s:.0f} s ({first.reason})"


def check_protection(scenario, queue=NOTHING_SET):
    """In the last 30 s, quiet customers take at most 5 times their work, and the threads do 0.85 of what they can."""
    simulation = scenario.run(queue)
    period = (scenario.seconds - 30.0, scenario.seconds)
    slowdown = Summary.of(simulation.select(path="/quiet", since_s=period[0])).median_s / scenario.work_s
    rejected = Summary.of(simulation.select(path="/quiet")).rejected
    work = simulation.useful_s(*period) / (30.0 * scenario.capacity)
    if slowdown <= 5.0 and work >= 0.85 and not rejected:
        return ""
    return f"quiet customers take {slowdown:.1f} times as long, {sum(rejected.values())} rejected; work {work:.2f}"


KINDS = {
    "calm": (draw_calm, check_nothing_is_rejected),
    "equals": (draw_equals, check_nothing_is_rejected),
    "flood": (draw_flood, check_protection),
}


def failures(kind, seeds):
    draw, check = KINDS[kind]
    return [f"{scenario}: {problem}" for scenario in map(draw, seeds) if (problem := check(scenario))]


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    seeds = range(int(sys.argv[2]), int(sys.argv[3]))
    failed = failures(sys.argv[1], seeds)
    print(*failed, f"{len(seeds) - len(failed)} of {len(seeds)} pass", sep="\n")
