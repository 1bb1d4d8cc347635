"""Off the path: what sharing through Redis costs requests that need nothing from it, and what it asks of the Redis.

*Latency*: each answer of Redis is held back by 40 or 50 ms, requests take 5 ms and need not wait; the figure is their
p99 less that of the same server without Redis, in legs that take turns. The control asks Redis first, as most limiters
do. *Throughput*: with sharing, divided by without, where the slots are the limit and where the core is; the controls
have fewer slots, and ask Redis first.
*Calls*: script calls per second at saturation where no limit is shared, with commands and bytes beside them; the same
control. The servers have one core; Redis, the proxy in front of it and the generator have the other.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from statistics import median
from typing import Final

from ezthrottle_provider.testing import Proxy, RedisServer, redis_server
from loadtests.harness.apps import Framework
from loadtests.harness.clients import Generator
from loadtests.harness.legs import Leg, best, per_cpu_s, per_s, quickness, run_leg, settle
from loadtests.harness.reports import ANYHOW, CALM, Calm, Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement, Serve, Server, pinned
from loadtests.harness.sources import Flood, Steady, trivial, work
from loadtests.harness.stores import Tally, sharing, statuses, tally

__all__ = ["FULL", "QUICK", "Latency", "Plan", "Throughput", "measure"]

PER_S: Final = 300.0
SERVICE_S: Final = 0.005
SLOTS: Final = 32  # of which one or two are used
CALLS_PER_REQUEST: Final = 0.1
CALLS_PER_S: Final = 10.0  # of a process, where that is more


@dataclass(frozen=True, slots=True, kw_only=True)
class Latency:
    """Requests that need not wait: by how much their p99 may grow, and by how much the control's must.

    Of every ``best_of`` rounds the best legs are compared; the figure is the median over these groups.
    """

    limit_s: float
    control_at_least_s: float
    held_back_s: tuple[float, ...]
    rounds: int
    samples: int
    control_samples: int
    warm_up_s: float
    best_of: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """A flood, what it saturates, and the server that its control has."""

    name: str
    slots: int
    requests: Callable[[str, int], list[bytes]]
    connections: int  # of each of two customers
    control: Serve | None
    framework: Framework = "none"
    saturates: bool = False  # the core, and not the slots


@dataclass(frozen=True, slots=True, kw_only=True)
class Throughput:
    """The loads and the least that each keeps of its throughput; None: only its calls are counted.

    Of every ``best_of`` rounds the best legs are compared, those of loads that saturate a core by requests per second
    of CPU time, see ``bench_throughput``.
    """

    least: Mapping[str, float | None]
    calls_slack: float
    rounds: int
    best_of: int
    seconds: float
    warm_up_s: float


@dataclass(frozen=True, slots=True)
class Asked:
    """What a leg asked of the Redis, and for how many requests in how long."""

    tally: Tally
    requests: float
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much to measure."""

    latency: Latency | None
    throughput: Throughput | None
    calm: Calm = CALM


def _working(key: str, _number: int) -> list[bytes]:
    return work(key, seed=0)  # always the same, so that legs of different rounds can be compared


def _slow(key: str, number: int) -> list[bytes]:
    return work(key, seed=number, mean_s=0.5, sigma=0.0)


def _trivial(key: str, number: int) -> list[bytes]:
    return trivial(key)


LOADS: Final = {
    load.name: load
    for load in (
        Load(
            name="10 ms, 8 slots",
            slots=8,
            requests=_working,
            connections=64,
            control=Serve(limiter="fair", slots=6, options={"max_queue": 256}),
        ),
        Load(
            name="trivial handler",
            slots=32,
            requests=_trivial,
            connections=64,
            control=Serve(limiter="asking", slots=32, framework="starlette"),
            framework="starlette",
            saturates=True,
        ),
        # Few requests per second: what is asked of Redis by the clock and not for a request shows here.
        Load(name="500 ms, 8 slots", slots=8, requests=_slow, connections=16, control=None),
    )
}

FULL = Plan(
    latency=Latency(
        limit_s=0.001,
        control_at_least_s=0.04,
        held_back_s=(0.04, 0.05),
        rounds=15,
        best_of=5,
        samples=600,
        control_samples=150,
        warm_up_s=0.5,
    ),
    throughput=Throughput(
        least={"10 ms, 8 slots": 0.95, "trivial handler": 0.95, "500 ms, 8 slots": None},
        calls_slack=1.0,
        rounds=15,
        best_of=5,
        seconds=1.0,
        warm_up_s=0.3,
    ),
)
QUICK = Plan(
    latency=Latency(
        limit_s=0.002,
        control_at_least_s=0.02,
        held_back_s=(0.04,),
        rounds=3,
        samples=150,
        control_samples=40,
        warm_up_s=0.1,
        best_of=3,
    ),
    throughput=Throughput(
        least={"10 ms, 8 slots": 0.90, "trivial handler": 0.90},
        calls_slack=2.0,
        rounds=5,
        best_of=5,
        seconds=0.25,
        warm_up_s=0.1,
    ),
    calm=ANYHOW,
)


