"""The slots are those of the upstreams: for each server and each Ollama model, and only while it is well."""

import asyncio
from dataclasses import dataclass, field
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider.gateway.health import RETRY_AFTER_S, Health
from ezthrottle_provider.gateway.slots import MAX_MODELS
from ezthrottle_provider.gateway.upstreams import shared_name
from ezthrottle_provider.keys.keyring import Keyring
from testsupport.helpers import soon
from testsupport.redis_servers import RedisServer

from .harness import GatewayHarness, RunningGateway

LLAMA = {"/props": {"total_slots": 4}}


def ollama(*models: str) -> dict[str, Any]:
    listing = {"object": "list", "data": [{"id": f"{name}:latest"} for name in models]}
    return {"/v1/models": listing, "/api/version": {"version": "0.24.0"}}


@dataclass
class Server:
    """Answers with the ``status`` of a request, and holds one without it until ``go`` is set."""

    pages: dict[str, Any]
    url: str = ""
    is_loading: bool = False
    is_broken: bool = False  # only for inference
    held: int = 0
    go: asyncio.Event = field(default_factory=asyncio.Event)

    async def __call__(self, request: web.BaseRequest) -> web.StreamResponse:
        if self.is_loading:
            return web.Response(status=503)
        if request.method == "GET":
            return web.json_response(self.pages.get(request.path))
        body = await request.json()
        if "status" in body:
            return web.Response(status=500 if self.is_broken else body["status"])
        self.held += 1
        await self.go.wait()
        return web.Response()


async def serve(harness: GatewayHarness, pages: dict[str, Any]) -> Server:
    server = Server(pages)
    upstream = await harness.upstream(server)
    upstream.probe_responses = None
    server.url = upstream.url
    return server


@dataclass
class Client:
    harness: GatewayHarness
    gateway: RunningGateway

    async def ask(self, user: str, path: str = "/v1/completions", **body: Any) -> int:
        async with self.gateway.client.post(path, json=body, headers={"X-User": user}) as response:
            return response.status

    def hold(self, *users: str, **body: Any) -> None:
        for user in users:
            self.harness.stack.callback(asyncio.create_task(self.ask(user, **body)).cancel)

    @property
    def waiting(self) -> int:
        return self.gateway.app.provider.runtime.gate.scheduler.backlog.count


async def start(harness: GatewayHarness, *servers: Server, slots: int = 0, **config: Any) -> Client:
    urls = [server.url for server in servers]
    config["trusted_proxies"] = ["127.0.0.1"]
    return Client(harness, await harness.gateway(*urls, slots=slots, config=config, user_header="X-User"))


@pytest.fixture
def redis(store_server: RedisServer) -> dict[str, Any]:
    return {"redis_url": store_server.url, "secret": "s" * 32, "namespace": store_server.fresh_namespace()}


@pytest.mark.parametrize("slots", [1, 2])
async def test_each_ollama_model_has_its_own_slots_under_all_its_names(harness: GatewayHarness, slots: int) -> None:
    server = await serve(harness, ollama("chat", "embed"))
    client = await start(harness, server, slots=slots)
    for name in ("chat", "chat:latest", "registry.ollama.ai/library/Chat"):
        client.hold("anna", model=name)
    await soon(lambda: (server.held, client.waiting) == (1, 2))
    assert 200 == await client.ask("anna", model="embed", n=9, status=200)


async def test_control_other_servers_have_one_pool_for_all_names(harness: GatewayHarness) -> None:
    server = await serve(harness, {"/v1/models": ollama("chat", "embed")["/v1/models"]})
    client = await start(harness, server, slots=1)
    client.hold("anna", model="chat")
    client.hold("ben", model="embed")
    await soon(lambda: (server.held, client.waiting) == (1, 1))


