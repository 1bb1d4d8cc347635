"""An event loop is stalled only while it serves requests. Its app may block it to start up and to shut down."""

from contextlib import asynccontextmanager

import anyio
import pytest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route
from starlette.testclient import TestClient

from ezthrottle_provider import ASGIFairQueue, Provider
from ezthrottle_provider.inbound.servers.detection import HostServer
from ezthrottle_provider.loops import running_loop
from ezthrottle_provider.testing import FakeClock

pytestmark = pytest.mark.parametrize("backend", ["asyncio", "trio"])

BLOCKED_S = 30.0


class Site:
    """An app that blocks its loop at one point, by a fake clock."""

    def __init__(self, blocks_at):
        self.blocks_at = blocks_at
        self.clock = FakeClock(100.0)
        self.provider = Provider(clock=self.clock)
        self.lags_s = []  # as a thread sees it during the block, and as the next tick does
        inner = Starlette(routes=[Route("/", self.handle)], lifespan=self.lifespan)
        self.queue = ASGIFairQueue(inner, provider=self.provider)

    async def reach(self, point):
        if point != self.blocks_at:
            return
        gate = self.provider.runtime.gate
        ticker = gate.loops.tickers[running_loop()]
        gate.tick_by(self.clock())
        self.clock.advance(BLOCKED_S)
        self.lags_s.append(ticker.overdue_s(self.clock()))

        while ticker.overdue_s(self.clock()) or not self.provider.runtime.monitor.samples():  # noqa: ASYNC110 - for the tick
            await anyio.sleep(0.001)
        await anyio.sleep(0.001)
        self.lags_s.append(max(sample.loop_lag_s for sample in self.provider.runtime.monitor.samples()))

    async def handle(self, request):
        await self.reach("request")
        return Response()

    @asynccontextmanager
    async def lifespan(self, app):
        await self.reach("startup")
        if self.blocks_at == "startup after a warm-up":
            await self.warm_up()
            await self.reach("startup after a warm-up")
        yield
        await self.reach("shutdown")

    async def warm_up(self):
        scope = {"type": "http", "method": "GET", "path": "/", "headers": [], "query_string": b""}
        await self.queue(scope, anyio.sleep_forever, lambda message: anyio.sleep(0.001))

    async def __call__(self, scope, receive, send):
        """This is an outer app, with work of its own."""

        async def send_later(message):
            await self.reach("outside, after " + message["type"])
            await send(message)

        await self.queue(scope, receive, send_later)


@pytest.mark.parametrize(
    "point",
    [
        "startup",
        "startup after a warm-up",
        "outside, after lifespan.startup.complete",
        "shutdown",
        "outside, after lifespan.shutdown.complete",
    ],
)
def test_work_at_startup_or_shutdown_is_no_lag(backend, point):
    site = Site(point)
    with TestClient(site, backend=backend) as client:
        client.get("/")
    assert [0.0, 0.0] == site.lags_s


@pytest.mark.parametrize(("is_stopping", "lag_s"), [(True, 0.0), (False, BLOCKED_S)], ids=["stopping", "control"])
def test_work_in_a_server_that_stops_is_no_lag_without_a_lifespan_event(backend, is_stopping, lag_s):
    site = Site("between requests")
    with TestClient(site, backend=backend) as client:
        client.get("/")
        site.provider.runtime.hosting.server = HostServer("uvicorn", None, is_stopping=lambda: is_stopping)
        client.portal.call(site.reach, "between requests")
    assert [lag_s, lag_s] == site.lags_s


def test_control_work_in_the_first_request_is_a_stall(backend):
    site = Site("request")
    with TestClient(site, backend=backend) as client:
        client.get("/")
    assert [BLOCKED_S, BLOCKED_S] == site.lags_s
    assert "blocked" in {finding.kind for finding in site.provider.runtime.monitor.findings}
