"""Scenarios for the cluster simulation: processes, clients and faults, all drawn from one seed.

Each seed has only some kinds of faults and limits, because faults that always occur together could hide each other.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from random import Random

from ezthrottle_provider.scheduling import Caller, Limits

__all__ = ["NO_FAULTS", "ONLY_FLUSHES", "Client", "Customer", "Faults", "Scenario", "draw_scenario", "make_customer"]

_TIER = "free"


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """How often things go wrong: chances per sync, or mean seconds between two of a kind (0: never)."""

    request_lost: float = 0.0
    reply_lost: float = 0.0
    cut_short: float = 0.0  # the connection breaks between two scripts of a sync
    late: float = 0.0  # the store gets it after its sender gave up
    wake_lost: float = 0.0
    slowest_s: float = 0.002  # one way
    pause_every_s: float = 0.0
    crash_every_s: float = 0.0
    down_every_s: float = 0.0
    flush_every_s: float = 0.0
    failover_every_s: float = 0.0
    step_every_s: float = 0.0  # of the store's clock


NO_FAULTS = Faults()
ONLY_FLUSHES = Faults(flush_every_s=1.0)


@dataclass(frozen=True, slots=True)
class Customer:
    """A customer with its limits, which are the same in all processes, and its keys."""

    id: str
    limits: Limits
    verified: bool
    callers: tuple[Caller, ...]
    tier: Limits | None = None  # of the shared queue in which it waits


@dataclass(frozen=True, slots=True, kw_only=True)
class Client:
    """Sends a customer's requests: from closed-loop threads, or as a stream of ``rate`` per second.

    ``homes`` are the processes that its connections lead to, as often as they do.
    """

    customer: Customer
    homes: tuple[int, ...]
    threads: int = 0
    rate: float = 0.0
    think_s: float = 0.0
    mean_s: float = 0.02
    sigma: float = 0.5  # of the logarithm of a service time; 0: all alike
    gives_up: float = 0.0  # chance per request
    stop_s: float = float("inf")
    on_s: float = 0.0  # with off_s: it comes and goes
    off_s: float = 0.0
    start_s: float = 0.0
    pool: str = "default"


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """The input of a simulation. Concurrency and rate limits are in the customers' ``limits``."""

    seed: int
    slots: tuple[int, ...]  # of each process
    clients: tuple[Client, ...]
    faults: Faults = NO_FAULTS
    max_wait_s: float = 3.0
    pools: Mapping[str, int] = field(default_factory=dict)
    totals: Mapping[str, int] = field(default_factory=dict)
    has_reserve: bool = False  # under the total of the default pool
    drift: float = 1e-4

    @property
    def is_fault_free(self) -> bool:
        """Whether nothing goes wrong."""
        return self.faults == NO_FAULTS

    def limits_of(self, client: Client) -> dict[str, int]:
        """Return the totals that apply to a client's requests, by their names in Redis."""
        customer = client.customer
        amounts = {
            "c/tier:" + _TIER: customer.tier and customer.tier.max_concurrent,
            "t/" + client.pool: self.totals.get(client.pool),
        }
        return {name: amount for name, amount in amounts.items() if amount}


def make_customer(
    id_: str, limits: Limits, *, verified: bool = True, keys: int = 1, tier: Limits | None = None
) -> Customer:
    """Make a customer with this many keys. With the limits of a ``tier``, it waits in that tier's shared queue."""
    in_tier = {} if tier is None else {"tier": _TIER, "account_queue": False, "tier_limits": tier}
    callers = tuple(Caller(id_, f"{id_}#{number}", verified, limits, **in_tier) for number in range(keys))
    return Customer(id_, limits, verified, callers, tier)


def draw_scenario(seed: int) -> Scenario:
    """Draw a scenario. Every fourth has no faults, and some of these are about fairness between processes."""
    random = Random(f"world {seed}")
    if seed % 16 == 8:
        return _moved_scenario(seed, random)
    if seed % 16 == 12:
        return _apart_scenario(seed, random)
    processes = random.randint(2, 4) if random.random() < 0.7 else random.randint(5, 8)
    slots = tuple(random.randint(1, 8) for _ in range(processes))
    clients: list[Client] = []
    mean_s = random.choice((0.01, 0.03, 0.1))
    for number in range(random.randint(2, 6)):
        clients += _clients(random, _customer(random, number), processes, mean_s)
    total = sum(slots)
    scenario = Scenario(
        seed=seed,
        slots=slots,
        clients=tuple(clients),
        faults=NO_FAULTS if seed % 4 == 0 else ONLY_FLUSHES if seed % 16 == 14 else _faults(random),
        max_wait_s=random.choice((1.0, 2.0, 4.0)),
        pools={"exports": 2} if any(client.pool == "exports" for client in clients) else {},
        totals={"default": random.randint(1, total)} if random.random() < 0.5 else {},
    )
    if random.random() < 0.25:
        scenario = _with_tier(scenario, random, mean_s)
    if scenario.totals.get("default", 0) >= 4 and random.random() < 0.3:
        scenario = _with_reserve(scenario, random)
    return scenario


