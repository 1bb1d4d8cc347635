"""The ASGI wrapper on both event loops that servers and tests run: asyncio and Trio."""

from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import anyio
import httpx
import pytest
from anyio.lowlevel import checkpoint
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse, StreamingResponse
from starlette.routing import Route
from starlette.testclient import TestClient

from ezthrottle_provider import ASGIFairQueue, Customer, Provider
from ezthrottle_provider.instrumentation import LimiterFailed, ResolverFailed, SlowReader
from ezthrottle_provider.testing import RecordingHook
from testsupport.inbound.asgi_calls import MovingClock, hello

pytestmark = pytest.mark.unit

BACKENDS = ["asyncio", "trio"]


@pytest.fixture(params=BACKENDS)
def run(request: pytest.FixtureRequest) -> Callable[[Callable[[], Awaitable[None]]], None]:
    """Run an async function on one of the loops."""
    return partial(anyio.run, backend=request.param)


class AppHarness:
    """An app behind a queue with one slot, on a clock that the test moves."""

    def __init__(self, app: Any = hello, **options: Any) -> None:
        self.clock = MovingClock(100.0)
        self.provider = Provider(clock=self.clock, **{"max_concurrent": 1, **options})
        self.app = ASGIFairQueue(app, provider=self.provider)
        self.seen = RecordingHook()
        self.provider.hooks.add(self.seen)

    @property
    def state(self) -> tuple[int, int]:
        (pool,) = self.provider.snapshot().pools
        return pool.in_flight, pool.waiting

    async def pass_time(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.provider.runtime.gate.ticks.tick()
        await turns()


class Call:
    """One request; a client that reads nothing keeps each ``send`` waiting until ``read`` is set."""

    def __init__(self, *body: bytes, key: bytes = b"k", method: str = "POST", reads: bool = True) -> None:
        self.sent: list[Any] = []
        self.gone = anyio.Event()
        self.read = anyio.Event()
        if reads:
            self.read.set()
        self._body = deque(body or (b"",))
        self.scope = {
            "type": "http",
            "method": method,
            "path": "/x",
            "query_string": b"",
            "headers": [(b"x-api-key", key)],
            "client": ("203.0.113.9", 50_000),
        }

    async def receive(self) -> dict[str, Any]:
        if self._body:
            part = self._body.popleft()
            return {"type": "http.request", "body": part, "more_body": bool(self._body)}
        await self.gone.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Any) -> None:
        await self.read.wait()
        self.sent.append(message)

    async def through(self, app: Any) -> None:
        await app(self.scope, self.receive, self.send)

    @property
    def response(self) -> tuple[int | None, bytes]:
        status = self.sent[0]["status"] if self.sent else None
        return status, b"".join(message.get("body", b"") for message in self.sent)


async def turns(number: int = 20) -> None:
    for _ in range(number):
        await checkpoint()


def test_requests_wait_for_a_slot_and_are_served_in_turn(run: Any) -> None:
    async def main() -> None:
        opened = anyio.Event()
        inside = []

        async def app(scope: Any, receive: Any, send: Any) -> None:
            inside.append(scope)
            await opened.wait()
            await hello(scope, receive, send)

        harness = AppHarness(app)
        calls = [Call() for _ in range(3)]
        async with anyio.create_task_group() as tasks:
            for call in calls:
                tasks.start_soon(call.through, harness.app)
            await turns()
            assert (1, 2) == harness.state
            opened.set()
        assert [(200, b"hello")] * 3 == [call.response for call in calls]
        assert (0, 0) == harness.state
        assert [] == harness.seen.of(LimiterFailed)

    run(main)


def test_cancelled_waiting_request_leaves_the_queue(run: Any) -> None:
    async def main() -> None:
        opened = anyio.Event()

        async def app(scope: Any, receive: Any, send: Any) -> None:
            await opened.wait()
            await hello(scope, receive, send)

        harness = AppHarness(app)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(Call().through, harness.app)
            await turns()
            with anyio.move_on_after(0.01):
                await Call().through(harness.app)
            assert (1, 0) == harness.state
            opened.set()

    run(main)


