"""An app on a fake clock, whose requests keep their permit of a ``FairSemaphore`` until they are released."""

import asyncio
from typing import Any, Self

from ezthrottle_provider import ASGIFairQueue, FairSemaphore, set_customer
from ezthrottle_provider.dashboard.local_source import View
from ezthrottle_provider.dashboard.runtime_source import source_of
from ezthrottle_provider.testing import FakeClock
from testsupport.inbound.asgi_calls import Exchange, hello, turns


class PooledApp:
    """A request names the customer in its key, and then asks for as many permits as its path says: ``/2``."""

    def __init__(self, *, size: int, **options: Any) -> None:
        self.clock = FakeClock(1000.0)
        self._app = ASGIFairQueue(self._handle, clock=self.clock, **options)
        self.provider = self._app.provider
        self._pool = FairSemaphore(size, name="database")
        self._released = asyncio.Event()
        self._requests: list[asyncio.Future[Any]] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *details: object) -> None:
        await self.release()

    async def send(self, customer: str, requests: int = 1, *, permits: int = 1) -> None:
        """Start requests. The key "nobody" names no customer."""
        for _ in range(requests):
            self._requests.append(Exchange(f"/{permits}", key=customer.encode()).start(self._app))
            await turns()

    async def release(self) -> None:
        """Let all requests end. Later ones keep their permits again."""
        self._released.set()
        await asyncio.gather(*self._requests)
        self._released.clear()

    def view_after(self, seconds: int) -> View:
        """Return what the dashboard shows after this many samples."""
        source = source_of(self.provider.runtime)
        for _ in range(seconds):
            source.view()
            self.clock.advance(1.0)
        return source.view()

    async def _handle(self, scope: Any, receive: Any, send: Any) -> None:
        key = dict(scope["headers"])[b"x-api-key"].decode()
        if key != "nobody":
            set_customer(scope, key)
        await asyncio.gather(*(self._hold() for _ in range(int(scope["path"][1:]))))
        await hello(scope, receive, send)

    async def _hold(self) -> None:
        async with self._pool:
            await self._released.wait()
