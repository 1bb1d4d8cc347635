"""Draws an app and its traffic from a seed. The parts are what real apps do with their pools.

All customers of an app send the same traffic, so none of them floods. Only ``flood_clients`` belong to one that does.
"""

from dataclasses import dataclass
from random import Random

LIBRARIES = ("SQLAlchemy", "psycopg_pool", "asyncpg")

# The methods of ``handlers.Request``, and how often a route is of each kind.
KINDS = {
    "query": 6,
    "several_queries": 2,
    "second_session": 3,
    "gather": 2,
    "gather_beside_session": 1,
    "replica": 1,
    "gpu": 1,
    "locked_checkout": 1,
    "upstream_call": 1,
    "background_import": 1,
    "outliving_task": 1,
    "stream": 1,
    "cached": 2,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    kind: str
    weight: int  # how often it is requested
    query_s: float  # the median
    width: int  # the queries of a ``gather``, the workers of an import, the rows of a stream
    chance: float  # of a second session, or of a miss in the cache


@dataclass(frozen=True, slots=True, kw_only=True)
class App:
    seed: int
    library: str
    pool_size: int
    pool_timeout_s: float | None
    gpu_size: int
    uses_threads: bool  # its handlers are ``def`` functions
    thread_limit: int | None  # None: AnyIO's default
    login: str  # "none", "own session", or "request's session", which then keeps its connection
    naming: str  # "trusted keys", "before login", "after login" or "never"
    has_listener: bool  # one connection is taken for good at the start
    has_probe: bool
    has_monitor: bool  # an anonymous caller, every two seconds
    has_cron_job: bool
    routes: tuple[Route, ...]
    spread: float  # the sigma of the logarithm of all durations

    customers: int
    clients: int  # of each customer; a client sends one request at a time
    think_s: float  # the mean pause between two requests of a client
    flood_clients: int


def draw_app(seed: int) -> App:
    """Return the app of a seed."""
    random = Random(seed)
    library = random.choice(LIBRARIES)
    pool_size = random.choice([3, 5, 8, 10, 15, 15, 20])
    usual_s = random.choice([0.005, 0.02, 0.1, 0.3])
    routes = tuple(_draw_route(random, usual_s) for _ in range(random.randint(1, 5)))
    customers = random.choice([1, 2, 30])
    all_clients = pool_size * random.choice([0.5, 1, 2, 3])

    return App(
        seed=seed,
        library=library,
        pool_size=pool_size,
        pool_timeout_s=None if library == "asyncpg" else random.choice([5.0, 30.0, 30.0]),
        gpu_size=random.choice([1, 2, 4, 8]),
        uses_threads=random.random() < 0.4,
        thread_limit=random.choice([None, None, 8, 20]),
        login=random.choice(["none", "own session", "request's session"]),
        naming=random.choice(["trusted keys", "before login", "after login", "after login", "never"]),
        has_listener=random.random() < 0.25,
        has_probe=random.random() < 0.5,
        has_monitor=random.random() < 0.25,
        has_cron_job=random.random() < 0.25,
        routes=routes,
        spread=random.choice([0.05, 0.3, 0.8]),
        customers=customers,
        clients=max(1, round(all_clients / customers)),
        think_s=usual_s * random.choice([0, 1, 5, 20]),
        flood_clients=100 if random.random() < 0.1 else 0,
    )


def _draw_route(random: Random, usual_s: float) -> Route:
    [kind] = random.choices(list(KINDS), list(KINDS.values()))
    is_slow = random.random() < 0.15
    return Route(
        kind=kind,
        weight=1 if is_slow else random.choice([1, 3, 10]),
        query_s=random.choice([1.0, 3.0]) if is_slow else usual_s,
        width=random.choice([2, 4, 8, 20, 40]),
        chance=random.choice([0.02, 1 / 6, 1.0]),
    )
