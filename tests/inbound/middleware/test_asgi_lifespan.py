"""Startup and shutdown of an ASGI app: config errors, servers that stop, and shared providers."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import anyio.lowlevel
import pytest
import uvicorn
from fastapi import FastAPI
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.responses import PlainTextResponse
from starlette.routing import Mount, Route
from starlette.testclient import TestClient

from ezthrottle_provider import ASGIFairQueue, ConfigError, Provider
from ezthrottle_provider.inbound.servers.detection import HostServer, find_server
from starlette_ezthrottle import FairQueueMiddleware
from tests.inbound.attack.services import AT_REST, Service
from testsupport.inbound.asgi_calls import Exchange, Handshake, Latch, hello, turns

pytestmark = pytest.mark.unit

SECRET = "hunter2-hunter2-hunter2"


class Lifespan:
    """The server's side of the lifespan protocol. ``start`` and ``stop`` return the app's reply."""

    def __init__(self, app: Any) -> None:
        self._inbox: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        self._outbox: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        scope = {"type": "lifespan", "asgi": {"version": "3.0", "spec_version": "2.0"}, "state": {}}
        self.task = asyncio.ensure_future(app(scope, self._inbox.get, self._outbox.put))

    async def start(self) -> dict[str, Any]:
        return await self._send_event("lifespan.startup")

    async def stop(self) -> dict[str, Any]:
        response = await self._send_event("lifespan.shutdown")
        await self.task
        return response

    async def _send_event(self, event: str) -> dict[str, Any]:
        await self._inbox.put({"type": event})
        return await asyncio.wait_for(self._outbox.get(), 5.0)


@asynccontextmanager
async def running(app: Any) -> AsyncIterator[None]:
    lifespan = Lifespan(app)
    assert "lifespan.startup.complete" == (await lifespan.start())["type"]
    yield
    assert "lifespan.shutdown.complete" == (await lifespan.stop())["type"]


# Config errors

CONFIG_ERRORS: list[tuple[dict[str, Any], str]] = [
    ({"max_concurent": 32}, "max_concurent"),
    ({"max_wait": "soon"}, "max_wait"),
    ({"config": "no/such/file.toml"}, "no/such/file.toml"),
    ({"resolve": "no.such.module:function"}, "resolve"),
    ({"identify": "no.such.module:function"}, "identify"),
    ({"cost": "json:no_such_function"}, "no_such_function"),
    ({"redis_url": "redis://localhost:1"}, "secret"),
    ({"provider": {"max_concurrent": 32}}, "provider"),
    ({"provider": Provider(), "max_wait": 3}, "provider"),
]


def starlette_app(options: dict[str, Any]) -> Any:
    return Starlette(middleware=[Middleware(FairQueueMiddleware, **options)])


def fastapi_app(options: dict[str, Any]) -> Any:
    app = FastAPI()
    app.add_middleware(ASGIFairQueue, **options)
    return app


def app_with_other_middleware(options: dict[str, Any]) -> Any:
    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, **options)

    @app.middleware("http")
    async def passes(request: Any, call_next: Any) -> Any:
        return await call_next(request)

    return app


@pytest.mark.parametrize("make", [starlette_app, fastapi_app, app_with_other_middleware])
@pytest.mark.parametrize(("options", "named"), CONFIG_ERRORS)
async def test_config_error_in_lazily_created_middleware_fails_startup(make, options, named) -> None:
    lifespan = Lifespan(make(options))
    response = await lifespan.start()
    assert "lifespan.startup.failed" == response["type"]
    assert named in response["message"]
    with pytest.raises((ConfigError, TypeError)):  # a test client reports it
        await lifespan.task


@pytest.mark.parametrize(("options", "named"), CONFIG_ERRORS)
async def test_config_error_in_a_wrapper_is_raised_by_its_constructor(options, named) -> None:
    with pytest.raises((ConfigError, TypeError), match=named.rpartition("/")[2]):
        ASGIFairQueue(hello, **options)


async def test_invalid_environment_variable_fails_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EZTHROTTLE_MAX_WAIT", "soon")
    response = await (lifespan := Lifespan(starlette_app({}))).start()
    assert "EZTHROTTLE_MAX_WAIT" in response["message"]
    with pytest.raises(ConfigError):
        await lifespan.task


@pytest.mark.parametrize("wrapped", [False, True])
async def test_config_error_in_a_mounted_app_fails_startup(wrapped: bool) -> None:
    inner = Starlette(routes=[Mount("/b", starlette_app({"max_concurent": 32}))])
    for routes, kind in (([Mount("/a", inner)], "failed"), ([Mount("/a", starlette_app({}))], "complete")):
        app = Starlette(routes=routes, middleware=[] if wrapped else [Middleware(FairQueueMiddleware)])
        lifespan = Lifespan(ASGIFairQueue(app) if wrapped else app)
        response = await lifespan.start()
        assert f"lifespan.startup.{kind}" == response["type"]
        if kind == "failed":
            assert "max_concurent" in response["message"]
            with pytest.raises(ConfigError):
                await lifespan.task
        else:
            await lifespan.stop()


async def test_config_error_without_lifespan_gives_500_with_keys_but_no_values() -> None:
    options = {"max_concurent": SECRET, "secret": SECRET, "customers": {"acme": {"tier": SECRET}}}
    for app in (starlette_app(options), Starlette(routes=[Mount("/x", starlette_app(options))])):
        for method in ("GET", "HEAD"):
            exchange = Exchange("/x/y", method=method)
            with pytest.raises(ConfigError, match="max_concurent"):  # which the server logs
                await exchange.through(app)
            assert (500, b"application/problem+json") == (exchange.status, exchange.headers[b"content-type"])
            if method == "HEAD":
                assert b"" == exchange.body
            else:
                assert "inbound.max_concurent" in json.loads(exchange.body)["detail"]
                assert SECRET.encode() not in exchange.body
                assert b"acme" not in exchange.body


async def test_config_error_rejects_websockets() -> None:
    for denial, kinds in (
        (True, ["websocket.http.response.start", "websocket.http.response.body"]),
        (False, ["websocket.close"]),
    ):
        handshake = Handshake(denial=denial)
        with pytest.raises(ConfigError):
            await handshake.through(starlette_app({"max_wait": -1}))
        assert kinds == handshake.types


def test_test_client_raises_the_config_error() -> None:
    app = starlette_app({"max_concurent": 32})
    with pytest.raises(ConfigError, match="max_concurent"), TestClient(app):
        pass
    with pytest.raises(ConfigError, match="max_concurent"):
        TestClient(app).get("/")


# Servers that stop


async def test_uvicorn_shutdown_and_grace_period_are_detected(tmp_path: Path) -> None:
    server = uvicorn.Server(uvicorn.Config(hello, timeout_graceful_shutdown=10))
    with server.capture_signals():
        found = find_server(None)
    assert found is not None
    assert found.is_stopping is not None
    stopping = [found.is_stopping()]  # before it listens
    async with await asyncio.start_unix_server(print, tmp_path / "web") as listening:
        server.servers = [listening]
        stopping.append(found.is_stopping())
    stopping.append(found.is_stopping())
    assert ([False, False, True], 10) == (stopping, found.grace_s)


@pytest.mark.parametrize(("stopping", "statuses"), [(True, [None, 503, 503]), (False, [None, None, None])])
async def test_cancelled_waiting_request_gets_503_only_during_shutdown(
    stopping: bool, statuses: list[int | None]
) -> None:
    service = Service(Latch())
    exchanges = [Exchange(), Exchange(), Exchange()]
    tasks = [exchange.start(service.app) for exchange in exchanges]
    await turns()
    service.provider.runtime.hosting.server = HostServer("daphne", None, is_stopping=lambda: stopping)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert statuses == [exchange.status for exchange in exchanges]
    assert all(b"retry-after" in exchange.headers for exchange in exchanges if exchange.status)
    assert AT_REST == service.state


async def test_shutdown_state_does_not_carry_over_to_the_next_server() -> None:
    latch = Latch()
    service = Service(latch)
    app = ASGIFairQueue(Starlette(), provider=service.provider)
    async with running(app):
        service.provider.runtime.hosting.server = HostServer("uvicorn", None, is_stopping=lambda: True)
    async with running(app):
        exchanges = [Exchange(), Exchange()]
        tasks = [exchange.start(service.app) for exchange in exchanges]
        await service.pass_time(1.0)
        latch.open()
        await asyncio.gather(*tasks)
    assert [200, 200] == [exchange.status for exchange in exchanges]


# A provider that several apps share


class AppHarness:
    """Apps on one provider with one slot, so that all but one request of a burst have to wait."""

    def __init__(self, **options: Any) -> None:
        self.provider = Provider(identify="ip", max_concurrent=1, **options)

    def app(self) -> Any:
        async def home(request: Any) -> PlainTextResponse:
            await anyio.lowlevel.checkpoint()
            return PlainTextResponse("ok")

        return ASGIFairQueue(Starlette(routes=[Route("/x", home)]), provider=self.provider)


async def burst(app: Any) -> list[int | None]:
    exchanges = await asyncio.gather(*(Exchange().through(app) for _ in range(4)))
    return [exchange.status for exchange in exchanges]


async def test_shared_provider_survives_the_shutdown_of_one_app() -> None:
    harness = AppHarness()
    public = harness.app()
    admin = harness.app()
    async with running(public):
        async with running(admin):
            assert [200] * 4 == await burst(public)
        assert [200] * 4 == await burst(public)
        async with running(admin):
            pass
        assert [200] * 4 == await burst(public)


async def test_requests_queue_after_shutdown_and_after_restart() -> None:
    harness = AppHarness()
    app = harness.app()
    for _ in range(2):
        async with running(app):
            assert [200] * 4 == await burst(app)
        assert [200] * 4 == await burst(app)


async def test_waiting_requests_survive_the_shutdown_of_another_app() -> None:
    harness = AppHarness()
    waiting = ASGIFairQueue(latch := Latch(), provider=harness.provider)
    async with running(harness.app()):
        exchanges = [Exchange(), Exchange()]
        tasks = [exchange.start(waiting) for exchange in exchanges]
        await turns()
    latch.open()
    await asyncio.gather(*tasks)
    assert [200, 200] == [exchange.status for exchange in exchanges]


async def test_usage_is_saved_when_the_last_app_ends_and_not_before(tmp_path: Any) -> None:
    harness = AppHarness(usage_db=str(tmp_path / "usage.db"), secret=SECRET)
    saved = []
    harness.provider.runtime.accounting.quotas.ledger.close = lambda: saved.append(1)  # type: ignore[method-assign]
    async with running(harness.app()):
        async with running(harness.app()):
            pass
        assert [] == saved
    assert [1] == saved


@pytest.mark.parametrize("how", ["raises", "returns"])
async def test_app_without_a_lifespan_keeps_no_provider_open(how: str) -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            await receive()
            if how == "raises":
                raise NotImplementedError
        else:
            await hello(scope, receive, send)

    harness = AppHarness()
    queue = ASGIFairQueue(app, provider=harness.provider)
    lifespan = Lifespan(queue)
    lifespan._inbox.put_nowait({"type": "lifespan.startup"})
    await asyncio.wait([lifespan.task])
    assert (how == "raises") == (lifespan.task.exception() is not None)
    assert [200] * 4 == await burst(queue)
    async with running(harness.app()):
        pass
    assert 0 == harness.provider.runtime.lifecycle._lifespans


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_nested_and_repeated_test_clients_share_a_provider(backend: Any) -> None:
    harness = AppHarness()
    app = harness.app()
    client = TestClient(app, backend=backend)
    for _ in range(2):
        with client:
            assert 200 == client.get("/x").status_code
            with TestClient(harness.app(), backend=backend) as other:
                assert 200 == other.get("/x").status_code
            assert 200 == client.get("/x").status_code
        assert 200 == client.get("/x").status_code
    asyncio.run(_burst_after(app))


async def _burst_after(app: Any) -> None:
    assert [200] * 4 == await burst(app)