@pytest.mark.slow
async def test_only_installed_models_get_a_pool_up_to_a_bound(harness: GatewayHarness) -> None:
    names = [f"m{number}" for number in range(MAX_MODELS + 2)]
    server = await serve(harness, ollama())
    client = await start(harness, server, slots=1)
    for expected in (1, 1 + MAX_MODELS):
        assert {200} == {await client.ask("anna", model=name, status=200) for name in names}
        assert expected == len(client.gateway.app.provider.runtime.gate.scheduler.pools)
        server.pages = ollama(*names)
        await client.gateway.app.probe()


async def test_a_model_has_the_slots_of_the_upstreams_that_have_it(harness: GatewayHarness) -> None:
    servers = [await serve(harness, ollama(name)) for name in ("embed", "chat", "chat")]
    client = await start(harness, *servers, slots=1)
    client.hold("anna", "ben", "cleo", model="chat")
    await soon(lambda: ([one.held for one in servers], client.waiting) == ([0, 1, 1], 1))


async def test_a_configured_limit_of_a_tier_applies_over_all_models(harness: GatewayHarness) -> None:
    server = await serve(harness, ollama("chat", "embed"))
    client = await start(harness, server, slots=2, tiers={"default": {"max_concurrent": 1}})
    client.hold("anna", model="chat")
    client.hold("anna", model="embed")
    await soon(lambda: (server.held, client.waiting) == (1, 1))


@pytest.mark.parametrize("body", [{"prompt": ["a", "b"]}, {"n": 2}])
async def test_a_request_occupies_a_slot_for_each_completion(harness: GatewayHarness, body: dict[str, Any]) -> None:
    server = await serve(harness, LLAMA)
    client = await start(harness, server)
    client.hold("anna", "anna", **body)
    await soon(lambda: (server.held, client.waiting) == (1, 1))
    client.hold("ben", "ben", "ben")
    await soon(lambda: (server.held, client.waiting) == (3, 2))

    server.go.set()
    await soon(lambda: server.held == 5 and not client.gateway.pool.in_flight)
    servers = client.gateway.pool.servers
    assert (4, {}, {}) == (servers.free(0), servers.placements, servers.occupied_by)


@pytest.mark.parametrize("options", [{"slots": 1}, {"enforce": False}, {"tiers": {"default": {"max_concurrent": 4}}}])
async def test_a_list_is_sent_whole_if_no_slot_is_kept_for_others(
    harness: GatewayHarness, options: dict[str, Any]
) -> None:
    server = await serve(harness, LLAMA)
    server.go.set()
    client = await start(harness, server, **options)
    assert (200, 1) == (await client.ask("anna", prompt=["a"] * 20), server.held)
    assert 200 == await client.ask("anna", "/v1/embeddings", input=["a"] * 500, status=200)


async def test_choices_that_need_all_slots_get_them_with_redis(harness: GatewayHarness, redis: dict[str, Any]) -> None:
    client = await start(harness, await serve(harness, LLAMA), **redis)
    assert 200 == await client.ask("anna", n=4, status=200)


async def test_a_loading_upstream_and_its_slots_are_left_out_until_it_is_well(harness: GatewayHarness) -> None:
    first, second = [await serve(harness, LLAMA) for _ in range(2)]
    client = await start(harness, first, second)
    first.is_loading = True
    await client.gateway.app.probe()
    client.hold(*["anna"] * 8)
    await soon(lambda: (second.held, client.waiting) == (3, 5))

    first.is_loading = False
    first.pages = {"/props": {"total_slots": 2}}
    await client.gateway.app.probe()
    await soon(lambda: (first.held, second.held, client.waiting) == (2, 3, 3))


