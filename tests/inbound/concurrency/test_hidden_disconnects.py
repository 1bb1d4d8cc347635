"""Overload where the server does not show that a client has left, in virtual time and on traffic drawn at random.

``python -m tests.inbound.concurrency.test_hidden_disconnects FIRST LAST`` prints the useful work of more seeds.
"""

import logging
import sys
from dataclasses import dataclass, replace
from functools import partial
from math import exp, log
from random import Random

import pytest

from ezthrottle_provider.inbound.concurrency.gate import Gate
from testsupport.marks import extended_except
from testsupport.simulation.traffic import (
    Arrivals,
    ClosedLoop,
    Outcome,
    Process,
    SentRequest,
    Service,
    SimulatedRequest,
    Simulation,
    constant,
    lognormal,
)

pytestmark = [pytest.mark.unit, pytest.mark.slow]

USEFUL = 0.8
SETTLED_S = 20.0
END_S = 90.0
MAX_PER_S = 100.0  # of capacity, where one slot for each process allows it: a run takes about a second
PROBE_EVERY_S = 15
PROBE_S = 1.5


class HidingProcess(Process):
    """A server that cannot be asked whether a client is still there."""

    def _enter(self, request):
        super()._enter(request)
        if request.admission is not None:
            request.admission.is_disconnected = None


class HiddenDisconnectSimulation(Simulation):
    """``knows_hidden=False`` is the control: the scheduler expects disconnects to be reported."""

    def __init__(self, *arguments, knows_hidden=True, **options):
        super().__init__(*arguments, **options)
        for process in self._processes:
            process.__class__ = HidingProcess
            gate = process.provider.runtime.gate
            gate.future_for = partial(self._expect, gate, None if knows_hidden else lambda: False)

    @staticmethod
    def _expect(gate, hidden, ticket, has_left):
        return Gate.future_for(gate, ticket, hidden)

    def set_limit(self, at_s, limit):
        """Change the limit of each process, as a probe of the automatic limit does."""
        for provider in self.providers:
            self._loop.at(at_s, provider.runtime.gate.scheduler.resize, {"default": limit})
            self._loop.at(at_s, provider.runtime.gate.poll)


