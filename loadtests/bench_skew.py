"""Skew: customers whose connections lie unevenly on four processes get their shares of all of them together.

Four processes with eight slots each on one core, and a Valkey beside the generator on the other. *Two customers*: one's
connections lead to processes 1 to 3, the other's to 3 and 4; all queues are full. Each request takes 10 ms on uvicorn;
on gunicorn, where each that waits has a thread, 40 ms. Served 1:1 means that process 3 serves nearly only the second,
so what the first waits there is looked at too: no request may be refused, or wait longer than ``max_wait``. The control
is the same without Redis. *A crowd*, on uvicorn: ten customers with weights from 1 to 4, each on some of the processes,
and service times that nobody knows before; the figure is the least service for its weight divided by the greatest,
beside what one scheduler with all 32 slots makes of the same customers on a fake clock. Without Redis (the control)
they get what each process gives by itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import combinations
from random import Random
from typing import Any, Final

from ezthrottle_provider.scheduling import Scheduler
from ezthrottle_provider.testing import RedisServer, redis_server
from loadtests.harness.clients import Generator
from loadtests.harness.deployments import COMMANDS, Deployment
from loadtests.harness.fleets import Fleet, FleetLeg, Timed, run_fleet
from loadtests.harness.reports import ANYHOW, Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement, Serve, pinned
from loadtests.harness.sources import Flood, work
from loadtests.harness.stores import sharing
from tests.scheduling.fairness.simulator import Simulator
from tests.scheduling.fairness.workloads import Client, lognormal

__all__ = ["FULL", "QUICK", "Crowd", "Plan", "measure"]

PROCESSES: Final = 4
SLOTS: Final = 8
CONNECTIONS: Final = 2 * SLOTS  # of each of two customers to each of its processes: their queues are never empty
MEAN_S: Final = 0.01
SIGMA: Final = 0.5
FIRST, SECOND = ("tier1-a", (0, 1, 2)), ("tier1-b", (2, 3))  # whose connections lead to which processes
MEETING: Final = 2  # where they meet
TIERS: Final = {f"tier{weight}": {"weight": weight} for weight in (1, 2, 3, 4)}
_SPARE: Final = 0.9  # of a set of processes, what customers may need that have connections to no others


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """What the processes are. Where requests take longer, the few that relief grants the first are a greater part of
    all: ``patience`` multiplies ``max_wait``, after half of which it does that.
    """

    name: str
    mean_s: float
    patience: float

    def serve(self, options: Mapping[str, Any]) -> Serve | Deployment:
        """Return what to start, with a thread for each connection where there are threads."""
        if self.name in COMMANDS:
            threads = 4 * CONNECTIONS
            return Deployment(server=self.name, limiter="fair", slots=SLOTS, threads=threads, options=options)
        return Serve(limiter="fair", slots=SLOTS, options=options)


UVICORN: Final = Host(name="uvicorn", mean_s=MEAN_S, patience=1.0)
GTHREAD: Final = Host(name="gthread-flask", mean_s=0.04, patience=2.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Crowd:
    """A run with many customers, and the least ratio that it must reach."""

    least: float
    seconds: float
    warm_up_s: float
    control_seconds: float
    customers: int = 10
    seed: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much to measure. ``off_by`` is for two customers, and what of them ``control_at_least`` is without Redis."""

    hosts: tuple[Host, ...]
    off_by: float
    control_at_least: float
    seconds: float
    control_seconds: float
    warm_up_s: float
    max_wait: float
    crowd: Crowd | None
    server: str | None = field(default=None, metadata={"choices": [UVICORN.name, GTHREAD.name]})  # this host alone


FULL = Plan(
    hosts=(UVICORN, GTHREAD),
    off_by=0.02,
    control_at_least=1.3,
    seconds=20.0,
    control_seconds=10.0,
    warm_up_s=2.0,
    max_wait=10.0,
    crowd=Crowd(least=0.95, seconds=30.0, warm_up_s=2.0, control_seconds=5.0),
)
# Twice as wide. Relief gives the first some requests where they meet, more of them with a shorter ``max_wait``.
QUICK = Plan(
    hosts=(UVICORN, GTHREAD),
    off_by=0.04,
    control_at_least=1.3,
    seconds=1.5,
    control_seconds=0.5,
    warm_up_s=1.0,
    max_wait=3.0,
    # Few customers: their spread is in slot-seconds, so a ratio needs the more time the less each of them gets.
    crowd=Crowd(least=0.90, seconds=2.0, warm_up_s=1.5, control_seconds=0.5, customers=4),
)


