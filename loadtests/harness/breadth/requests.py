"""What each feature adds to a request, in its server and in Redis. Three servers get the same requests at once."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import count
from random import Random
from statistics import median
from typing import Final, NamedTuple

from loadtests.harness.cores import cpu_s
from loadtests.harness.limiters.cost import Client, send_to_all
from loadtests.harness.limiters.setups import UVICORN, Framework, Setup, Store, serving

from .timing import ROUNDS, Row

_APP: Final = Framework("FastAPI", "slowapi", f"{UVICORN} loadtests.harness.breadth.app:create")
_CUSTOMERS: Final = 50
_REQUESTS: Final = 100  # in one round
_PER_S: Final = 150.0


class _Feature(NamedTuple):
    path: str
    tier: str = "default"
    is_new: bool = False  # each request has a key that the server has not seen


_PLAIN: Final = "a quota"
_FEATURES: Final = {
    _PLAIN: _Feature("/plain"),
    "an unseen key": _Feature("/plain", is_new=True),
    "take_quota": _Feature("/exports", "exports"),
    "take_quota with a key": _Feature("/login"),
    "set_cost": _Feature("/tokens", "tokens"),
    "a moving window": _Feature("/moving", "moving"),
    "rps": _Feature("/rps", "rps"),
    "a whole plan": _Feature("/plan", "plan"),
    "a route's max_concurrent": _Feature("/narrow"),
    "a rejection": _Feature("/spent", "spent"),
    "a stream of 100 chunks": _Feature("/stream"),
}


def rows(store: Store, random: Random) -> Iterator[Row]:
    added = _measure(store, random)
    for name in _FEATURES:
        yield Row(f"a request with {name}", added[name, "ours"], added[name, "peer"], "slowapi")
    for name in ("an unseen key", "take_quota"):
        yield Row(f"a request with {name}", added[name, "ours"], added[_PLAIN, "ours"], "a plain one", 1.5)


def _measure(store: Store, random: Random) -> dict[tuple[str, str], float]:
    """Return the added seconds, by feature and limiter."""
    setups = [Setup(_APP, "none"), Setup(_APP, "peer", store), Setup(_APP, "ours", store)]
    names = [f"{random.getrandbits(48):x}" for _ in range(_CUSTOMERS)]
    weights = [1 / rank for rank in range(1, _CUSTOMERS + 1)]
    numbers = count()
    added = defaultdict(list)

    with ExitStack() as stack:
        servers = {setup.limiter: stack.enter_context(serving(setup, quota="")) for setup in setups}
        clients = [stack.enter_context(closing(Client(server))) for server in servers.values()]

        def send(feature: _Feature, names: list[str], per_s: float) -> None:
            keys = [f"{feature.tier}-{name}{next(numbers) if feature.is_new else ''}" for name in names]
            send_to_all(clients, keys, per_s, path=feature.path, may_reject=feature.tier == "spent")

        for feature in _FEATURES.values():
            send(feature, 2 * names, 1e6)

        for _ in range(ROUNDS):
            for name, feature in _FEATURES.items():
                before = {limiter: cpu_s(server.pids) for limiter, server in servers.items()}
                send(feature, random.choices(names, weights, k=_REQUESTS), _PER_S)
                used = {limiter: cpu_s(server.pids) - before[limiter] for limiter, server in servers.items()}
                for limiter in ("peer", "ours"):
                    added[name, limiter].append((used[limiter] - used["none"]) / _REQUESTS)
    return {name: median(times) for name, times in added.items()}