@dataclass(frozen=True, kw_only=True)
class Api:
    """An API with a ``limit`` in each process, which is halved now and then if it ``probes``, and its overload."""

    service_s: float = 0.2
    limit: int = 8
    processes: int = 1
    probes: bool = False
    load: float = 1.25
    customers: int = 10
    timeout_s: float = 2.0
    seed: int = 0

    @classmethod
    def drawn(cls, seed):
        """Draw one; clients wait for at least three times as long as a request takes."""
        random = Random(seed)

        def between(low, high):
            return exp(random.uniform(log(low), log(high)))

        service_s = between(0.01, 2.0)
        processes = random.choice([1, 4])
        return cls(
            service_s=service_s,
            limit=max(1, min(random.choice([2, 4, 8, 16, 32]), int(MAX_PER_S * service_s / processes))),
            processes=processes,
            probes=random.random() < 0.3,
            load=between(1.1, 3.0),
            customers=round(between(1, 200)),
            timeout_s=between(max(1.0, 3.0 * service_s), 30.0),
            seed=seed,
        )

    @property
    def per_s(self):
        return self.limit * self.processes / self.service_s

    @property
    def work_s(self):
        return lognormal(self.service_s, 0.3)

    @property
    def names(self):
        return [f"customer {number}" for number in range(self.customers)]

    def overload(self):
        per_s = self.load * self.per_s
        timeout_s = constant(self.timeout_s)
        return Arrivals(customers=self.names, per_s=per_s, work_s=self.work_s, timeout_s=timeout_s)

    def batch(self, names, *, at_s, within_s, takes_s):
        number = round(takes_s * self.per_s)
        random = Random(self.seed)
        return [
            SentRequest(at_s + within_s * place / number, random.choice(names), self.work_s(random))
            for place in range(number)
        ]

    def run(self, *traffic, until_s=END_S, knows_hidden=True, **options):
        queue = {"max_concurrent": self.limit, "trust_keys": True, **options}
        simulation = HiddenDisconnectSimulation(
            Service(), traffic, queue=queue, processes=self.processes, seed=self.seed, knows_hidden=knows_hidden
        )
        for at_s in range(PROBE_EVERY_S // 2, int(until_s) if self.probes else 0, PROBE_EVERY_S):
            simulation.set_limit(at_s, max(1, self.limit // 2))
            simulation.set_limit(at_s + PROBE_S, self.limit)
        simulation.run(until_s)
        return simulation

    def useful(self, **options):
        """Return the work for clients that were still there, of what the full limit can do."""
        simulation = self.run(self.overload(), **options)
        return simulation.useful_s(SETTLED_S) / ((END_S - SETTLED_S) * self.limit * self.processes)


def harmed(requests: list[SimulatedRequest]) -> int:
    """Return how many requests were rejected, or overtaken by a later one of their customer."""
    assert requests
    count = sum(request.outcome is Outcome.REJECTED for request in requests)
    began_s = {}
    for request in requests:
        if request.began_s is not None:
            queue = request.process, request.sent.customer
            if request.began_s < began_s.get(queue, 0.0):
                count += 1
            began_s[queue] = max(request.began_s, began_s.get(queue, 0.0))
    return count


OVERLOADS = {
    "a little too much": Api(),
    "one customer": Api(customers=1, load=1.1),
    "customers with one request each": Api(customers=200),
    "four processes that probe": Api(processes=4, limit=4, probes=True, load=2.0),
}
DRAWN = {f"seed {seed}": Api.drawn(seed) for seed in (0, 2, 4)}


@pytest.mark.parametrize("name", extended_except(OVERLOADS | DRAWN, "one customer"))
def test_most_of_the_work_in_an_overload_is_useful(name):
    assert (OVERLOADS | DRAWN)[name].useful() >= USEFUL


@pytest.mark.parametrize("name", extended_except(OVERLOADS, "one customer"))
def test_control_relying_on_hidden_disconnects_wastes_work(name):
    assert OVERLOADS[name].useful(knows_hidden=False) < USEFUL


@pytest.mark.extended
@pytest.mark.parametrize("bound", ["max_queue", "max_queue_total"])
def test_full_queue_counts_as_growing_while_requests_are_rejected(bound):
    assert Api(customers=1, load=3.0).useful(**{bound: 100}) >= USEFUL


@pytest.mark.parametrize(("seed", "within_s"), list(enumerate([0.0, 1.0, 2.0] * 2)))
def test_a_batch_stays_in_order_and_loses_nothing(seed, within_s):
    api = Api.drawn(seed)
    assert 0 == harmed(api.run(api.batch(api.names, at_s=5.0, within_s=within_s, takes_s=5.0), until_s=20.0).requests)


def test_control_a_batch_that_keeps_coming_is_served_newest_first():
    api = Api(customers=1)
    assert harmed(api.run(api.batch(api.names, at_s=5.0, within_s=12.0, takes_s=18.0)).requests)


@pytest.mark.parametrize("again_s", extended_except([0.0002, 0.5], 0.5))
@pytest.mark.parametrize("customers", extended_except([1, 10, 100], 10))
def test_closed_loops_stay_in_order_and_lose_nothing(customers, again_s):
    api = Api(customers=customers, probes=True)
    loops = [
        ClosedLoop(customer=name, number=100 // customers, work_s=api.work_s, again_s=again_s) for name in api.names
    ]
    assert 0 == harmed(api.run(*loops).requests)


@pytest.mark.extended
def test_closed_loop_mistaken_for_an_overload_returns_to_fifo():
    api = Api()
    ramp = [ClosedLoop(customer="acme", number=1, work_s=api.work_s, since_s=step / 14) for step in range(200)]
    simulation = api.run(*ramp)
    assert harmed(simulation.select(until_s=SETTLED_S))
    assert 0 == harmed(simulation.select(since_s=60.0))


def test_a_short_burst_on_top_of_calm_traffic_stays_in_order_and_loses_nothing():
    api = Api()
    calm = Arrivals(customers=api.names, per_s=0.6 * api.per_s, work_s=api.work_s)
    assert 0 == harmed(
        api.run(calm, replace(calm, per_s=2.0 * api.per_s, since_s=20.0, until_s=21.5), until_s=40.0).requests
    )


@pytest.mark.extended
@pytest.mark.parametrize("load", [1.25, 3.0])
def test_customers_without_timeouts_keep_fifo_and_lose_nothing_beside_an_overload(load):
    api = Api(load=load)
    simulation = api.run(
        api.overload(),
        Arrivals(customers=["quiet"], per_s=0.5, work_s=api.work_s),
        api.batch(["batch"], at_s=40.0, within_s=1.0, takes_s=0.5),
        ClosedLoop(customer="loop", number=12, work_s=api.work_s),
    )
    assert [0, 0, 0] == [harmed(simulation.select(customer=name)) for name in ("quiet", "batch", "loop")]


if __name__ == "__main__":
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)
    for drawn in map(Api.drawn, range(int(sys.argv[1]), int(sys.argv[2]) + 1)):
        print(f"{drawn.useful():.2f}", drawn)
