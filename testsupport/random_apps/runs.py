"""Runs an app under its traffic in virtual time, from the first second of its process."""

import asyncio
import logging
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, field, replace
from itertools import accumulate, count
from math import nan
from random import Random

import anyio.to_thread

from ezthrottle_provider import ASGIFairQueue, FairSemaphore
from testsupport.inbound.asgi_calls import Exchange, hello
from testsupport.virtual_time import VirtualLoop

from .handlers import Request
from .pools import TIMEOUT_ERRORS, open_pool, semaphore_functions, tasks_for_threads, without_adapters
from .shapes import App, Route

FLOODER = "flooder"
LONG_S = 0.5  # a place that is held for longer is held long

# Without us, the traffic lasts for this many places in all and this many requests a client, within these bounds.
_PLACES = 2_000
_REQUESTS = 15
_MIN_S = 1.0
_MAX_S = 150.0
_DRAIN_S = 600.0  # what has not ended this long after the traffic never will
_BEGIN_AT = 1_000.0
_STATUS_ROUTE = Route(kind="query", weight=0, query_s=0.001, width=0, chance=0.0)
_CRON_ROUTE = replace(_STATUS_ROUTE, query_s=0.2)


@dataclass(slots=True, kw_only=True)
class Run:
    """What became of the requests, other than those of a flooder. A task that outlives its request counts as one."""

    requests: dict[str, int] = field(default_factory=dict)  # that each client has sent
    clients_s: float = 0.0  # the time that all clients together have needed for them
    failed: int = 0
    stuck: int = 0
    slowest_s: float = 0.0  # until a response
    long_part: float = 0.0  # the largest part of a pool that one customer has wanted at once, to hold it long
    most_threads: int = 0
    warnings: list[str] = field(default_factory=list)


def run_app(app: App, database_url: str, bare: Run | None = None, **options) -> Run:
    """Run an app without the middleware. Given that ``bare`` run, send the same requests through the middleware."""
    adapters = without_adapters() if bare is None else nullcontext()
    with adapters, tasks_for_threads(), asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(_Site(app, bare, options).run(database_url))


class _Pool:
    """Records who wants the places of a pool."""

    def __init__(self, site, size, functions=None):
        self._site = site
        self._size = size
        self._functions = functions
        self._long_wishes = defaultdict(list)  # by customer: (when, +1 or -1)

    @asynccontextmanager
    async def place(self, customer):
        take, give_back = self._functions
        asked_at = self._site.clock()
        connection = await take()
        taken_at = self._site.clock()
        try:
            yield
        finally:
            self._record(customer, asked_at, taken_at)
            await give_back(connection)

    def _record(self, customer, asked_at, taken_at):
        now = self._site.clock()
        self._site.count_place()
        if customer and now - taken_at > LONG_S:
            self._long_wishes[customer] += [(asked_at, 1), (now, -1)]

    def long_part(self):
        peaks = [max(accumulate(change for _, change in sorted(wishes))) for wishes in self._long_wishes.values()]
        return max(peaks, default=0) / self._size


class _Threads(_Pool):
    running = 0
    most_running = 0

    @asynccontextmanager
    async def place(self, customer):
        """Yield a function to call when the thread begins."""
        asked_at = self._site.clock()
        taken_at = None

        def began():
            nonlocal taken_at
            taken_at = self._site.clock()
            self.running += 1
            self.most_running = max(self.most_running, self.running)

        try:
            yield began
        finally:
            if taken_at is not None:
                self.running -= 1
                self._record(customer, asked_at, taken_at)


class _Warnings(logging.Handler):
    def __init__(self, messages):
        super().__init__(logging.WARNING)
        self._messages = messages

    def emit(self, record):
        self._messages.append(record.getMessage())


