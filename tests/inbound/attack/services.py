"""An app behind a fair queue, on a clock that the test moves, with everything that it may hold in one tuple."""

from ezthrottle_provider import ASGIFairQueue, Provider
from ezthrottle_provider.testing import RecordingHook
from testsupport.inbound.asgi_calls import Exchange, MovingClock, hello, turns

__all__ = ["AT_REST", "Service"]

AT_REST = (0, 0, 0, 0)


class Service:
    """An app behind a fair queue with one slot, watched."""

    def __init__(self, app=hello, *, max_concurrent=1, **options):
        self.clock = MovingClock(100.0)
        self.provider = Provider(clock=self.clock, max_concurrent=max_concurrent, **options)
        self.app = ASGIFairQueue(app, provider=self.provider)
        self.seen = RecordingHook()
        self.provider.hooks.add(self.seen)
        self.pools = self.provider.runtime.gate.scheduler.pools

    async def get(self, path="/x", **options):
        return await Exchange(path, **options).through(self.app)

    @property
    def state(self):
        """(slots in use, requests waiting, requests without a slot, streams): all 0 when at rest."""
        provider = self.provider
        pools = self.provider.snapshot().pools
        running = sum(pool.in_flight for pool in pools)
        waiting = sum(pool.waiting for pool in pools)
        return running, waiting, sum(pool.streams for pool in pools), provider.runtime.streams.total()

    async def pass_time(self, seconds):
        self.clock.advance(seconds)
        self.provider.runtime.gate.ticks.tick()
        await turns()