def _with_tier(scenario: Scenario, random: Random, mean_s: float) -> Scenario:
    """Add customers that have one queue and one limit together; sometimes more of them than a report names."""
    tier = Limits(max_concurrent=random.randint(1, 6))
    clients = list(scenario.clients)
    for number in range(random.choice((2, 3, 12))):
        member = make_customer(f"m{number}", Limits(max_concurrent=random.choice((None, None, 2))), tier=tier)
        clients += _clients(random, member, len(scenario.slots), mean_s)
    return replace(scenario, clients=tuple(clients), pools={"exports": 2})


def _with_reserve(scenario: Scenario, random: Random) -> Scenario:
    """Keep a reserve, and add a customer whose long requests it holds back."""
    homes = tuple(range(len(scenario.slots)))
    slow = Client(
        customer=make_customer("slow", Limits()), homes=homes, threads=random.randint(2, 12), mean_s=0.6, sigma=0.0
    )
    return replace(scenario, clients=(*scenario.clients, slow), has_reserve=True)


def _apart_scenario(seed: int, random: Random) -> Scenario:
    """A light customer waits in all processes but one, and a heavy one in that. Only their total holds them back."""
    processes = random.randint(2, 5)
    total = random.randint(2, 6)
    light = make_customer("light", Limits(weight=1.0))
    heavy = make_customer("heavy", Limits(weight=float(random.randint(3, 10))))
    clients = [
        Client(customer=light if home else heavy, homes=(home,), threads=3 * total, mean_s=0.05, sigma=0.0)
        for home in range(processes)
    ]
    return Scenario(
        seed=seed, slots=(total,) * processes, clients=tuple(clients), totals={"default": total}, max_wait_s=30.0
    )


def _moved_scenario(seed: int, random: Random) -> Scenario:
    """One customer has all of a process, and then comes to another, where a heavy one had much less for its weight."""
    slots = random.randint(2, 4)
    moves_s = random.uniform(2.0, 5.0)
    light = make_customer("light", Limits(weight=1.0))
    heavy = make_customer("heavy", Limits(weight=float(random.randint(5, 10))))
    return Scenario(
        seed=seed,
        slots=(slots, slots),
        clients=(
            Client(customer=light, homes=(0,), threads=2 * slots, mean_s=0.05, stop_s=moves_s),
            Client(customer=light, homes=(1,), threads=2 * slots, mean_s=0.05, start_s=moves_s + 0.1),
            Client(customer=heavy, homes=(1,), threads=4 * slots, mean_s=0.05),
        ),
        max_wait_s=1.0,
    )


def _customer(random: Random, number: int) -> Customer:
    verified = random.random() < 0.8
    kind = random.random()
    limits = Limits(
        weight=float(random.choice((1, 1, 2, 4, 10))),
        max_concurrent=random.randint(1, 5) if kind < 0.4 else None,
        rps=random.choice((5.0, 20.0, 50.0)) if 0.3 < kind < 0.6 else None,
    )
    return make_customer(f"c{number}", limits, verified=verified, keys=2 if random.random() < 0.25 else 1)


def _clients(random: Random, customer: Customer, processes: int, mean_s: float) -> list[Client]:
    homes = tuple(random.sample(range(processes), random.randint(1, processes)))
    homes += (homes[0],) * random.randint(0, 2)
    pool = "exports" if random.random() < 0.1 else "default"
    gives_up = random.choice((0.0, 0.0, 0.05))
    sigma = random.choice((0.0, 0.5, 1.0))
    clients = []
    if random.random() < 0.7:
        threads = random.randint(1, 12)
        think_s = random.choice((0.0, 0.0, mean_s))
        comes_and_goes = random.random() < 0.2
        clients.append(
            Client(
                customer=customer,
                homes=homes,
                threads=threads,
                think_s=think_s,
                mean_s=mean_s,
                sigma=sigma,
                gives_up=gives_up,
                pool=pool,
                on_s=random.uniform(0.2, 2.0) if comes_and_goes else 0.0,
                off_s=random.uniform(0.5, 3.0) if comes_and_goes else 0.0,
            )
        )
    if not clients or random.random() < 0.3:
        rate = random.choice((2.0, 10.0, 40.0))
        clients.append(Client(customer=customer, homes=homes, rate=rate, mean_s=mean_s, sigma=sigma, gives_up=gives_up))
    return clients


def _faults(random: Random) -> Faults:
    chance = {
        name: random.choice((0.01, 0.05, 0.2)) if random.random() < 0.35 else 0.0
        for name in ("request_lost", "reply_lost", "cut_short", "late", "wake_lost")
    }
    every = {
        name: random.choice((0.5, 2.0)) if random.random() < 0.3 else 0.0
        for name in (
            "pause_every_s",
            "crash_every_s",
            "down_every_s",
            "flush_every_s",
            "failover_every_s",
            "step_every_s",
        )
    }
    return Faults(slowest_s=random.choice((0.001, 0.01, 0.06)), **chance, **every)
