"""Who the customer is, and what the gateway does in front of a model server."""

import asyncio
import json
from pathlib import Path

import pytest
from aiohttp import web

from ezthrottle_provider import Provider
from ezthrottle_provider.gateway.app import Gateway
from ezthrottle_provider.instrumentation import Hinted
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.scheduling import State
from ezthrottle_provider.testing import FakeClock
from testsupport.helpers import soon
from testsupport.inbound.usage_rows import usage_of

from .harness import LLAMA, OLLAMA, GatewayHarness, hang

CHAT = "/v1/chat/completions"
EVENT = b'data: {"choices":[{"delta":{"content":"a"}}]}\n\n'
USAGE = b'data: {"usage":{"prompt_tokens":30,"completion_tokens":12}}\n\n'


@pytest.mark.parametrize(("second", "place"), [("ben", 2), ("anna", 6)], ids=["another", "control: the same"])
async def test_a_second_customer_does_not_wait_for_a_flood(
    harness: GatewayHarness, keys: Keyring, second: str, place: int
) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        await go.wait()
        return web.Response()

    go = asyncio.Event()
    flooder = keys.create("anna")[1]
    other = keys.create(second)[1]
    upstream = await harness.upstream(handler)
    gateway = await harness.gateway(upstream.url, slots=1, keys=keys, config={"cost": "requests", "max_wait": 60})
    flood = asyncio.gather(*(gateway.status("/flood", f"X-API-Key: {flooder}") for _ in range(6)))
    await soon(lambda: gateway.pool.waiting == 5)
    quiet = asyncio.create_task(gateway.status("/quiet", f"X-API-Key: {other}"))
    await soon(lambda: gateway.pool.waiting == 6)
    go.set()
    await asyncio.gather(flood, quiet)
    assert place == max(2, [request.path for request in upstream.requests].index("/quiet"))


async def test_each_user_of_a_front_end_has_the_quota_of_its_keys_tier(harness: GatewayHarness, keys: Keyring) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(headers={"X-EZTHROTTLE-Customer": "somebody else"})

    config = {"trusted_proxies": ["127.0.0.1"], "tiers": {"small": {"quota": "1/hour"}}}
    key = keys.create("chat", tier="small")[1]
    upstream = await harness.upstream(handler)
    gateway = await harness.gateway(upstream.url, keys=keys, config=config, user_header="X-User")
    users = ("anna", "anna", "ben")
    assert [200, 429, 200] == [await gateway.status("/", f"X-API-Key: {key}", f"X-User: {user}") for user in users]
    assert ["chat/anna", "chat/ben"] == [request.headers["x-ezthrottle-customer"] for request in upstream.requests]


async def test_an_upstream_names_its_customers_in_a_header_that_no_client_sees(harness: GatewayHarness) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(headers={"X-EZTHROTTLE-Customer": request.headers["authorization"][7:] + "; tier=small"})

    gateway = await harness.gateway(
        (await harness.upstream(handler)).url, config={"tiers": {"small": {"quota": "1/hour"}}}
    )
    async with gateway.client.post("/", headers={"Authorization": "Bearer anna"}) as response:
        assert "x-ezthrottle-customer" not in response.headers
    assert [429, 200] == [await gateway.status("/", f"Authorization: Bearer {name}") for name in ("anna", "ben")]


async def test_the_config_overrides_model_server_defaults_also_after_a_reload(
    harness: GatewayHarness, tmp_path: Path
) -> None:
    def limits() -> tuple[object, ...]:
        config = gateway.app.provider.config
        return config.max_concurrent, config.max_wait, {tier.max_concurrent for tier in config.tiers.values()}

    (file := tmp_path / "ezthrottle.toml").write_text("[inbound.tiers.pro]\nweight = 4")
    gateway = await harness.gateway(
        *[(await harness.upstream(probe_responses=LLAMA)).url for _ in range(2)], config=file
    )
    assert (8, 300, {7}) == limits()
    for text, expected in [("max_concurrent = 3\ntiers.pro.max_concurrent = 3", (3, 300, {2, 3})), ("", (8, 300, {7}))]:
        file.write_text(f"[inbound]\n{text}")
        gateway.app.provider.reload()
        assert expected == limits()


