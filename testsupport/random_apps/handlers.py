"""What a request of a random app does. Each kind of route is a method of ``Request``."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random

import anyio.to_thread

from ezthrottle_provider import set_customer
from ezthrottle_provider.inbound.app_pools.statements import timed_async
from testsupport.inbound.asgi_calls import hello

_LOGIN_S = 0.002
_AUDIT_S = 0.002
_CHUNK_S = 0.005
_ROWS_PER_WORKER = 5

# A statement is a sleep, which is timed as the adapters time a real one.
_execute = timed_async(asyncio.sleep)


class Request:
    """One request. ``site`` has the pools. The same ``seed`` gives the same durations with and without us."""

    def __init__(self, site, customer, route, seed):
        self.site = site
        self.app = site.app
        self.customer = customer
        self.route = route
        self.random = Random(seed)
        self.task = None  # that outlives the request
        self._has_session = False  # the request keeps a connection, which its queries use
        self._after_response = None

    async def serve(self, scope, receive, send):
        async with AsyncExitStack() as cleanup:
            await self._log_in(scope, cleanup)
            await getattr(self, self.route.kind)()
        self._has_session = False

        await hello(scope, receive, send)
        if self._after_response is not None:
            await self._after_response()

    async def _log_in(self, scope, cleanup):
        async def open_session():
            await cleanup.enter_async_context(self.site.database.place(self.customer))
            self._has_session = True
            await _execute(_LOGIN_S)

        self._name_customer(scope, "before login")
        if self.app.login == "own session":
            await self._call(self._use, self.site.database, _LOGIN_S)
        elif self.app.login == "request's session":
            await self._call(open_session)
        self._name_customer(scope, "after login")

    def _name_customer(self, scope, when):
        if self.app.naming == when and self.site.has_middleware and self.customer:
            set_customer(scope, self.customer)

    # -- the kinds of routes

    async def query(self):
        await self._call(self._query)

    async def several_queries(self):
        for _ in range(3):
            await self._call(self._query)

    async def second_session(self):
        async def change():
            async with self._session():
                await _execute(self._duration_s())
                if self.random.random() < self.route.chance:
                    await self._use(self.site.database, _AUDIT_S)

        await self._call(change)

    async def gather(self):
        durations_s = [self._duration_s() for _ in range(self.route.width)]
        await _all_of(self._call(self._use, self.site.database, duration_s) for duration_s in durations_s)

    async def gather_beside_session(self):
        async with self._session():
            await _execute(_LOGIN_S)
            await self.gather()

    async def replica(self):
        await self._call(self._use, self.site.replica, self._duration_s())

    async def gpu(self):
        await self._call(self._use, self.site.gpu, self._duration_s())

    async def locked_checkout(self):
        async def change():
            async with self.site.lock:
                await self._query()

        await self._call(change)

    async def upstream_call(self):
        await self._call(self._query)
        await self._call(asyncio.sleep, 5 * self._duration_s())

    async def background_import(self):
        self._after_response = self._import_rows

    async def outliving_task(self):
        self.task = asyncio.create_task(self._import_rows())

    async def stream(self):
        """As Starlette iterates over a generator: each row takes a thread, and the connection stays in between."""
        async with AsyncExitStack() as generator:
            await self._call(generator.enter_async_context, self._session())
            for _ in range(self.route.width):
                await self._call(_execute, self._duration_s() / 10)
                await asyncio.sleep(_CHUNK_S)

    async def cached(self):
        is_miss = self.random.random() < min(0.5, self.route.chance)
        await (self._call(self._query) if is_miss else self._call(asyncio.sleep, 0.001))

    # -- their parts

    async def _import_rows(self):
        rows = [self._duration_s() for _ in range(_ROWS_PER_WORKER * self.route.width)]

        async def work():
            while rows:
                await self._call(self._use, self.site.database, rows.pop())

        await _all_of(work() for _ in range(self.route.width))

    async def _query(self):
        async with self._session():
            await _execute(self._duration_s())

    @asynccontextmanager
    async def _session(self):
        if self._has_session:
            yield
        else:
            async with self.site.database.place(self.customer):
                yield

    async def _use(self, pool, duration_s):
        async with pool.place(self.customer):
            await (asyncio.sleep if pool is self.site.gpu else _execute)(duration_s)

    async def _call(self, function, *arguments):
        """Run a dependency or a handler, in a thread if the app has ``def`` functions."""
        if self.app.uses_threads:
            async with self.site.threads.place(self.customer) as began:
                await anyio.to_thread.run_sync(_after, began, function, *arguments)
        else:
            await function(*arguments)

    def _duration_s(self):
        return self.route.query_s * self.random.lognormvariate(0.0, self.app.spread)


async def _after(began, function, *arguments):
    began()
    await function(*arguments)


async def _all_of(coroutines):
    """Like ``gather``, but leave no task running after an error."""
    for result in await asyncio.gather(*coroutines, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