def measure(plan: Plan, placement: Placement) -> Report:
    """Run what the plan has."""
    columns = ("p50 ms", "p99 ms", "requests/s", "÷ without", "server CPU", "calls/s", "per request", "inner", "bytes")
    report = Report("Off the path (medians; ratios and p99 growth of the best legs)", "leg", *columns, calm=plan.calm)
    with redis_server(own=True) as store:
        if plan.latency is not None:
            _latency(plan.latency, placement, report, store)
        if plan.throughput is not None:
            for name, least in plan.throughput.least.items():
                _throughput(plan.throughput, LOADS[name], least, placement, report, store)
    return report


# -- latency ---------------------------------------------------------------------------------------------------------


def _latency(plan: Latency, placement: Placement, report: Report, store: RedisServer) -> None:
    with ExitStack() as running:
        serves = {"without Redis": Serve(limiter="fair", slots=SLOTS)}
        namespaces = {}
        for held_back_s in plan.held_back_s:
            proxy = running.enter_context(Proxy(*store.address, latency_s=held_back_s))
            options = sharing(store, url=_url(proxy))
            name = f"Redis + {held_back_s * 1e3:.0f} ms"
            namespaces[name] = options["namespace"]
            serves[name] = Serve(limiter="fair", slots=SLOTS, options=options)
            if len(serves) == 2:
                serves["control"] = Serve(limiter="asking", slots=SLOTS, options=options)
        servers = {name: running.enter_context(Server(serve, placement)) for name, serve in serves.items()}
        for server in servers.values():
            with Generator(server.port) as generator:
                generator.ask("/figures")  # it has started
        legs: dict[str, list[Leg]] = {name: [] for name in serves}
        asked: dict[str, list[Asked]] = {name: [] for name in serves}
        for number in range(plan.rounds):
            # Backwards every other time: whatever drifts must not favour a side.
            for name in legs if number % 2 == 0 else reversed(legs):
                samples = plan.control_samples if name == "control" else plan.samples
                before = tally(store)
                seconds = samples / PER_S
                with Generator(servers[name].port) as generator:
                    requests = work("free-quiet", seed=number, mean_s=SERVICE_S, sigma=0.0)
                    quiet = Steady(generator, requests, per_second=PER_S)
                    legs[name].append(
                        run_leg(generator, placement, seconds=seconds, warm_up_s=plan.warm_up_s, quiet=quiet)
                    )
                seconds += plan.warm_up_s
                asked[name].append(Asked(tally(store).since(before), PER_S * seconds, seconds))
        for name, namespace in namespaces.items():
            # A process that counts as alone tells nothing: it would have to do that through the same link.
            report.figure(f"shares with {name}", any(not one.alone for one in statuses(store, namespace)))
    base = legs["without Redis"]
    for name, those in legs.items():
        report.row(
            f"5 ms, nobody waits, {name}",
            median(leg.p50_s for leg in those) * 1e3,
            median(leg.p99_s for leg in those) * 1e3,
            *("", "", median(leg.server_cpu for leg in those)),
            *(_shown(asked[name]) if those is not base else ("",) * 4),
        )
        calmest, alone = (best(side, quickness, of=plan.best_of) for side in (those, base))
        report.disturbed(calmest)
        grown_s = median(leg.p99_s - other.p99_s for leg, other in zip(calmest, alone, strict=True))
        if name == "control":
            report.at_least("latency, control: p99 grows by (ms)", grown_s * 1e3, plan.control_at_least_s * 1e3)
        elif those is not base:
            report.at_most(f"latency, {name}: p99 grows by (ms)", grown_s * 1e3, plan.limit_s * 1e3)
        report.at_most(f"latency, {name}: refused or failed", sum(leg.refused + leg.failed for leg in those), 0)


def _url(proxy: Proxy) -> str:
    host, port = proxy.address
    return f"redis://{host}:{port}/0"


# -- throughput and calls --------------------------------------------------------------------------------------------


