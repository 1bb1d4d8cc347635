"""Workers with the real middleware before one database, in virtual time. Its cores are shared, or PgBouncer is full.

Each worker has a real pool of SQLAlchemy, or none. A statement is a wait for the simulated database, which is timed
as the adapters time a real one.
"""

import asyncio
import heapq
from collections import Counter
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass, field, replace
from itertools import count
from math import exp, inf, log, nan
from random import Random
from typing import NamedTuple

from ezthrottle_provider import ASGIFairQueue, Customer, set_customer
from ezthrottle_provider.inbound.app_pools.statements import timed_async
from testsupport.inbound.asgi_calls import Exchange, hello
from testsupport.moved import Neighbours
from testsupport.pauses import Pauses, let_notice_pauses
from testsupport.random_apps.pools import TIMEOUT_ERRORS, open_pool
from testsupport.simulation.traffic import WORKERS_SECRET
from testsupport.virtual_time import VirtualLoop

HEAVY = "acme"
_QUIET_TIMEOUT_S = 10.0
_ACTION_TIMEOUT_S = 60.0


class Query(NamedTuple):
    """A request with one statement."""

    path: str
    query_s: float
    then_s: float = 0.0  # a wait without the database
    calls: tuple[tuple[Query, ...], ...] = ()  # then to the app's own API, with the same key; each group at once


class Action(NamedTuple):
    """The requests that one person waits for."""

    at_s: float
    kind: str
    customer: str
    queries: tuple[Query, ...]
    at_once: int


class Flood(NamedTuple):
    customer: str
    clients: int  # each sends one request at a time
    path: str
    query_s: float
    from_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Fleet:
    workers: int = 4
    servers: int = 1  # among which the workers are divided; those of one server share memory
    has_redis: bool = False
    redis_s: float = 0.0005  # for a message to get there
    skew_s: float = 0.0  # every other server's clock is ahead by this much
    pool_size: int = 15  # of each worker; 0: it has no pool
    threads: int = 0  # of a single worker, with the queue of ``FairWorker``'s dispatcher; 0: it runs on ASGI
    cores: float = inf
    bouncer: int = 0  # its connections to the database; 0: there is none
    has_statements: bool = True  # otherwise the middleware cannot time them, as with MongoDB
    usual_s: float = 0.05
    spread: float = 0.2  # of the quiet customers' statements, as the deviation of their logarithm
    quiet_per_s: float = 20.0
    calm_s: float = 12.0
    length_s: float = 20.0
    keeps_connection: bool = False  # while a request calls the app's own API
    app_s: float = 0.0  # the app's own time before each statement
    pauses: str = ""  # of all workers together; one of ``pauses.KINDS``
    actions: tuple[Action, ...] = ()  # beside the quiet customers' single requests
    weights: dict[str, float] = field(default_factory=dict)  # by customer

    # What the heavy customer does from then on.
    clients: int = 0  # each sends one request at a time
    query_s: float = 0.25
    then_s: float = 0.0  # a wait without the database, as for a model
    path: str = "/items"
    ramp_s: float = 0.1  # the clients come over this time
    patience_s: float = 120.0  # of these clients
    is_repeated: bool = True
    usual_per_s: float = 4.0  # its ordinary requests, also before
    is_locked: bool = False  # none of its statements ends
    culprits: tuple[str, ...] = (HEAVY,)  # who sends those ordinary requests, and is locked
    floods: tuple[Flood, ...] = ()  # beside its clients

    # Counted from the end of the calm, like all times of an outcome.
    night_s: float = 0.0  # until then no quiet customer sends anything
    slower_from_s: float = inf  # then the database becomes three times slower for everybody
    redis_outage_s: tuple[float, float] = (inf, inf)


class Layout(NamedTuple):
    """This many workers instead of a scenario's own: each in a server of its own with Redis, or else all in one."""

    workers: int
    has_redis: bool

    def of(self, fleet):
        servers = self.workers if self.has_redis else 1
        return replace(fleet, workers=self.workers, servers=servers, has_redis=self.has_redis)