async def test_an_operators_limit_outlasts_the_first_answer_of_the_upstream(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((await harness.upstream(probe_responses=LLAMA)).url)
    late = Gateway(gateway.app._proxy, None, slots=0, keys=None, user_header="")
    late.provider.limit("anna", max_concurrent=1)

    await late.probe()

    config = late.provider.config
    assert (300, 1) == (config.max_wait, config.customers["anna"].max_concurrent)


async def test_a_flood_leaves_one_slot_free_and_a_listing_never_waits(harness: GatewayHarness, keys: Keyring) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        return await hang(request) if request.method == "POST" else web.Response()

    anna, ben = (f"X-API-Key: {keys.create(name)[1]}" for name in ("anna", "ben"))
    gateway = await harness.gateway((upstream := await harness.upstream(handler, LLAMA)).url, keys=keys)
    pending = [asyncio.create_task(gateway.status(CHAT, anna, method="POST")) for _ in range(6)]
    await soon(lambda: (upstream.running, gateway.pool.waiting) == (3, 3))
    pending.append(asyncio.create_task(gateway.status(CHAT, ben, method="POST")))
    await soon(lambda: upstream.running == 4)
    assert 200 == await gateway.status("/v1/models", anna)
    for task in pending:
        task.cancel()


async def test_only_inference_is_open_also_if_the_model_server_starts_late(
    harness: GatewayHarness, free_port: int
) -> None:
    gateway = await harness.gateway(f"http://127.0.0.1:{free_port}", config={"open_paths": ["/api/pull"]})
    assert (502, "no upstream is ready; the request was not sent") == await gateway.problem("DELETE", "/api/delete")
    upstream = await harness.upstream(probe_responses=OLLAMA, port=free_port)
    closed = ["DELETE /api/delete", "POST /api/create", "POST /API/DELETE", "DELETE /v1/models/a", "GET /slots"]
    opened = ["POST /api/chat", "POST /api/embed", f"POST {CHAT}", "GET /api/tags", "POST /api/pull"]
    statuses = [await gateway.status(one.split()[1], method=one.split()[0]) for one in (*closed, *opened)]
    assert [403] * 5 + [200] * 5 == statuses
    assert 5 == len(upstream.requests)
    assert 403 == (await gateway.problem("POST", CHAT, headers={"Host": "rebound.example"}))[0]


async def test_tokens_are_charged_as_reported_or_else_estimated(
    harness: GatewayHarness, keys: Keyring, tmp_path: Path
) -> None:
    async def model(request: web.BaseRequest) -> web.StreamResponse:
        ending = (await request.json())["ending"]
        await (response := web.StreamResponse(status=500 if ending == "error" else 200)).prepare(request)
        await response.write(b"" if ending == "unseen" else EVENT * 5 + USAGE * (ending == "usage"))
        return await asyncio.Future() if ending in ("left", "unseen") else response

    config = {"usage_db": tmp_path / "usage.db", "tiers": {"default": {"quota": "40 tokens/day"}}}
    gateway = await harness.gateway((upstream := await harness.upstream(model, LLAMA)).url, keys=keys, config=config)
    headers = {}
    for ending in ("usage", "silent", "left", "error", "unseen"):
        headers[ending] = {"X-API-Key": keys.create(ending)[1], "Accept-Encoding": "br"}
        body = json.dumps({"ending": ending, "prompt": "one two " * 50}).ljust(440)
        async with gateway.client.post(CHAT, data=body, headers=headers[ending]) as response:
            await (
                response.content.readexactly(5 * len(EVENT) * (ending == "left"))
                if ending in ("left", "unseen")
                else response.read()
            )
        await soon(lambda: not gateway.pool.in_flight)
    tokens = {row.customer[3:]: row.tokens for row in usage_of(gateway.app.provider.runtime.accounting.quotas)}
    assert tokens.pop("unseen") >= 110  # and as many as the last answer had in that time
    assert {"usage": 42, "silent": 115, "left": 115, "error": 0} == tokens
    assert b"accept-encoding" not in upstream.headers
    assert 429 == (await gateway.problem("POST", CHAT, headers=headers["usage"]))[0]


@pytest.mark.parametrize(("is_proxy", "expected"), [(True, []), (False, ["W021"])], ids=["proxy", "control"])
def test_a_proxy_is_not_advised_to_add_slots_because_it_is_idle(is_proxy: bool, expected: list[str]) -> None:
    clock = FakeClock()
    events = []
    provider = Provider(max_concurrent=1, max_wait=600, is_proxy=is_proxy, clock=clock)
    provider.hooks.add(events.append)
    gate = provider.runtime.gate
    # One customer with such a queue would be a flooder, for whom more slots are never advised.
    callers = [provider.runtime.identity.directory.caller_of(f"id:{number}") for number in range(10)]
    policy = provider.runtime.current.policies["GET", "/"]
    tickets = [gate.acquire(clock(), caller, policy) for caller in 70 * callers]
    for _ in range(650):
        clock.advance(0.1)
        gate.release(next(ticket for ticket in tickets if ticket.state is State.GRANTED))
        gate.ticks._on_tick(clock())
    assert expected == [event.id for event in events if isinstance(event, Hinted)]
