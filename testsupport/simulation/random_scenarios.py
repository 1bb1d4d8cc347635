"""Random services and traffic, on which the automatic limit is evaluated.

A scenario follows from its kind and its seed. Each runs with the default config, and is compared with the same app
without the queue, or with the ideal ``max_concurrent``. Tune on seeds below ``FIRST_UNSEEN`` only:
``loadtests/bench_auto_limit_simulated.py`` uses the others.

    python -m testsupport.simulation.random_scenarios flood 0 60    lists the wrong ones among these seeds
"""

import logging
import sys
from dataclasses import replace
from functools import partial
from math import ceil
from random import Random

from testsupport.simulation.ample_services import draw_ample_service, judge_ample_limit, judge_ample_service
from testsupport.simulation.random_services import (
    NOTHING_SET,
    SLOWDOWNS,
    Scenario,
    add_batch,
    add_calls,
    add_condition,
    draw_service,
    log_uniform,
)
from testsupport.simulation.traffic import (
    Arrivals,
    ClosedLoop,
    Service,
    constant,
    lognormal,
)
from testsupport.simulation.verdicts import (
    Verdict,
    judge_containment,
    judge_errors,
    judge_first_bytes,
    judge_goodput,
    judge_harm,
    judge_large_customer,
    judge_listener,
    judge_protection,
    judge_tail,
)

FIRST_UNSEEN = 300_000
_AFTER_RESTART_S = 8.0


def draw_calm(seed) -> Scenario:
    """Nobody floods."""
    scenario = draw_service(seed)
    add_condition(scenario)
    return scenario


def draw_surge(seed, condition=None) -> Scenario:
    """A calm scenario in which a customer starts something harmless, within 15 s of the condition."""
    scenario = draw_service(seed)
    scenario.condition = condition or scenario.condition
    random = Random(f"surge {seed}")
    scenario.seconds = 150.0
    scenario.event_at_s = random.uniform(30.0, 90.0)
    add_condition(scenario)

    since_s = max(25.0, scenario.event_at_s + random.uniform(-15.0, 15.0))
    path, manner = random.choice([("/a", "batch"), ("/a", "closed"), ("/other", "closed"), ("/other", "open")])
    call_s = log_uniform(random, 0.1, 5.0)
    if path == "/a":
        call_s = min(8.0, scenario.slowest_s * log_uniform(random, 2.0, 20.0))
    if manner == "batch":
        add_batch(scenario, "newcomer", 0.15, since_s)
    else:
        number = min(log_uniform(random, 10, 100), 10 + 100 * call_s) / (2 if manner == "open" else 1)
        add_calls(scenario, "newcomer", path, call_s, number, manner, since_s)
    return scenario


def draw_flood(seed, since_s=30.0, delay_s=0.0, scenario=None) -> Scenario:
    """One or two customers flood the service; five small ones are judged once the first wave could have ended twice."""
    scenario = scenario or draw_service(seed)
    random = Random(f"flood {seed}")
    is_open = random.random() < 0.4
    count = random.choice([1, 1, 1, 2])
    was_large = random.random() < 0.25
    size = log_uniform(random, 1.5, 4.0) if is_open else log_uniform(random, 4.0, 20.0)  # times the capacity
    backlog_factor = 3 if is_open else 1
    scenario.judged_from_s = since_s + delay_s + max(15.0, (10.0 + 2.0 * size * backlog_factor) * scenario.slowest_s)
    scenario.seconds = scenario.judged_from_s + max(30.0, 20.0 * scenario.slowest_s)

    if was_large:  # half of the usual traffic is its own
        scenario.customers += ["flood 0"] * len(scenario.customers)
    scenario.notes.append(f"{count} {'open' if is_open else 'closed'} x{size:.1f}")
    if was_large:
        scenario.notes.append("large before")
    add_condition(scenario)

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


def draw_small_flood(seed) -> Scenario:
    """A flood of 3 to 12 places and requests of 0.1 to 0.5 s. The speed drifts, or the flood pauses, or both."""
    scenario = draw_service(seed, capacities=(3, 4, 6, 8, 12), work_range_s=(0.1, 0.5))
    scenario.condition = "steady"
    scenario.processes = 1
    scenario.threads = None
    draw_flood(seed, scenario=scenario)
    random = Random(f"small {seed}")

    if seed % 3 != 0:
        scenario.notes.append("drifts")
        time_s = 0.0
        while (time_s := time_s + random.uniform(2.0, 8.0)) < scenario.seconds:
            scenario.changes[time_s] = replace(scenario.service, speed=log_uniform(random, 0.7, 1.4))
    if seed % 3 != 1:
        scenario.notes.append("pauses")
        scenario.seconds += 30.0
        floods = [source for source in scenario.traffic if source.since_s]
        scenario.traffic = [replace(one, until_s=scenario.seconds) for one in scenario.traffic if not one.since_s]
        time_s = floods[0].since_s
        while time_s < scenario.seconds:
            until_s = min(time_s + random.uniform(10.0, 25.0), scenario.seconds)
            scenario.traffic += [replace(flood, since_s=time_s, until_s=until_s) for flood in floods]
            time_s = until_s + random.uniform(2.0, 10.0)
    return scenario


