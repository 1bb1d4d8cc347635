"""A limit covers what a dependency with ``yield`` has lent a request. Other work after the response holds no slot.

The time is virtual.
"""

import asyncio
from contextlib import closing
from contextvars import Context

import flask
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException, Response
from fastapi.responses import StreamingResponse
from starlette.middleware.base import BaseHTTPMiddleware

from ezthrottle_provider import Provider
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware, policy
from testsupport.inbound.asgi_calls import Exchange
from testsupport.virtual_time import VirtualLoop

LIMIT = 2
REQUESTS = 6
CLEANUP_S = 1.0
LONG_S = 100.0
LARGE = b"x" * 100_000

LIMITS = {
    "fixed": {"max_concurrent": LIMIT},
    "range": {"max_concurrent": f"{LIMIT}-{LIMIT}"},
    "total": {"max_concurrent_total": LIMIT},
    "tier": {"tiers": {"default": {"max_concurrent": LIMIT}}},
    "shared tier": {"tiers": {"default": {"shared_queue": True, "max_concurrent_total": LIMIT}}},
    "route pool": {"pools": {"db": {"max_concurrent": LIMIT}}, "routes": [{"path": "/*", "pool": "db"}]},
}
ORDERS = ["queue", "queue http", "http queue", "http http queue http http"]  # the outermost first
every_order = pytest.mark.parametrize("order", ORDERS)


async def pass_on(request, call_next):
    response = await call_next(request)
    await asyncio.sleep(0.005)
    return response


async def work():
    await asyncio.sleep(LONG_S)


async def chunks():
    for _ in range(3):
        yield b"row"


class WorkingResponse(Response):
    async def __call__(self, scope, receive, send):
        await super().__call__(scope, receive, send)
        await work()


class WorkingMiddleware:
    def __init__(self, app):
        self.app = app

    async def __call__(self, scope, receive, send):
        await self.app(scope, receive, send)
        await work()


class SlowReader(Exchange):
    async def send(self, message):
        await super().send(message)
        if message["type"] == "http.response.body" and not message.get("more_body"):
            await work()


class Shop:
    """Each route has a connection, which takes ``CLEANUP_S`` to come back."""

    def __init__(self, order="queue", limits=LIMITS["fixed"], scope="request"):
        self.order = order
        self.limits = limits
        self.in_use = 0
        self.most_in_use = 0
        self.started_at = []
        self.app = FastAPI(dependencies=[Depends(self.session, scope=scope)])
        self.add_routes(self.app)

    async def connection(self):
        self.started_at.append(asyncio.get_running_loop().time())
        self.in_use += 1
        self.most_in_use = max(self.most_in_use, self.in_use)
        try:
            yield
        finally:
            await asyncio.sleep(CLEANUP_S)
            self.in_use -= 1

    @property
    def session(self):
        async def session(connection=Depends(self.connection, scope="request")):  # noqa: B008
            yield
            await asyncio.sleep(0.01)

        return session

    def add_routes(self, app):
        def add(path, respond, *dependencies):
            async def view(tasks: BackgroundTasks):
                return respond(tasks)

            app.get(path, dependencies=[Depends(one) for one in dependencies])(view)

        def fail(error):
            raise error

        async def fails_at_start():
            fail(HTTPException(403))
            yield

        async def fails_at_end():
            yield
            fail(LookupError())

        add("/small", lambda tasks: None)
        add("/large", lambda tasks: Response(LARGE))
        add("/stream", lambda tasks: StreamingResponse(chunks()))
        add("/missing", lambda tasks: fail(HTTPException(404)))
        add("/broken", lambda tasks: fail(LookupError()))
        add("/forbidden", lambda tasks: None, fails_at_start)
        add("/failed-commit", lambda tasks: None, fails_at_end)
        add("/task", lambda tasks: tasks.add_task(work))
        add("/own-task", lambda tasks: Response(background=work))
        add("/own-response", lambda tasks: WorkingResponse())
        add("/events", lambda tasks: StreamingResponse(chunks()), policy(hold="first-byte"))
        add("/one-event", lambda tasks: Response(b"event"), policy(hold="first-byte"))

    def serve(self, path, client=Exchange):
        """Send all requests at once, and return when the last of them has started."""
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            provider = Provider(clock=runner.get_loop().time, trust_keys=True, max_wait=600, **self.limits)
            for name in reversed(self.order.split()):
                if name == "queue":
                    self.app.add_middleware(FairQueueMiddleware, provider=provider)
                elif name == "http":
                    self.app.add_middleware(BaseHTTPMiddleware, dispatch=pass_on)
                else:
                    self.app.add_middleware(WorkingMiddleware)
            with closing(provider):
                runner.run(self.send_all(path, client))
                assert 0 == sum(pool.in_flight for pool in provider.snapshot().pools)

        assert REQUESTS == len(self.started_at)
        return max(self.started_at)

    async def send_all(self, path, client):
        requests = [client(path, key=b"key").through(self.app) for _ in range(REQUESTS)]
        for result in await asyncio.gather(*requests, return_exceptions=True):
            assert isinstance(result, Exchange | LookupError)