@dataclass(slots=True)
class Outcome:
    quiet: list[tuple[float, float, int]] = field(default_factory=list)  # sent at, latency, status
    heavy: list[tuple[float, float, int]] = field(default_factory=list)  # of its clients
    action_s: dict[int, float] = field(default_factory=dict)  # by the number of the action
    served_by_flooder: Counter[str] = field(default_factory=Counter)  # before the end
    work: float = 0.0  # the part of the bottleneck's time in which it did work
    hints: list[tuple[str, str]] = field(default_factory=list)
    waits_s: list[tuple[float, str, float]] = field(default_factory=list)  # sent at, path, time until the app began
    redis_calls: Counter[str] = field(default_factory=Counter)  # by script, after the calm
    redis_cores: float = 0.0  # its CPU time in each second, likewise

    def quiet_p95_s(self, start=0.0, end=inf):
        latencies = sorted(latency for at, latency, _ in self.quiet if start <= at < end)
        return latencies[int(0.95 * len(latencies))]

    @property
    def quiet_failed(self):
        return sum(status != 200 for _, _, status in self.quiet)

    @property
    def heavy_failed(self):
        return sum(status != 200 for _, _, status in self.heavy)

    def served(self, until_s):
        return sum(status == 200 and at + latency <= until_s for at, latency, status in self.heavy)

    def is_contained(self, start=0.0):
        """Return whether the quiet customers' p95 is within three times that of the calm, and none has failed."""
        return not self.quiet_failed and self.quiet_p95_s(start) <= max(0.25, 3 * self.quiet_p95_s(-inf, 0.0))


def run_fleet(fleet, seed=0, *, has_middleware=True, **options):
    """``options`` are the middleware's."""
    pauses = Pauses(fleet.pauses, seed, fleet.calm_s) if fleet.pauses else None
    with asyncio.Runner(loop_factory=lambda: VirtualLoop(pauses)) as runner:
        return runner.run(_Trial(fleet, seed).run(options if has_middleware else None))


OUTAGES = ("cores script", "cores exports", "cores ramp", "bouncer script", "bouncer exports", "bouncer locked")
HARMLESS = ("ample", "slowdown")