def measure(plan: Plan, placement: Placement) -> Report:
    """Run the two customers with Redis and without, and then the crowd."""
    columns = ("first/s", "second/s", "ratio", "slot-s ratio", "calls per request", "bytes per request", "server CPU")
    report = Report("Skew over 4 processes", "leg", *columns, calm=ANYHOW)
    with redis_server(own=True) as store:
        for host in plan.hosts:
            if plan.server in (None, host.name):
                _two(plan, host, placement, report, store)
                _two(plan, host, placement, report, None)
        if plan.crowd is not None and plan.server in (None, UVICORN.name):
            _crowd(plan.crowd, placement, report, store)
            _crowd(plan.crowd, placement, report, None)
    return report


# -- two customers ---------------------------------------------------------------------------------------------------


def _two(plan: Plan, host: Host, placement: Placement, report: Report, store: RedisServer | None) -> None:
    max_wait = plan.max_wait * host.patience
    options: dict[str, Any] = {"tiers": TIERS, "max_wait": max_wait}
    if store is not None:
        options |= sharing(store)
    seconds = plan.control_seconds if store is None else plan.seconds
    with ExitStack() as stack:
        fleet = stack.enter_context(Fleet(host.serve(options), placement, processes=PROCESSES))
        generator = stack.enter_context(Generator(fleet.ports[0]))
        floods = {
            (key, process): Timed(
                generator,
                work(key, seed=process, mean_s=host.mean_s, sigma=0.0),
                connections=CONNECTIONS,
                port=fleet.ports[process],
            )
            for key, processes in (FIRST, SECOND)
            for process in processes
        }
        leg = run_fleet(
            generator,
            placement,
            fleet,
            seconds=seconds,
            warm_up_s=plan.warm_up_s,
            floods=list(floods.values()),
            store=store,
        )
        served = {key: sum(n for n, (one, _) in zip(leg.served, floods, strict=True) if one == key) for key, _ in BOTH}
        ratio = served[FIRST[0]] / max(1, served[SECOND[0]])
        by_slot_s = leg.slot_s[FIRST[0]] / leg.slot_s[SECOND[0]]
        name, case = "without Redis" if store is None else "shared", f"{host.name}, two customers"
        row = (f"{served[key] / leg.elapsed_s:.0f}" for key, _ in BOTH)
        report.row(f"{case}, {name}", *row, f"{ratio:.3f}", f"{by_slot_s:.3f}", *_costs(leg))
        if store is None:
            report.at_least(f"{case}, control: first ÷ second", ratio, plan.control_at_least)
            return
        report.at_most(f"{case}: first ÷ second off by", abs(ratio - 1.0), plan.off_by)
        met = floods[FIRST[0], MEETING]
        end = generator.clock()
        # Those that wait go on waiting among the others: each is to be answered, and in time.
        generator.run(2.0 * max_wait, until=lambda: met.oldest() > end)
        report.at_most(f"{case}: longest wait where they meet (s)", met.longest_s, max_wait)
        report.at_most(f"{case}: refused where they meet", met.refused, 0)
        report.at_most(f"{case}: refused in all", sum(flood.refused for flood in floods.values()), 0)
        report.at_most(f"{case}: lost connections", sum(flood.lost_count for flood in floods.values()), 0)
        report.figure(f"{case}: first_where_they_meet", len(met.latencies))
        if leg.asked is not None:
            report.figure(f"{case}: calls_per_request", round(leg.asked.calls / max(1, sum(leg.served)), 4))


BOTH: Final = (FIRST, SECOND)


# -- a crowd ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Member:
    """A customer of the crowd: its weight is in the name of its tier, ``connections`` are by process."""

    key: str
    weight: int
    connections: dict[int, int]


def members(plan: Crowd) -> list[Member]:
    """Draw a crowd of which all can have equal service for their weights; for most draws no scheduler can do that."""
    random = Random(plan.seed)
    while True:
        drawn = []
        for number in range(plan.customers):
            weight = random.randint(1, 4)
            processes = random.sample(range(PROCESSES), random.randint(2, 4))
            connections = {process: random.choice((16, 24, 32)) for process in sorted(processes)}
            drawn.append(Member(f"tier{weight}-{number}", weight, connections))
        if _possible(drawn):
            return drawn


