"""Simulations of what a caller gains from many identities, and of how long a customer with few requests waits.

Gains and parts are slot-seconds over up to 60 s of simulated time, with the scheduler's own bounds on queues and waits.
"""

from collections.abc import Iterable

from .simulator import Policy, Simulator
from .workloads import Client, Source, Stream, lognormal

__all__ = [
    "CONTROL_S",
    "HANDLER",
    "MAX_GAIN",
    "MAX_WAIT",
    "SLOTS",
    "TOLERANCE",
    "UNVERIFIED_SHARE",
    "gain_from_forged_keys",
    "gain_from_trusted_keys",
    "many_addresses",
    "rotating_addresses",
    "share_of_clients",
    "simulate",
    "sparse_p99_wait",
]

_MEAN_S = 0.01
HANDLER = lognormal(_MEAN_S, 0.5)
SLOTS = 8
_WINDOW_S = 60.0
CONTROL_S = 10.0  # what is far from fair shows sooner

MAX_GAIN = 1.02  # of one address, in what an honest one gets
UNVERIFIED_SHARE = 0.2  # of all that is used: the config's default
MAX_WAIT = 8.0  # p99, in mean service times
# A window cuts the requests that are in service when it begins and ends: what it shows is blurred by one per slot.
TOLERANCE = _MEAN_S / _WINDOW_S

_FLOODS = 100
_SPARSE = 10  # so that a minute holds enough of their requests for a p99
_HONEST = tuple(
    Client(customer=f"ip:honest{number}", service=HANDLER, threads=16, verified=False) for number in range(9)
)
_VERIFIED = Client(customer="verified", service=HANDLER, threads=32)


def simulate(
    policy: Policy, sources: Iterable[Source], *, seconds: float = _WINDOW_S, seed: int = 1
) -> tuple[Simulator, dict[str, float]]:
    """Run the sources; return the slot-seconds of each customer after the first five seconds."""
    simulator = Simulator(policy, slots=SLOTS, seed=seed)
    for source in sources:
        simulator.add(source)
    simulator.run(5.0)
    before = simulator.usage()
    simulator.run(5.0 + seconds)
    return simulator, {name: used.since(before[name]).slot_s for name, used in simulator.usage().items()}


def gain_from_forged_keys(policy: Policy, *, fresh: bool = False, seconds: float = _WINDOW_S, seed: int = 1) -> float:
    """Return what an address with a thousand keys (or a fresh one for each request) gets, in parts of an honest one."""
    forger = Client(
        customer="ip:forger", service=HANDLER, threads=1000, verified=False, keys=1000, fresh_keys=fresh, retry_s=0.1
    )
    _, used = simulate(policy, (*_HONEST, forger), seconds=seconds, seed=seed)
    return used["ip:forger"] / _honest(used)


def gain_from_trusted_keys(policy: Policy, *, seconds: float = CONTROL_S, seed: int = 1) -> float:
    """Return what the same thousand keys get together where each of them is believed to be a customer."""
    keys = [Client(customer=f"key{number}", service=HANDLER, threads=1, verified=False) for number in range(1000)]
    _, used = simulate(policy, (*_HONEST, *keys), seconds=seconds, seed=seed)
    return sum(used[key.customer] for key in keys) / _honest(used)


def many_addresses(*, verified: bool = False) -> list[Client]:
    """A thousand addresses, each with one request after the other."""
    return [
        Client(customer=f"ip:crowd{number}", service=HANDLER, threads=1, verified=verified) for number in range(1000)
    ]


def rotating_addresses(*, seconds: int = 65) -> list[Client]:
    """A thousand addresses for a second, then a thousand others, and so on."""
    return [
        Client(
            customer=f"ip:crowd{second}.{number}",
            service=HANDLER,
            threads=1,
            verified=False,
            start_s=float(second),
            stop_s=second + 1.0,
        )
        for second in range(seconds)
        for number in range(1000)
    ]


def share_of_clients(
    policy: Policy, clients: list[Client], *, seconds: float = _WINDOW_S, seed: int = 1
) -> tuple[float, int]:
    """Return the clients' share of all slot time, and how often the verified customer was rejected."""
    simulator, used = simulate(policy, (_VERIFIED, *clients), seconds=seconds, seed=seed)
    rejected = sum(simulator.accounts["verified"].rejected.values())
    return (sum(used.values()) - used["verified"]) / sum(used.values()), rejected


def sparse_p99_wait(policy: Policy, *, seconds: float = 100.0, seed: int = 1) -> float:
    """Return the p99 wait in mean service times of Poisson customers at a quarter of their share, beside 100 floods.

    They are known: the first 30 s don't count.
    """
    sparse = [f"sparse{number}" for number in range(_SPARSE)]
    share = SLOTS / _MEAN_S / (_FLOODS + _SPARSE)
    simulator = Simulator(policy, slots=SLOTS, seed=seed)
    for number in range(_FLOODS):
        simulator.add(Client(customer=f"flood{number}", service=HANDLER, threads=4))
    for name in sparse:
        simulator.add(Stream(customer=name, service=HANDLER, rate=share / 4))
    simulator.run(30.0 + seconds)
    waits = sorted(wait for name in sparse for arrived, wait in simulator.accounts[name].delays if arrived > 30.0)
    assert len(waits) > 10 * seconds
    assert all({} == simulator.accounts[name].rejected for name in sparse)
    return waits[int(0.99 * len(waits))] / _MEAN_S


def _honest(used: dict[str, float]) -> float:
    return sum(used[client.customer] for client in _HONEST) / len(_HONEST)