def draw_refusals(seed) -> Scenario:
    """A flood of a service that does not get slower when it is full, but fails further requests at once."""
    scenario = draw_service(seed, capacities=(8, 16, 32, 64))
    scenario.service = replace(scenario.service, refuses=True)
    scenario.condition = "steady"
    scenario.load /= 2
    scenario.notes.append("half of that load")
    return draw_flood(seed, scenario=scenario)


def draw_errors(seed) -> Scenario:
    """A harmless surge beside errors: the newcomer's own, a bad deploy's, or those of an upstream that is down."""
    scenario = draw_surge(seed, condition="steady")
    random = Random(f"errors {seed}")
    cause, chance = [("own", 0.5), ("deploy", random.choice([0.2, 0.5])), ("upstream", 1.0)][seed % 3]
    since_s = scenario.event_at_s
    until_s = since_s + 30.0 if cause == "upstream" else scenario.seconds
    scenario.notes.append(f"{cause} errors from {since_s:.0f}, surge from {scenario.traffic[-1].since_s:.0f}")

    def fails(random, at_s):
        return since_s <= at_s < until_s and random.random() < chance

    failing = scenario.traffic[-1:] if cause == "own" else scenario.traffic
    scenario.traffic = [replace(one, fails=fails) if one in failing else one for one in scenario.traffic]
    return scenario


def draw_model_streams(seed, *, is_flooded) -> Scenario:
    """Each request streams for 3 to 15 s. One customer opens too many, or the upstream has room for them all."""
    scenario = draw_service(seed, capacities=(10, 20, 40, 100), work_range_s=(3.0, 15.0))
    random = Random(f"model {seed}")
    capacity = scenario.service.capacity
    scenario.service = Service(capacity=capacity, is_fifo=True, first_byte_s=random.choice([0.0, 0.3, 1.0]))
    scenario.condition = "steady"
    scenario.processes = 1
    scenario.threads = None
    scenario.routes = {"/a": (1.0, lognormal(scenario.work_s, random.choice([0.2, 0.5])))}
    scenario.away_s = constant(0.0)
    scenario.load = random.uniform(0.15, 0.4)

    size = log_uniform(random, 1.5, 6.0) if is_flooded else 0.4
    scenario.notes = [f"first byte {scenario.service.first_byte_s}", f"load {scenario.load:.2f}", f"closed x{size:.1f}"]
    since_s = 20.0 + 10.0 * scenario.work_s
    scenario.judged_from_s = since_s + (2.0 + size) * scenario.work_s
    scenario.seconds = scenario.judged_from_s + 20.0 * scenario.work_s
    scenario.add_load(scenario.load)
    same = {"work_s": scenario.routes["/a"][1], "path": "/a", "since_s": since_s, "until_s": scenario.seconds}
    scenario.traffic.append(ClosedLoop(customer="flood 0", number=round(size * capacity), rejected_s=1.0, **same))
    return scenario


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
    scenario = draw_service(seed)
    scenario.condition = "steady"
    morning_s = 200.0
    _add_growing_flood(scenario, since_s=100.0, ramp_s=0.0, present_from_s=morning_s)
    scenario.add_load(scenario.load, 0.0, 30.0)
    scenario.add_load(scenario.load, morning_s)
    _add_small_customers(scenario, morning_s)
    return scenario


def draw_ramp(seed) -> Scenario:
    """A flood grows by one connection at a time, for two to five minutes."""
    scenario = draw_service(seed)
    ramp_s = Random(f"ramp {seed}").uniform(120.0, 300.0)
    _add_growing_flood(scenario, since_s=30.0, ramp_s=ramp_s, present_from_s=30.0 + ramp_s)
    add_condition(scenario)
    _add_small_customers(scenario)
    return scenario


