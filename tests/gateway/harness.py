"""A gateway on a real uvicorn, in front of upstreams that record what reaches them."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import uvicorn
from aiohttp import web

from ezthrottle_provider.gateway.app import Gateway
from ezthrottle_provider.gateway.proxy import ReverseProxy
from ezthrottle_provider.gateway.server import make_server
from ezthrottle_provider.gateway.upstreams import Upstream
from testsupport.helpers import soon

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
LLAMA = {"/props": {"total_slots": 4}}
OLLAMA = {"/v1/models": {"object": "list", "data": None}}


async def echo(request: web.BaseRequest) -> web.StreamResponse:
    return web.Response(body=await request.content.read())


async def hang(request: web.BaseRequest) -> web.StreamResponse:
    if request.path == "/stream":
        await (response := web.StreamResponse()).prepare(request)
        await response.write(b"first")
    return await asyncio.Future()


@dataclass
class RecordingUpstream:
    """An upstream. ``probe_responses`` has its responses to the gateway's probes, which are not recorded."""

    handler: Handler
    probe_responses: dict[str, Any] | None  # None: the handler answers these too
    url: str = ""
    requests: list[web.BaseRequest] = field(default_factory=list)
    running: int = 0

    async def __call__(self, request: web.BaseRequest) -> web.StreamResponse:
        is_probe = "x-forwarded-for" not in request.headers and request.path in ("/props", "/v1/models", "/api/version")
        if is_probe and self.probe_responses is not None:
            return web.json_response(self.probe_responses.get(request.path))
        self.requests.append(request)
        self.running += 1
        try:
            return await self.handler(request)
        finally:
            self.running -= 1

    @property
    def headers(self) -> dict[bytes, bytes]:
        return dict(self.requests[-1].raw_headers)


@dataclass
class RunningGateway:
    """A gateway, and clients for it."""

    app: Gateway
    config: uvicorn.Config
    port: int
    client: aiohttp.ClientSession

    async def raw(self, request: bytes) -> bytes:
        """Send these bytes, and return all that comes until the connection ends."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        try:
            writer.write(request)
            return await reader.read()
        except ConnectionError:
            return b""
        finally:
            writer.transport.abort()

    async def status(self, target: str, *headers: str, method: str = "GET", body: bytes = b"") -> int:
        lines = [f"{method} {target} HTTP/1.1", "Host: localhost", "Connection: close", *headers, "", ""]
        return int((await self.raw("\r\n".join(lines).encode("latin-1") + body))[9:12] or 0)

    async def problem(self, method: str, path: str, **options: Any) -> tuple[int, str]:
        async with self.client.request(method, path, **options) as response:
            return response.status, json.loads(await response.read())["detail"]

    @property
    def pool(self) -> Any:
        return self.app.provider.runtime.gate.scheduler.pools["default"]


@dataclass
class GatewayHarness:
    """Starts upstreams and gateways, which run until the test ends."""

    stack: AsyncExitStack

    async def upstream(
        self, handler: Handler = echo, probe_responses: dict[str, Any] | None = None, port: int = 0
    ) -> RecordingUpstream:
        recorder = RecordingUpstream(handler, probe_responses or {})
        runner = web.ServerRunner(web.Server(recorder, handler_cancellation=True), shutdown_timeout=0.01)
        await runner.setup()
        self.stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", port).start()
        recorder.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        return recorder

    async def gateway(self, *urls: str, config: Any = None, timeout_s: float = 60, **options: Any) -> RunningGateway:
        max_body = options.pop("max_body", 2**20)
        preserves_host = options.pop("preserves_host", False)
        proxy = ReverseProxy([Upstream(url) for url in urls], timeout_s, max_body, preserves_host=preserves_host)
        await self.stack.enter_async_context(aclosing(proxy))
        app = Gateway(proxy, config or {}, **{"slots": 0, "keys": None, "user_header": "", **options})
        await app.probe()
        server = make_server(app, "127.0.0.1", 0)
        server.config.load()
        server.lifespan = server.config.lifespan_class(server.config)
        await server.startup()  # ``serve`` would take the signals, and need 0.2 s to stop

        async def stop() -> None:
            server.servers[0].close()
            for connection in list(server.server_state.connections):
                connection.transport.abort()
            await soon(lambda: not server.server_state.tasks)
            await server.lifespan.shutdown()

        self.stack.push_async_callback(stop)
        port = server.servers[0].sockets[0].getsockname()[1]
        client = await self.stack.enter_async_context(aiohttp.ClientSession(f"http://127.0.0.1:{port}"))
        return RunningGateway(app, server.config, port, client)