def test_max_wait_expires_on_an_idle_event_loop(run: Any) -> None:
    async def main() -> None:
        async def app(scope: Any, receive: Any, send: Any) -> None:
            await opened.wait()
            await hello(scope, receive, send)

        opened = anyio.Event()
        late = Call()
        queue = ASGIFairQueue(app, max_concurrent=1, max_wait=0.05)  # on the real clock: the loop's timer counts
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(Call().through, queue)
            await turns()
            with anyio.fail_after(5):
                await late.through(queue)
            opened.set()
        assert 429 == late.response[0]

    run(main)


@pytest.mark.parametrize("size", [1, 100_000])
def test_long_and_large_bodies_arrive_whole(run: Any, size: int) -> None:
    async def main() -> None:
        async def app(scope: Any, receive: Any, send: Any) -> None:
            while (await receive())["more_body"]:
                pass
            await StreamingResponse(iter([b"x" * size] * 5))(scope, receive, send)

        harness = AppHarness(app)
        call = Call(b"a" * size, b"b")
        call.scope["asgi"] = {"spec_version": "2.4"}
        with anyio.fail_after(5):
            await call.through(harness.app)
        assert (200, b"x" * size * 5) == call.response
        assert (0, 0) == harness.state

    run(main)


def test_stalled_upload_that_blocks_others_is_closed(run: Any) -> None:
    async def main() -> None:
        async def app(scope: Any, receive: Any, send: Any) -> None:
            ends.append((await receive())["type"])
            if scope["method"] == "GET":
                await hello(scope, receive, send)

        class Never(Call):
            async def receive(self) -> dict[str, Any]:
                await anyio.sleep_forever()
                return {}

        ends: list[str] = []
        harness = AppHarness(app, trust_keys=True)
        uploads = [Never(), Never()]
        other = Call(key=b"other", method="GET")
        async with anyio.create_task_group() as tasks:
            for upload in uploads:
                tasks.start_soon(upload.through, harness.app)
                await harness.pass_time(1.0)
            tasks.start_soon(other.through, harness.app)
            with anyio.fail_after(5):
                while not other.sent:  # once one is closed, only the loops take their time
                    await harness.pass_time(0.0 if harness.seen.of(SlowReader) else 0.1)
            assert ["http.disconnect", "http.request"] == ends
            assert [408, None] == [upload.sent[0]["status"] if upload.sent else None for upload in uploads]
            assert [True] == [event.closed for event in harness.seen.of(SlowReader)]
            tasks.cancel_scope.cancel()
        assert (0, 0) == harness.state

    run(main)


@pytest.mark.parametrize("kind", ["async", "sync"])
def test_resolve_finds_the_customer(run: Any, kind: str) -> None:
    async def customer(key: str) -> Customer:
        await checkpoint()  # on the loop of the app, whose connections it may use
        return Customer("anna")

    async def main() -> None:
        resolve = customer if kind == "async" else lambda key: Customer("anna")
        harness = AppHarness(resolve=resolve)
        await Call().through(harness.app)
        assert [] == harness.seen.of(ResolverFailed)
        assert ["id:anna"] == [known.customer for known in harness.provider.snapshot().pools[0].customers]

    run(main)


def test_hanging_resolver_times_out_and_the_request_is_served(run: Any) -> None:
    async def main() -> None:
        async def customer(key: str) -> None:
            await anyio.sleep_forever()

        queue = ASGIFairQueue(hello, resolve=customer, max_wait=0.05)
        queue.provider.runtime.identity.directory.resolver._lookups.timeout_s = 0.02  # type: ignore[union-attr]
        call = Call()
        with anyio.fail_after(5):
            await call.through(queue)
        assert 200 == call.response[0]

    run(main)


def test_provider_works_across_successive_event_loops() -> None:
    async def home(request: Any) -> PlainTextResponse:
        await checkpoint()
        return PlainTextResponse("x" * 100_000)

    app = ASGIFairQueue(Starlette(routes=[Route("/", home)]), max_concurrent=1)

    async def burst() -> None:
        async def get() -> None:
            statuses.append((await client.get("/")).status_code)

        statuses: list[int] = []
        transport = httpx.ASGITransport(app)
        async with (
            httpx.AsyncClient(transport=transport, base_url="http://x") as client,
            anyio.create_task_group() as tasks,
        ):
            for _ in range(5):
                tasks.start_soon(get)
        assert [200] * 5 == statuses

    for backend in BACKENDS * 2:
        anyio.run(burst, backend=backend)
        with TestClient(app, backend=backend) as client:  # type: ignore[arg-type]
            assert 200 == client.get("/").status_code
