"""A customer floods a service with a few connections, while a quiet one sends requests at a steady rate."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import ceil
from random import Random
from typing import Any, Final, NamedTuple

from testsupport.simulation.traffic import ClosedLoop, SentRequest, Service, Simulation, Summary, lognormal

__all__ = ["FLOODS", "Flood", "Isolation"]

BEGINNING_S: Final = 10.0
_ENOUGH: Final = 150  # quiet requests after the beginning, from as many runs as that takes


class Isolation(NamedTuple):
    """The quiet customer's p95 after the beginning, and the work that the service gets done.

    Each is divided by what it is where ``max_concurrent`` is set to the capacity.
    """

    p95: float
    work: float


@dataclass(frozen=True, slots=True)
class Flood:
    """This many connections before a service of this many, for requests of ``work_s``."""

    connections: int
    capacity: int
    work_s: float

    def __str__(self) -> str:
        return f"{self.connections} before {self.capacity}, {self.work_s * 1000:g} ms"

    @property
    def every_s(self) -> float:
        """The pause between two quiet requests: they use a tenth of the service, or less."""
        return max(0.05, 10.0 * self.work_s / self.capacity)

    @property
    def seconds(self) -> float:
        """For how long it takes: a quick service settles sooner."""
        return 20.0 if self.capacity / self.work_s > 1000.0 else 40.0

    def measure(self, queue: Mapping[str, Any] | None, seed: int) -> Isolation:
        """Measure behind a queue, or without one."""
        seeds = range(seed, seed + ceil(_ENOUGH * self.every_s / (self.seconds - BEGINNING_S)))
        ours, best = (
            [self._run(options, number) for number in seeds] for options in (queue, {"max_concurrent": self.capacity})
        )
        p95 = _p95_s(ours, BEGINNING_S, self.seconds) / _p95_s(best, BEGINNING_S, self.seconds)
        work = [sum(one.useful_s(BEGINNING_S, self.seconds) for one in runs) for runs in (ours, best)]
        return Isolation(p95, work[0] / work[1])

    def _run(self, queue: Mapping[str, Any] | None, seed: int) -> Simulation:
        flood = ClosedLoop(customer="flood", number=self.connections, work_s=lognormal(self.work_s))
        service = Service(capacity=self.capacity, is_fifo=True)
        simulation = Simulation(service, [flood, self._quiet(Random(seed))], queue=queue, seed=seed)
        simulation.run(self.seconds + 5.0)
        return simulation

    def _quiet(self, random: Random) -> Iterator[SentRequest]:
        at_s = random.random() * self.every_s
        work_s = lognormal(self.work_s)
        while at_s < self.seconds:
            yield SentRequest(at_s, "quiet", work_s(random))
            at_s += random.uniform(0.5, 1.5) * self.every_s


def _p95_s(runs: list[Simulation], since_s: float, until_s: float) -> float:
    requests = [request for run in runs for request in run.select(customer="quiet", since_s=since_s, until_s=until_s)]
    return Summary.of(requests).p95_s


FLOODS: Final = {
    str(flood): flood
    for flood in (
        Flood(connections, capacity, work_s)
        for work_s in (0.01, 0.05, 0.2)
        for capacity in (3, 8, 32)
        for connections in (8, 24, 60, 200)
    )
}

if __name__ == "__main__":
    for name, one in FLOODS.items():
        print("{}: p95 {:.2f}, work {:.2f}".format(name, *one.measure({}, 300)), flush=True)