def _add_growing_flood(scenario, *, since_s, ramp_s, present_from_s) -> None:
    """Add a flood of 4 to 10 times the capacity. From ``present_from_s`` it is complete, and the others are there."""
    size = log_uniform(Random(f"size {scenario.seed}"), 4.0, 10.0)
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
    scenario = draw_service(seed)
    scenario.condition = "steady"
    scenario.seconds = 600.0
    scenario.add_load(0.15)
    add_batch(scenario, "large", 0.65, Random(f"large {seed}").choice([0.0, 30.0]))
    return scenario


def draw_crowd(seed) -> Scenario:
    """After a calm minute, equal customers ask for more than the service can do: suddenly, or more and more."""
    scenario = draw_service(seed)
    random = Random(f"crowd {seed}")
    load = log_uniform(random, 1.2, 3.0)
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


def draw_slow_flood(seed, *, is_stuck, has_pool=False) -> Scenario:
    """Few, long requests want more than the whole service: exports, or ordinary requests whose rows are locked."""
    scenario = draw_service(seed)
    scenario.has_pool = has_pool
    random = Random(f"slow {seed}")
    since_s = 40.0
    long_s = min(30.0, max(1.5, scenario.work_s * log_uniform(random, 15.0, 150.0)))
    size = log_uniform(random, 1.2, 3.0)  # times the capacity
    number = ceil(size * scenario.service.capacity)
    count = min(number, random.choice([1, 1, 1, 2, 4, number]))
    is_crowd = count > 4
    culprits = [f"10.0.{n}.1" if is_crowd else f"flood {n}" for n in range(count)]

    scenario.notes.append(f"{count} x{size:.1f} of {long_s:.1f} s")
    # What has begun cannot be taken back, so the first wave must have had time to end.
    scenario.judged_from_s = since_s + 10.0 + (1.0 + 1.5 * size) * long_s
    scenario.seconds = scenario.judged_from_s + max(30.0, 2.0 * long_s)
    add_condition(scenario)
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
    scenario = draw_service(seed)
    random = Random(f"waits {seed}")
    scenario.condition = SLOWDOWNS[seed % len(SLOWDOWNS)]
    add_condition(scenario)

    wait_s = log_uniform(random, 20.0, 35.0) if are_streams else log_uniform(random, 2.0, 25.0)
    number = ceil(log_uniform(random, 1.2, 3.0) * scenario.service.capacity)
    since_s = random.uniform(0.0, 50.0)
    scenario.notes.append(f"{number} of {wait_s:.0f} s from {since_s:.0f}, event at {scenario.event_at_s:.0f}")
    scenario.add_threads(number)
    same = {"away_s": lognormal(wait_s, 0.05), "path": "/events", "since_s": since_s, "until_s": scenario.seconds}
    if are_streams:
        scenario.traffic.append(Arrivals(customers=["listener"], per_s=number / wait_s, **same))
    else:
        scenario.traffic.append(ClosedLoop(customer="listener", number=number, rejected_s=1.0, **same))
    return scenario


KINDS = {
    "calm": (draw_calm, judge_harm),
    "surge": (draw_surge, judge_harm),
    "flood": (draw_flood, judge_protection),
    "small": (draw_small_flood, judge_tail),
    "start": (partial(draw_flood, since_s=0.0), judge_protection),
    "crowd": (draw_crowd, judge_goodput),
    "reload": (draw_reload, judge_protection),
    "rolling": (draw_rolling_deploy, judge_protection),
    "recycled": (draw_recycled, judge_protection),
    "night": (draw_night, judge_protection),
    "ramp": (draw_ramp, judge_protection),
    "large": (draw_large, judge_large_customer),
    "ample": (draw_ample_service, judge_ample_service),
    "ample-limit": (draw_ample_service, judge_ample_limit),
    "exports": (partial(draw_slow_flood, is_stuck=False), judge_containment),
    "stuck": (partial(draw_slow_flood, is_stuck=True), judge_containment),
    "pool-exports": (partial(draw_slow_flood, is_stuck=False, has_pool=True), judge_containment),
    "pool-stuck": (partial(draw_slow_flood, is_stuck=True, has_pool=True), judge_containment),
    "refusals": (draw_refusals, judge_errors),
    "errors": (draw_errors, judge_harm),
    "model-flood": (partial(draw_model_streams, is_flooded=True), judge_first_bytes),
    "model-surge": (partial(draw_model_streams, is_flooded=False), judge_harm),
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
    wrong = right = 0
    for seed in seeds:
        scenario, verdict = judge(kind, seed)
        right += bool(verdict.is_right)
        if verdict.is_right is False:
            wrong += 1
            print(f"{seed}: {scenario}: {verdict.text}", flush=True)
    print(f"{right} of {right + wrong} are right")


if __name__ == "__main__":
    _main(*sys.argv[1:])
