"""The judge of shared limits: random traffic must fare on many workers as it does in one queue.

A seed draws a limit, 2 to 32 servers, a load balancer, quiet customers, and the heavy ones of a kind. It passes if

* no limit is ever exceeded,
* the quiet customers lose no request on one server, and at most 1 % on many,
* their p95 wait is at most 1.5 times as long, plus 0.1 s, and
* each heavy customer gets at least 0.75 of the slot time that it gets on one server.

The workers share a Redis, or with ``--machine`` a ledger's file.

    python -m tests.sharing.cluster.oracle [--machine] [FIRST_SEED [SEEDS [KIND ...]]]
"""

import sys
from itertools import count
from math import inf
from random import Random
from typing import NamedTuple

import redis

from ezthrottle_provider.scheduling import Limits
from testsupport.redis_servers import redis_server

from .fleet import BALANCERS, MACHINE, Fleet, named, unnamed

CALM_S = 3.0
FLOOD_S = 12.0


class Service(NamedTuple):
    total: int
    servers: int
    balancer: str
    quiet_s: float  # the length of a quiet customer's request
    quiet_load: float  # the slots that all of these need


class Verdict(NamedTuple):
    faults: list[str]
    text: str


def draw(seed):
    random = Random(seed)
    total = random.choice((6, 8, 12, 16, 24))
    quiet_s = random.choice((0.05, 0.1, 0.2))
    load = min(total * random.uniform(0.05, 0.35), 30 * quiet_s)
    return Service(total, random.choice((2, 4, 12, 32)), BALANCERS[seed % len(BALANCERS)], quiet_s, round(load, 2))


# Each kind starts its heavy customers, and returns the limits of their own that must hold.


def exports(fleet, service, random):
    fleet.flood("heavy", 5 * service.total, random.uniform(1.0, 3.0))


def script(fleet, service, random):
    fleet.flood("heavy", 4 * service.total, random.uniform(0.05, 0.2), route="/items")


def weights(fleet, service, random):
    """The customer with the higher weight reaches only one server."""
    seconds = random.uniform(0.05, 0.2)
    fleet.flood("pro", 3 * service.total, seconds, at=[0], caller=named("pro", Limits(weight=4)), route="/items")
    fleet.flood("free", 3 * service.total, seconds, route="/items")


def several_exporters(fleet, service, random):
    for number in range(random.choice((3, 2 * service.total))):
        fleet.flood("heavy", 1 + 2 * service.total // (number + 1), 1.5, caller=named(f"heavy-{number}"))


def own_limit(fleet, service, random):
    limit = random.choice((1, 2, service.total // 2))
    caller = named("heavy", Limits(max_concurrent=limit))
    fleet.flood("heavy", 3 * limit, random.uniform(0.05, 0.5), caller=caller)
    return {"heavy": limit}


def free_tier(fleet, service, random):
    """A tier with a shared queue and a limit. Its quiet members reach one server, and the flooding one all."""
    limit = service.total // 2
    tier = {"tier": "free", "account_queue": False, "tier_limits": Limits(max_concurrent=limit)}
    fleet.flood("heavy", 4 * service.total, random.uniform(0.1, 0.3), caller=named("heavy", **tier))
    fleet.stream("quiet", 3, service.quiet_s, at=[0], callers=[named(f"member-{n}", **tier) for n in range(3)])
    return {"heavy": limit}


def scraper(fleet, service, random):
    """Unverified callers count as one customer, however many addresses they have."""
    for number in range(3 * service.total):
        fleet.flood("heavy", 1, 1.0, at=[number], caller=unnamed(number, f"192.0.2.{number}"))


def newcomers(fleet, service, random):
    """Each request comes from a customer that has never sent one, and together they keep all slots in use."""
    numbers = count()
    fleet.flood("heavy", 2 * service.total, random.uniform(0.5, 1.0), caller=lambda _: named(next(numbers))(_))


KINDS = {
    kind.__name__: kind
    for kind in (exports, script, weights, several_exporters, own_limit, free_tier, scraper, newcomers)
}


def run(client, kind, seed, **options):
    service = draw(seed)
    fleet = Fleet(client, service.servers, service.total, seed=seed, **options)
    fleet.balancer = service.balancer
    callers = [named(f"quiet-{number}") for number in range(8)]
    fleet.stream("quiet", service.quiet_load / service.quiet_s, service.quiet_s, callers=callers)
    fleet.run(CALM_S)
    fleet.forget_results()
    own_limits = KINDS[kind](fleet, service, Random(seed)) or {}
    fleet.run(FLOOD_S)
    return fleet, own_limits


def judge(client, kind, seed, **options):
    """``options`` are those of the fleet."""
    service = draw(seed)
    one, own_limits = run(None, kind, seed)
    many, _ = run(client, kind, seed, **options)

    faults = [f"{many.most_of[name]} of {name} ran" for name, most in own_limits.items() if many.most_of[name] > most]
    if many.most > service.total:
        faults.append(f"{many.most} ran")
    if lost(one) or lost(many) > 0.01:
        faults.append("quiet customers lose requests")
    if p95_s(many) > 1.5 * p95_s(one) + 0.1:
        faults.append("quiet customers wait")
    kept = {name: many.served_s[name] / seconds for name, seconds in one.served_s.items() if name != "quiet"}
    faults += [f"{name} gets too little" for name, part in kept.items() if part < 0.75]

    parts = ", ".join(f"{name} {part:.2f}" for name, part in kept.items())
    return Verdict(faults, f"{service}: p95 {p95_s(one):.3f} > {p95_s(many):.3f} s; {parts}; {many.syncs} syncs")


def lost(fleet):
    waits_s = fleet.waits_s()
    return waits_s.count(inf) / len(waits_s)


def p95_s(fleet):
    waits_s = fleet.waits_s()
    return waits_s[len(waits_s) * 95 // 100]


def main():
    arguments = [one for one in sys.argv[1:] if one != "--machine"]
    first, seeds = map(int, [*arguments[:2], *("0", "12")[len(arguments[:2]) :]])
    with (
        redis_server(own=True) as server,
        redis.Redis.from_url(server.url, protocol=2, decode_responses=True) as client,
    ):
        store = MACHINE if "--machine" in sys.argv else client
        for kind in arguments[2:] or KINDS:
            verdicts = {seed: judge(store, kind, seed) for seed in range(first, first + seeds)}
            print(f"{kind}: {sum(not one.faults for one in verdicts.values())} of {seeds} pass", flush=True)
            for seed, one in verdicts.items():
                print(f"  {seed} {'; '.join(one.faults) or 'ok'}: {one.text}")


if __name__ == "__main__":
    main()