@every_order
@pytest.mark.parametrize("path", ["/small", "/large", "/stream", "/missing", "/broken", "/forbidden", "/failed-commit"])
def test_no_more_requests_than_the_limit_hold_what_a_dependency_lends(order, path):
    shop = Shop(order)
    shop.serve(path)
    assert LIMIT == shop.most_in_use


@pytest.mark.parametrize("scope", ["request", "function"])
@pytest.mark.parametrize("limit", LIMITS)
def test_each_kind_of_limit_covers_dependencies(limit, scope):
    shop = Shop(limits=LIMITS[limit], scope=scope)
    shop.serve("/small")
    assert LIMIT == shop.most_in_use


def test_control_without_a_limit_all_requests_hold_a_connection():
    shop = Shop(limits={})
    shop.serve("/small")
    assert REQUESTS == shop.most_in_use


async def test_without_a_limit_the_slot_is_free_while_dependencies_end():
    provider = Provider()
    in_flight = []

    async def session():
        yield
        in_flight.append(provider.snapshot().pools[0].in_flight)

    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, provider=provider)
    app.get("/x", dependencies=[Depends(session)])(lambda: None)
    await Exchange().through(app)
    assert [0] == in_flight


@pytest.mark.parametrize("path", ["/task", "/events", "/one-event"])
def test_background_tasks_and_declared_streams_free_the_slot_at_once(path):
    assert Shop().serve(path) < 0.01


@every_order
@pytest.mark.parametrize("path", ["/task", "/own-task", "/own-response", "/events"])
def test_work_between_the_response_and_the_end_of_the_dependencies_holds_no_slot(order, path):
    assert Shop(order).serve(path) < CLEANUP_S / 2


@pytest.mark.parametrize("order", ["queue working", "working queue"])
def test_work_of_middleware_after_the_dependencies_holds_no_slot(order):
    shop = Shop(order)
    assert shop.serve("/small") < LONG_S
    assert LIMIT == shop.most_in_use


@every_order
@pytest.mark.parametrize("path", ["/small", "/large", "/stream"])
def test_a_slow_client_holds_no_slot(order, path):
    assert Shop(order).serve(path, SlowReader) < LONG_S / 10


def test_a_busy_event_loop_does_not_free_the_slot_early():
    async def block_the_loop():
        while True:
            asyncio.get_running_loop().now += 0.05
            await asyncio.sleep(0)

    class BusyShop(Shop):
        async def send_all(self, path, client):
            blocker = asyncio.create_task(block_the_loop())
            await super().send_all(path, client)
            blocker.cancel()

    shop = BusyShop("queue http http")
    shop.serve("/small")
    assert LIMIT == shop.most_in_use


@pytest.mark.slow
async def test_litestar_ends_its_dependencies_within_the_slot():
    pytest.importorskip("litestar")
    from litestar import Litestar, get
    from litestar.di import NamedDependency, Provide

    provider = Provider(max_concurrent=1)
    in_flight = []

    async def session():
        yield 1
        in_flight.append(provider.snapshot().pools[0].in_flight)

    @get("/x", dependencies={"session": Provide(session)})
    async def view(session: NamedDependency[int]) -> None:
        pass

    await Exchange().through(FairQueueMiddleware(Litestar([view], logging_config=None), provider=provider))
    assert [1] == in_flight


@pytest.mark.parametrize(
    "respond", [lambda: "row", lambda: flask.stream_with_context(row for row in "rows")], ids=["small", "stream"]
)
def test_flask_tears_a_request_down_within_the_slot(respond):
    provider = Provider(max_concurrent=1)
    in_flight = []
    app = flask.Flask(__name__)
    FairQueue(app, provider=provider)
    app.get("/x")(respond)
    app.teardown_appcontext(lambda error: in_flight.append(provider.snapshot().pools[0].in_flight))

    Context().run(app.test_client().get, "/x", buffered=True)
    assert {1} == set(in_flight)