def _throughput(
    plan: Throughput, load: Load, least: float | None, placement: Placement, report: Report, store: RedisServer
) -> None:
    options = {"max_queue": 2 * load.connections}
    serves = {
        "without Redis": Serve(limiter="fair", slots=load.slots, options=options, framework=load.framework),
        "shared": Serve(
            limiter="fair", slots=load.slots, options={**options, **sharing(store)}, framework=load.framework
        ),
    }
    if load.control is not None:
        own = sharing(store) if load.control.limiter == "asking" else {}
        serves["control"] = replace(load.control, options={**load.control.options, **own})
    if least is None:
        del serves["without Redis"]
    legs: dict[str, list[Leg]] = {name: [] for name in serves}
    asked: dict[str, list[Asked]] = {name: [] for name in serves}
    with ExitStack() as running:
        servers = {name: running.enter_context(Server(serve, placement)) for name, serve in serves.items()}
        for server in servers.values():
            with Generator(server.port) as generator:
                generator.ask("/figures")
        for number in range(plan.rounds):
            for name in legs if number % 2 == 0 else reversed(legs):
                with Generator(servers[name].port) as generator:
                    floods = [
                        Flood(generator, load.requests(key, number), connections=load.connections)
                        for key in ("free-a", "free-b")
                    ]
                    generator.run(plan.warm_up_s)
                    before, began = tally(store), generator.clock()
                    leg = run_leg(generator, placement, seconds=plan.seconds, warm_up_s=0.0, floods=floods)
                    legs[name].append(leg)
                    seconds = generator.clock() - began  # longer than the leg: the app's books are asked for too
                    asked[name].append(Asked(tally(store).since(before), leg.flood_per_s * seconds, seconds))
                settle()
    for name, those in legs.items():
        _judge(plan, load, least, report, name, legs, asked[name])
        if name != "control":
            counted = best(those, _rate(load), of=plan.best_of)
            report.disturbed(counted)
            if load.saturates:
                report.saturated(f"{load.name}, {name}", [leg.server_cpu for leg in counted])


def _judge(
    plan: Throughput,
    load: Load,
    least: float | None,
    report: Report,
    name: str,
    legs: Mapping[str, list[Leg]],
    asked: Sequence[Asked],
) -> None:
    those = legs[name]
    ratio = None if least is None else _ratio(plan, load, those, legs["without Redis"])
    report.row(
        f"{load.name}, {name}",
        *("", "", f"{median(leg.flood_per_s for leg in those):.0f}", "" if ratio is None else f"{ratio:.3f}"),
        median(leg.server_cpu for leg in those),
        *(_shown(asked) if name != "without Redis" else ("",) * 4),
    )
    if name == "without Redis":
        return
    if least is not None and ratio is not None:
        if name == "shared":
            report.at_least(f"{load.name}: throughput ratio", ratio, least)
        else:
            report.at_most(f"{load.name}, control: throughput ratio", ratio, least)
    per_s = median(one.tally.calls / one.seconds for one in asked)
    allowed = plan.calls_slack * max(
        CALLS_PER_S, CALLS_PER_REQUEST * median(one.requests / one.seconds for one in asked)
    )
    if name == "shared":
        report.at_most(f"{load.name}: script calls per second", per_s, allowed)
        report.at_most(f"{load.name}: lost connections", sum(leg.failed for leg in those), 0)
    elif _asks(load):
        report.at_least(f"{load.name}, control: script calls per second", per_s, allowed)


def _asks(load: Load) -> bool:
    return load.control is not None and load.control.limiter == "asking"


def _ratio(plan: Throughput, load: Load, those: Sequence[Leg], base: Sequence[Leg]) -> float:
    rate = _rate(load)
    pairs = zip(best(those, rate, of=plan.best_of), best(base, rate, of=plan.best_of), strict=True)
    return median(rate(leg) / rate(other) for leg, other in pairs)


def _rate(load: Load) -> Callable[[Leg], float]:
    return per_cpu_s if load.saturates else per_s


def _shown(asked: Sequence[Asked]) -> tuple[str, str, str, str]:
    """Return script calls per second, and calls, commands inside them and bytes per request."""
    requests = max(1.0, sum(one.requests for one in asked))
    calls, inner = sum(one.tally.calls for one in asked), sum(one.tally.inner for one in asked)
    bytes_ = sum(one.tally.bytes_in + one.tally.bytes_out for one in asked)
    per_s = calls / sum(one.seconds for one in asked)
    return f"{per_s:.1f}", f"{calls / requests:.4f}", f"{inner / requests:.3f}", f"{bytes_ / requests:.0f}"


if __name__ == "__main__":
    run(pinned(measure), FULL, QUICK)
