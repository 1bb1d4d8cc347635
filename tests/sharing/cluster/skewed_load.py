"""Skewed clusters, all saturated: each customer's connections lead to some of the processes, and not evenly.

A load balancer does this to long-lived connections. Each process sees only a part of a customer's requests, and their
costs are not known in advance.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from random import Random

from redis import Redis

from ezthrottle_provider.scheduling import Limits

from .scenarios import Client, Scenario, make_customer
from .simulation import Simulation

__all__ = [
    "ALONE_S",
    "Spread",
    "intermittent_scenario",
    "measured",
    "moving_scenario",
    "newcomer_scenario",
    "one_scheduler",
    "served_between",
    "served_in_bursts",
    "skewed_scenario",
    "under_a_total",
]

BURST_S = 5.0
ALONE_S = 30.0


@dataclass(frozen=True, slots=True)
class Spread:
    """How evenly customers were served by their weights since the beginning."""

    at_s: float
    slot_s: float  # between the best and the worst served, per weight
    ratio: float  # of the worst to the best served, per weight

    def __str__(self) -> str:
        return f"{self.at_s:5.0f} s: {self.slot_s:.3f} slot-seconds per weight, min-max {self.ratio:.4f}"


def skewed_scenario(*, processes: int, slots: int, customers: int, seed: int) -> Scenario:
    """Make a scenario: weights 1 to 10, costs lognormal with means of 5 to 50 ms, each customer on some processes."""
    random = Random(f"skewed {seed}")
    clients = []
    for number in range(customers):
        customer = make_customer(f"c{number}", Limits(weight=float(random.randint(1, 10))))
        homes = random.sample(range(processes), random.randint(1, processes))
        mean_s = random.uniform(0.005, 0.05)
        odds = [random.random() ** 2 + 0.02 for _ in homes]
        # What counts is that something waits at each of them, more at some than at others.
        clients += [
            Client(
                customer=customer,
                homes=(home,),
                threads=slots // 2 + round(12 * odd / sum(odds)),
                mean_s=mean_s,
                sigma=1.0,
            )
            for home, odd in zip(homes, odds, strict=True)
        ]
    return Scenario(seed=seed, slots=(slots,) * processes, clients=tuple(clients), max_wait_s=1e6)


def under_a_total(scenario: Scenario) -> Scenario:
    """Return the same load under a total that each process could use up by itself."""
    return replace(scenario, totals={"default": min(scenario.slots)})


def one_scheduler(scenario: Scenario) -> Scenario:
    """Return the same load in one process that has all slots."""
    clients = tuple(replace(client, homes=(0,)) for client in scenario.clients)
    return replace(scenario, slots=(sum(scenario.slots),), clients=clients)


def measured(redis: Redis, scenario: Scenario, times_s: Sequence[float], *, alone: bool = False) -> Iterator[Spread]:
    """Run a scenario and yield the spread at each of the times. With ``alone``, the processes never sync."""
    simulation = Simulation(scenario, redis, alone=alone, checks_shares=False)
    customers = {client.customer.id for client in scenario.clients}
    for at_s in times_s:
        simulation.run_until(at_s)
        served = [simulation.measurements.served[id_] for id_ in customers]
        yield Spread(at_s, max(served) - min(served), min(served) / max(served))


def intermittent_scenario(*, seed: int) -> Scenario:
    """Return four steady customers, and four that are active for five seconds of every ten; weights 1 and 2."""
    processes = slots = 4
    clients = []
    for number in range(8):
        comes = number >= 4
        limits = Limits(weight=float(1 + number % 2))
        customer = make_customer(f"{'comes' if comes else 'stays'}{number}", limits)
        clients += [
            Client(
                customer=customer,
                homes=(home,),
                threads=6,
                mean_s=0.02 + 0.01 * (number % 3),
                sigma=1.0,
                on_s=BURST_S if comes else 0.0,
                off_s=BURST_S if comes else 0.0,
            )
            for home in range(processes)
            if (number + home) % 4
        ]
    return Scenario(seed=seed, slots=(slots,) * processes, clients=tuple(clients), max_wait_s=10.0)


def served_in_bursts(redis: Redis, scenario: Scenario, *, bursts: int) -> dict[str, float]:
    """Return what each customer of a intermittent scenario was served, per weight, while all were there.

    The half second after a burst, in which what still waits is served, belongs to it.
    """
    simulation = Simulation(scenario, redis, checks_shares=False)
    served = dict.fromkeys((client.customer.id for client in scenario.clients), 0.0)
    for burst in range(bursts):
        simulation.run_until(2.0 * BURST_S * burst)
        before = dict(simulation.measurements.served)
        simulation.run_until(2.0 * BURST_S * burst + BURST_S + 0.5)
        for id_ in served:
            served[id_] += simulation.measurements.served[id_] - before.get(id_, 0.0)
    return served


def moving_scenario() -> Scenario:
    """Return a light customer that has one process to itself, and then moves to that of a heavy customer."""
    light = make_customer("light", Limits(weight=1.0))
    heavy = make_customer("heavy", Limits(weight=10.0))
    return _apart(
        Client(customer=light, homes=(0,), threads=24, stop_s=ALONE_S),
        Client(customer=light, homes=(1,), threads=24, start_s=ALONE_S),
        Client(customer=heavy, homes=(1,), threads=24),
    )


def newcomer_scenario() -> Scenario:
    """Make a scenario where light and heavy have a process each, until a newcomer comes to both."""
    light = make_customer("light", Limits(weight=1.0))
    heavy = make_customer("heavy", Limits(weight=10.0))
    newcomer = make_customer("newcomer", Limits(weight=1.0))
    return _apart(
        Client(customer=light, homes=(0,), threads=24),
        Client(customer=heavy, homes=(1,), threads=24),
        Client(customer=newcomer, homes=(0,), threads=24, start_s=ALONE_S),
        Client(customer=newcomer, homes=(1,), threads=24, start_s=ALONE_S),
    )


def _apart(*clients: Client) -> Scenario:
    return Scenario(seed=1, slots=(8, 8), clients=clients, max_wait_s=10.0)


def served_between(redis: Redis, scenario: Scenario, since_s: float, until_s: float) -> dict[tuple[int, str], float]:
    """Return the slots that each customer had on average at each process, by the number of that."""
    simulation = Simulation(scenario, redis, checks_shares=False)
    simulation.run_until(since_s)
    before = dict(simulation.measurements.served_by)
    simulation.run_until(until_s)
    places = {host.name: host.index for host in simulation.hosts}
    return {
        (places[process], account[2:]): (served - before.get((process, pool, account), 0.0)) / (until_s - since_s)
        for (process, pool, account), served in simulation.measurements.served_by.items()
    }