@pytest.mark.parametrize("pages", [LLAMA, ollama("chat"), {}], ids=["llama.cpp", "Ollama", "API"])
async def test_only_errors_for_several_customers_leave_out_an_upstream_that_passes_its_check(
    harness: GatewayHarness, pages: dict[str, Any]
) -> None:
    first, second = [await serve(harness, pages) for _ in range(2)]
    client = await start(harness, first, second, slots=2)
    assert {500} == {await client.ask("anna", status=500) for _ in range(12)}
    await client.gateway.app.probe()
    assert 4 == client.gateway.pool.slots
    assert 200 == await client.ask("ben", status=200)

    first.is_broken = True
    assert [500, 200] == [await client.ask("ben", status=200) for _ in range(2)]
    assert [500] * 4 + [200] == [await client.ask(user, status=200) for user in "cdefg"]
    assert 2 == client.gateway.pool.slots


def test_an_upstream_that_failed_its_requests_is_tried_again() -> None:
    health = Health()
    for customer in "ababa":
        health.record_response(0, customer, 500)
    for now, expected in [(1, False), (RETRY_AFTER_S, True)]:
        health.record_check(now, is_up=True)
        assert expected == health.is_well


async def test_the_only_upstream_gets_requests_although_it_has_failed(harness: GatewayHarness) -> None:
    server = await serve(harness, LLAMA)
    client = await start(harness, server)
    server.is_loading = True
    await client.gateway.app.probe()
    server.is_loading = False
    assert 200 == await client.ask("anna", status=200)


async def test_liveness_and_readiness_need_no_key(harness: GatewayHarness, keys: Keyring) -> None:
    async def statuses() -> list[int]:
        return [await gateway.status(path) for path in ("/-/healthy", "/-/ready", "/health")]

    keys.create("anna")
    server = await serve(harness, LLAMA)
    server.is_loading = True
    gateway = await harness.gateway(server.url, keys=keys)
    assert [200, 503, 401] == await statuses()
    server.is_loading = False
    with gateway.app.watching():
        await soon(lambda: gateway.app.serves_models)
    assert [200, 200, 401] == await statuses()


@pytest.mark.parametrize("slots", [1, 2])
async def test_gateways_with_separate_upstreams_share_no_slots(
    harness: GatewayHarness, redis: dict[str, Any], slots: int
) -> None:
    servers = [await serve(harness, ollama("chat")) for _ in range(2)]
    for server in servers:
        client = await start(harness, server, slots=slots, **redis)
        client.hold("anna", model="chat")
    await soon(lambda: [one.held for one in servers] == [1, 1])


# A gateway that gets no CPU for a while loses its leases.
@pytest.mark.timed
async def test_gateways_share_the_upstream_that_they_have_in_common(
    harness: GatewayHarness, redis: dict[str, Any]
) -> None:
    common, own = [await serve(harness, ollama("chat")) for _ in range(2)]
    first = await start(harness, common, slots=1, **redis)
    second = await start(harness, common, own, slots=1, **redis)
    first.hold("anna", model="chat")
    await soon(lambda: common.held)
    second.hold("ben", "cleo", model="chat")
    await asyncio.sleep(1)
    assert (1, 1, 1) == (common.held, own.held, second.waiting)
    common.go.set()
    await soon(lambda: common.held == 2)


@pytest.mark.timed
async def test_a_customer_leaves_one_slot_free_over_all_gateways(
    harness: GatewayHarness, redis: dict[str, Any]
) -> None:
    server = await serve(harness, LLAMA)
    clients = [await start(harness, server, **redis) for _ in range(2)]
    for client in clients:
        client.hold(*["anna"] * 4)
    await asyncio.sleep(1)
    assert 3 == server.held
    for client in clients:
        assert 200 == await asyncio.wait_for(client.ask("ben", status=200), 3)


def test_a_loopback_address_names_another_server_on_each_machine() -> None:
    assert shared_name("http://127.0.0.1:1", "a") == shared_name("http://localhost:1", "a")
    assert shared_name("http://127.0.0.1:1", "a") != shared_name("http://127.0.0.1:1", "b")
    assert shared_name("http://gpu.example", "a") == shared_name("http://GPU.example:80", "b")