class _Site:
    """An app with its pools and its clients."""

    def __init__(self, app, bare, options):
        self.app = app
        self.has_middleware = bare is not None
        self._options = options
        self._bare = bare
        self._run = Run()
        self._clients = app.customers * app.clients  # that still send
        self._places = 0
        self._sent = 0
        self._open = 0

    def clock(self):
        return self._loop.time() - _BEGIN_AT

    def count_place(self):
        self._places += 1

    async def run(self, database_url):
        self._loop = asyncio.get_running_loop()
        async with AsyncExitStack() as stack:
            await self._open_pools(stack, database_url)
            self._loop.now = _BEGIN_AT
            self._asgi = self._add_middleware(stack) if self.has_middleware else self._serve
            if self.app.has_listener:
                await stack.enter_async_context(self.database.place(None))
            await self._send_traffic()

        self._run.long_part = max(pool.long_part() for pool in (self.database, self.replica, self.gpu, self.threads))
        self._run.most_threads = self.threads.most_running
        return self._run

    async def _open_pools(self, stack, url):
        app = self.app

        async def database(is_used):
            pool = open_pool(app.library, url, app.pool_size, app.pool_timeout_s) if is_used else nullcontext()
            return _Pool(self, app.pool_size, await stack.enter_async_context(pool))

        self.database = await database(is_used=True)
        self.replica = await database(is_used=any(route.kind == "replica" for route in app.routes))
        semaphore = (FairSemaphore if self.has_middleware else asyncio.Semaphore)(app.gpu_size)
        self.gpu = _Pool(self, app.gpu_size, semaphore_functions(semaphore))
        self.lock = asyncio.Lock()

        limiter = anyio.to_thread.current_default_thread_limiter()
        limiter.total_tokens = app.thread_limit or limiter.total_tokens
        self.threads = _Threads(self, limiter.total_tokens)

    def _add_middleware(self, stack):
        log = logging.getLogger("ezthrottle_provider")
        warnings = _Warnings(self._run.warnings)
        log.addHandler(warnings)
        stack.callback(log.removeHandler, warnings)

        trust_keys = self.app.naming == "trusted keys"
        queue = ASGIFairQueue(self._serve, clock=self._loop.time, trust_keys=trust_keys, **self._options)
        # The real CPU time says nothing about a virtual second.
        queue.provider.runtime.cpu_s = lambda: nan
        stack.callback(queue.provider.close)
        return queue

    async def _serve(self, scope, receive, send):
        request = scope["state"]["request"]
        if scope["path"] == "/health":
            await request.query()
            await hello(scope, receive, send)
        else:
            await request.serve(scope, receive, send)

    # -- the traffic

    async def _send_traffic(self):
        app = self.app
        customers = [f"customer-{number}" for number in range(app.customers)]
        senders = [self._client(customer, number) for customer in customers for number in range(app.clients)]
        senders += [self._client(FLOODER, number) for number in range(app.flood_clients)]
        if app.has_probe:
            senders.append(self._every(1.0, lambda: self._send(None, "/health", _STATUS_ROUTE, 0)))
        if app.has_monitor:
            senders.append(self._every(2.0, lambda: self._send(None, "/status", _STATUS_ROUTE, 0)))
        if app.has_cron_job:
            senders.append(self._every(1.0, lambda: self._count(Request(self, None, _CRON_ROUTE, 0).query())))

        tasks = [asyncio.create_task(sender) for sender in senders]
        _, unfinished = await asyncio.wait(tasks, timeout=_MAX_S + _DRAIN_S)
        self._run.stuck = self._open
        for task in unfinished:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    async def _every(self, interval_s, action):
        """Like a scheduler, it does not wait for the action before."""
        async with asyncio.TaskGroup() as tasks:
            while self._clients:
                tasks.create_task(action())
                await asyncio.sleep(interval_s)

    async def _client(self, customer, number):
        """Send one request after the other. A second import waits until the first has ended."""
        app = self.app
        name = f"{app.seed} {customer} {number}"
        random = Random(name)
        weights = [route.weight for route in app.routes]
        outliving = None

        await asyncio.sleep(random.random() * (app.think_s + 0.01))
        for serial in count():
            [index] = random.choices(range(len(weights)), weights)
            route = app.routes[index]
            if outliving is not None and route.kind == "outliving_task":
                await outliving
            if self._is_done(customer, name, serial):
                break

            self._sent += customer != FLOODER
            request = await self._send(customer, f"/{route.kind}/{'abcde'[index]}", route, f"{name} {serial}")
            if request.task is not None:
                outliving = asyncio.create_task(self._count(request.task, customer))
            # A client needs a moment even if it does not think.
            await asyncio.sleep(0.001 + app.think_s * random.expovariate(1.0))
        if outliving is not None:
            await outliving

        if customer != FLOODER:
            self._clients -= 1
            self._run.requests[name] = serial
            self._run.clients_s += self.clock()

    def _is_done(self, customer, client, sent):
        if customer == FLOODER:
            return not self._clients
        if self._bare is not None and client in self._bare.requests:
            return sent >= self._bare.requests[client]
        is_enough = self._places >= _PLACES and self._sent >= _REQUESTS * self.app.customers * self.app.clients
        return self.clock() >= (_MIN_S if is_enough else _MAX_S)

    async def _send(self, customer, path, route, seed):
        request = Request(self, customer, route, seed)
        exchange = Exchange(path, key=customer and customer.encode(), state={"request": request})
        sent_at = self.clock()

        async def send(message):
            await exchange.send(message)
            if customer != FLOODER:
                self._run.slowest_s = max(self._run.slowest_s, self.clock() - sent_at)

        async def exchange_messages():
            await self._asgi(exchange.scope, exchange.receive, send)
            if exchange.status != 200:
                raise _RejectedError

        # Each request has a task of its own, as on a server.
        if not await self._count(asyncio.create_task(exchange_messages()), customer):
            await asyncio.sleep(1.0)
        return request

    async def _count(self, work, customer=None):
        """Wait for a request or a task, and record its outcome. Return whether it has succeeded."""
        is_counted = customer != FLOODER
        self._open += is_counted
        try:
            await work
        except (*TIMEOUT_ERRORS, _RejectedError):
            self._run.failed += is_counted
            return False
        finally:
            self._open -= is_counted
        return True


class _RejectedError(Exception):
    pass