def _possible(drawn: Iterable[Member]) -> bool:
    """Whether no set of processes has more to do for those who can only go there than it has slots for."""
    drawn = list(drawn)
    total = sum(one.weight for one in drawn)
    for size in range(1, PROCESSES):
        for some in combinations(range(PROCESSES), size):
            confined = sum(one.weight for one in drawn if set(one.connections) <= set(some))
            if confined > _SPARE * total * size / PROCESSES:
                return False
    return True


def _crowd(plan: Crowd, placement: Placement, report: Report, store: RedisServer | None) -> None:
    drawn = members(plan)
    options: dict[str, Any] = {"tiers": TIERS}
    if store is not None:
        options |= sharing(store)
    with ExitStack() as stack:
        fleet = stack.enter_context(
            Fleet(Serve(limiter="fair", slots=SLOTS, options=options), placement, processes=PROCESSES)
        )
        generator = stack.enter_context(Generator(fleet.ports[0]))
        floods = [
            Flood(
                generator,
                work(one.key, seed=process, mean_s=MEAN_S, sigma=SIGMA),
                connections=connections,
                port=fleet.ports[process],
            )
            for one in drawn
            for process, connections in one.connections.items()
        ]
        seconds = plan.control_seconds if store is None else plan.seconds
        leg = run_fleet(
            generator, placement, fleet, seconds=seconds, warm_up_s=plan.warm_up_s, floods=floods, store=store
        )
    by_weight = {one.key: leg.slot_s[one.key] / one.weight for one in drawn}
    ratio, ideal = least_by_greatest(by_weight.values()), least_by_greatest(_ideal(plan, drawn))
    name = "without Redis" if store is None else "shared"
    report.row(f"crowd, {name}", f"{leg.per_s:.0f}", "", f"{ratio:.3f}", "", *_costs(leg))
    if store is None:
        report.at_most("crowd, control: least ÷ greatest", ratio, plan.least)
        return
    report.row("crowd, one ideal scheduler", "", "", f"{ideal:.3f}", "", "", "", "")
    report.at_least("crowd: least ÷ greatest", ratio, plan.least)
    report.at_most("crowd: lost connections", leg.lost, 0)
    report.figure("crowd_ideal", round(ideal, 4))
    report.at_most("crowd: refused", sum(flood.refused for flood in floods), 0)  # nobody waits for as long as max_wait
    report.figure("crowd_slot_s_by_weight", {key: round(value, 2) for key, value in by_weight.items()})


def least_by_greatest(values: Iterable[float]) -> float:
    """Return the smallest of some values divided by the largest."""
    known = list(values)
    return min(known) / max(known)


def _ideal(plan: Crowd, drawn: Sequence[Member]) -> list[float]:
    """Return what one scheduler with the slots of all processes gives the same customers, for their weights."""
    scheduler = Scheduler(slots=PROCESSES * SLOTS, max_queue=10**6, max_queue_total=10**6)
    simulator = Simulator(scheduler, slots=PROCESSES * SLOTS, seed=plan.seed)
    for one in drawn:
        service = lognormal(MEAN_S, SIGMA)
        threads = sum(one.connections.values())
        simulator.add(Client(customer=one.key, service=service, weight=float(one.weight), threads=threads))
    simulator.run(plan.warm_up_s)
    before = simulator.usage()
    simulator.run(plan.warm_up_s + plan.seconds)
    after = simulator.usage()
    return [after[one.key].since(before[one.key]).slot_s / one.weight for one in drawn]


# -- the report ------------------------------------------------------------------------------------------------------


def _costs(leg: FleetLeg) -> tuple[str, str, str]:
    """Return script calls and bytes per request, and the servers' CPU, as they are shown."""
    cpu, asked, requests = f"{leg.server_cpu:.2f}", leg.asked, max(1, sum(leg.served))
    if asked is None:
        return "", "", cpu
    return f"{asked.calls / requests:.3f}", f"{(asked.bytes_in + asked.bytes_out) / requests:.0f}", cpu


if __name__ == "__main__":
    run(pinned(measure), FULL, QUICK)