def random_fleet(kind, seed):
    """Return a fleet for one of ``OUTAGES`` or ``HARMLESS``."""
    random = Random(f"{kind} {seed}")
    workers = random.choice([1, 2, 4, 4, 8])
    pool_size = random.choice([0, 10, 15, 15, 30])
    connections = workers * (pool_size or 15)
    places = random.choice([n for n in (2, 4, 8, 16, 32) if workers / 2 <= n <= connections / 3])
    if kind.startswith("bouncer"):
        places = max(6, int(connections * random.uniform(0.25, 0.5)))
    usual_s = exp(random.uniform(log(0.01), log(0.1)))
    fleet = Fleet(
        workers=workers,
        pool_size=pool_size,
        cores=places if kind.startswith("cores") else inf,
        bouncer=places if kind.startswith("bouncer") else 0,
        usual_s=usual_s,
        spread=random.uniform(0.2, 0.7),
        quiet_per_s=min(random.uniform(0.1, 0.35) * places / usual_s, 20.0 * workers, 60.0),
        usual_per_s=1.0,
        length_s=30.0,
        clients=random.choice([8, 16, 24]) * workers,
        query_s=max(0.05, usual_s * random.uniform(1, 4)),
    )
    if kind.endswith("exports"):
        return replace(fleet, query_s=random.uniform(1, 5), path="/export")
    if kind.endswith("locked"):
        return replace(fleet, clients=0, is_locked=True, usual_per_s=random.uniform(2, 8))
    if kind.endswith("ramp"):
        return replace(fleet, ramp_s=100.0, length_s=120.0)
    if kind in HARMLESS:
        query_s = random.choice([4 * fleet.query_s, 1.0, 3.0])
        slower_from_s = 10.0 if kind == "slowdown" else inf
        path = random.choice(["/items", "/export"])
        return replace(fleet, clients=connections // 2, query_s=query_s, path=path, slower_from_s=slower_from_s)
    return fleet


class _Database:
    """Statements share the cores equally. Before them, PgBouncer lets this many through in the order of arrival."""

    def __init__(self, fleet):
        self._loop = asyncio.get_running_loop()
        self._cores = fleet.cores
        self._bouncer = asyncio.Semaphore(fleet.bouncer or 1_000_000)
        self._running = []  # a heap of (the progress at which it ends, a number, its future)
        self._numbers = count()
        self._progress = 0.0  # the work that each statement has been given
        self._at = 0.0
        self._factor = 1.0
        self._timer = None
        self.work_s = 0.0

    async def execute(self, work_s, lock):
        async with self._bouncer:
            if lock is not None:
                await lock.wait()
            self.advance()
            done = self._loop.create_future()
            heapq.heappush(self._running, (self._progress + work_s, next(self._numbers), done))
            self.advance()
            await done

    def slow_down(self):
        self.advance()
        self._factor = 1 / 3
        self.advance()

    def advance(self):
        now = self._loop.time()
        step_s = (now - self._at) * self._speed()
        self._at = now
        self._progress += step_s
        self.work_s += step_s * len(self._running)
        while self._running and self._running[0][0] <= self._progress + 1e-9:
            heapq.heappop(self._running)[2].set_result(None)

        if self._timer is not None:
            self._timer.cancel()
        if self._running:
            self._timer = self._loop.call_later((self._running[0][0] - self._progress) / self._speed(), self.advance)

    def _speed(self):
        return self._factor * min(1.0, self._cores / max(1, len(self._running)))


class _Trial:
    def __init__(self, fleet, seed):
        self._fleet = fleet
        self._seed = seed
        self._outcome = Outcome()
        self._apps = []
        self._memories = [memoryview(bytearray(Neighbours.MEMORY_SIZE)) for _ in range(fleet.servers)]

    async def run(self, options):
        fleet = self._fleet
        self._loop = asyncio.get_running_loop()
        self._database = _Database(fleet)
        self._execute = timed_async(self._database.execute) if fleet.has_statements else self._database.execute
        self._unlocked = asyncio.Event()
        self._redis = self._start_redis() if fleet.has_redis and options is not None else None
        async with AsyncExitStack() as stack:
            for _ in range(fleet.workers):
                pool = open_pool("SQLAlchemy", "", fleet.pool_size or 1, 30.0)
                self._apps.append(self._worker(await stack.enter_async_context(pool), options, stack))
            async with asyncio.TaskGroup() as self._tasks:
                self._tasks.create_task(self._direct())
                self._tasks.create_task(self._arrive(fleet.quiet_per_s, [f"quiet-{number}" for number in range(12)]))
                self._tasks.create_task(self._arrive(fleet.usual_per_s, list(fleet.culprits)))
                floods = (Flood(HEAVY, fleet.clients, fleet.path, fleet.query_s), *fleet.floods)
                clients = [(flood, number) for flood in floods for number in range(flood.clients)]
                for place, (flood, number) in enumerate(clients):
                    self._tasks.create_task(self._send_heavy(flood, number, Random(f"{self._seed} {place}")))
                for number, action in enumerate(fleet.actions):
                    self._tasks.create_task(self._send_action(number, action))
        return self._outcome

    def _start_redis(self):
        # The judge also runs this module on releases that lack what this import needs.
        from testsupport.sharing.simulated_redis import SimulatedRedis

        outage_s = [self._fleet.calm_s + at_s for at_s in self._fleet.redis_outage_s]
        return SimulatedRedis(self._loop, one_way_s=self._fleet.redis_s, outage_s=outage_s)

    def _worker(self, pool, options, stack):
        threads = self._fleet.threads
        free_threads = asyncio.Semaphore(threads) if threads else nullcontext()

        async def app(scope, receive, send):
            sent_at = scope["state"]["sent_at"]
            self._outcome.waits_s.append((sent_at, scope["path"], self._now() - sent_at))
            async with free_threads:
                await self._serve(pool, scope["state"])
            if options is not None:
                name = scope["state"]["customer"]
                weight = self._fleet.weights.get(name)
                set_customer(scope, name if weight is None else Customer(id=name, weight=weight))
            await hello(scope, receive, send)

        if options is None:
            return app
        if threads:
            options = {"max_concurrent": f"1-{threads}"} | options
        row, server = divmod(len(self._apps), self._fleet.servers)
        workers = self._fleet.workers // self._fleet.servers
        skew_s = server % 2 * self._fleet.skew_s
        queue = ASGIFairQueue(app, clock=lambda: self._loop.time() + skew_s, secret=WORKERS_SECRET, **options)
        provider = queue.provider
        if threads:
            provider.runtime.set_server_threads(threads, counts_threads=True)
        provider.runtime.cpu_s = lambda: nan
        if self._fleet.pauses:
            let_notice_pauses(provider)
        provider.runtime.hosting.count_processes = lambda: workers
        provider.runtime.reporter.hint = provider.runtime.windows._warn = lambda *hint: self._outcome.hints.append(hint)
        provider.runtime.long_requests._warn = provider.runtime.reporter.hint
        provider.runtime.windows.neighbours = Neighbours(self._memories[server], row=row, workers=workers)
        if self._redis is not None:
            self._redis.join(provider)
        stack.callback(provider.close)
        return queue

    def _now(self):
        return self._loop.time() - self._fleet.calm_s

    async def _direct(self):
        fleet = self._fleet
        database = self._database
        await asyncio.sleep(fleet.calm_s)
        database.advance()
        database.work_s = 0.0
        if self._redis is not None:
            self._redis.take_load()
        if fleet.slower_from_s < inf:
            self._loop.call_later(fleet.slower_from_s, database.slow_down)
        await asyncio.sleep(fleet.length_s)
        database.advance()
        self._outcome.work = database.work_s / fleet.length_s / (fleet.bouncer or fleet.cores)
        self._unlocked.set()
        if self._redis is not None:
            self._outcome.redis_calls, cpu_s = self._redis.take_load()
            self._outcome.redis_cores = cpu_s / fleet.length_s

    async def _arrive(self, per_s, customers):
        fleet = self._fleet
        random = Random(f"{self._seed} {customers[0]}")
        while per_s and self._now() < fleet.length_s:
            await asyncio.sleep(random.expovariate(per_s))
            customer = random.choice(customers)
            query_s = fleet.usual_s * exp(random.gauss(0.0, fleet.spread))
            if not 0.0 <= self._now() < fleet.night_s:
                self._tasks.create_task(self._send_usual(random.choice(self._apps), customer, query_s))

    async def _send_usual(self, app, customer, query_s):
        result = await self._send(app, "/items", _QUIET_TIMEOUT_S, customer=customer, query_s=query_s, then_s=0.0)
        if customer not in self._fleet.culprits:
            self._outcome.quiet.append(result)

    async def _send_action(self, number, action):
        await asyncio.sleep(self._fleet.calm_s + action.at_s)
        random = Random(f"{self._seed} action {number}")
        left = iter([(random.choice(self._apps), query) for query in action.queries])

        async def use_connection():
            for app, query in left:
                await self._send_query(app, action.customer, query, random)

        await asyncio.gather(*(use_connection() for _ in range(action.at_once)))
        self._outcome.action_s[number] = self._now() - action.at_s

    async def _send_query(self, app, customer, query, random):
        async def call_own_api():
            for group in query.calls:
                await asyncio.gather(
                    *(self._send_query(random.choice(self._apps), customer, one, random) for one in group)
                )

        state = {"customer": customer, "query_s": query.query_s, "then_s": query.then_s, "call_own_api": call_own_api}
        self._outcome.quiet.append(await self._send(app, query.path, _ACTION_TIMEOUT_S, **state))

    async def _send_heavy(self, flood, number, random):
        fleet = self._fleet
        await asyncio.sleep(fleet.calm_s + flood.from_s + fleet.ramp_s * number / flood.clients)
        while self._now() < fleet.length_s:
            query_s = flood.query_s * random.uniform(0.7, 1.3)
            state = {"customer": flood.customer, "query_s": query_s, "then_s": fleet.then_s}
            result = await self._send(random.choice(self._apps), flood.path, fleet.patience_s, **state)
            self._outcome.heavy.append(result)
            self._outcome.served_by_flooder[flood.customer] += result[2] == 200 and self._now() < fleet.length_s
            if not fleet.is_repeated:
                return
            if result[2] != 200:
                await asyncio.sleep(1.0)

    async def _send(self, app, path, timeout_s, **state):
        """Return when the request was sent, its latency and its status. A request that runs outlasts its client."""
        sent_at = state["sent_at"] = self._now()
        exchange = Exchange(path, key=state["customer"].encode(), state=state)
        task = self._tasks.create_task(self._answer(exchange, app))
        await asyncio.wait([task], timeout=timeout_s)
        if not task.done():
            exchange.disconnect()
        return sent_at, self._now() - sent_at, exchange.status or 500

    async def _answer(self, exchange, app):
        with suppress(*TIMEOUT_ERRORS):
            await exchange.through(app)

    async def _serve(self, pool, state):
        fleet = self._fleet
        take, give_back = pool
        call_own_api = state.get("call_own_api")
        if fleet.app_s:
            await asyncio.sleep(fleet.app_s)
        connection = await take() if fleet.pool_size else None
        is_locked = fleet.is_locked and state["customer"] in fleet.culprits and self._now() >= 0.0
        await self._execute(state["query_s"], self._unlocked if is_locked else None)
        if fleet.keeps_connection and call_own_api is not None:
            await call_own_api()
        if connection is not None:
            await give_back(connection)
        await asyncio.sleep(state["then_s"])
        if not fleet.keeps_connection and call_own_api is not None:
            await call_own_api()
