"""A call costs the tokens that the server has used, and harmless paths and hosts are open."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider.keys.keyring import Keyring
from testsupport.helpers import soon
from testsupport.inbound.usage_rows import usage_of

from .harness import OLLAMA, GatewayHarness, Handler, RunningGateway, hang

CHAT = "/v1/chat/completions"
TEXT = "/v1/completions"
EVENT = {"choices": [{"delta": {"content": "a"}}]}
USAGE = {"usage": {"prompt_tokens": 30, "completion_tokens": 12}}
TIMINGS = {"timings": {"cache_n": 10, "prompt_n": 20, "predicted_n": 12}}
LONGER = {"timings": {"prompt_n": 100, "predicted_n": 50}}
PROMPT = {"prompt": "one two " * 50}  # estimated as 103 tokens
TWO = {"prompt": ["a" * 38, "b" * 78]}


def events(*values: Any) -> bytes:
    return "".join(f"data: {json.dumps(value)}\n\n" for value in values).encode()


def choices(*texts: str) -> dict[str, Any]:
    return {"choices": [{"text": text} for text in texts], **USAGE}


@pytest.fixture
def start(harness: GatewayHarness, keys: Keyring, tmp_path: Path) -> Any:
    async def start(handler: Handler, slots: int = 4) -> RunningGateway:
        upstream = await harness.upstream(handler, OLLAMA)
        gateway = await harness.gateway(upstream.url, keys=keys, slots=slots, config={"usage_db": tmp_path / "u.db"})
        gateway.client.headers["X-API-Key"] = keys.create("anna")[1]
        return gateway

    return start


def total(gateway: RunningGateway, state: str) -> int:
    return sum(getattr(pool, state) for pool in gateway.app.provider.runtime.gate.scheduler.pools.values())


async def charged(gateway: RunningGateway) -> int:
    await soon(lambda: not total(gateway, "in_flight"))
    return sum(row.tokens for row in usage_of(gateway.app.provider.runtime.accounting.quotas))


CALLS = {
    "an embedding without usage": ("/api/embeddings", PROMPT, {"embedding": [0.5] * 99}, 103),
    "an answer without usage": (TEXT, PROMPT, {"text": "word " * 20}, 103 + 28),
    "tokenizing": ("/tokenize", PROMPT, {"tokens": [1]}, 0),
    "counting": ("/v1/messages/count_tokens", PROMPT, {"input_tokens": 9}, 0),
    "loading": ("/api/generate", {"model": "m"}, {"done_reason": "load"}, 0),
    "the sum": (TEXT, TWO, choices("word " * 6, "word " * 6), 42),
    "the first, by its words": (TEXT, TWO, choices("word " * 12, "word " * 24), 90 + 36),
    "the first, by its timings": (TEXT, TWO, choices("a" * 40, "b" * 80) | TIMINGS, 90 + 36),
    "n shares the prompt": (TEXT, {"n": 2}, choices("a", "b") | TIMINGS, 30 + 24),
    "n is ignored": (TEXT, {"n": 2}, choices("a"), 42),
    "each in a list": ("/completion", TWO, [TIMINGS, LONGER], 192),
    "running totals": (TEXT, TWO, events({"index": 1} | TIMINGS, {"index": 0}, TIMINGS, {"index": 1} | LONGER), 192),
}


@pytest.mark.parametrize(("path", "body", "answer", "tokens"), CALLS.values(), ids=CALLS)
async def test_a_call_is_charged_what_it_has_used(start, path, body, answer, tokens) -> None:
    async def model(request: web.BaseRequest) -> web.StreamResponse:
        await request.read()
        return web.Response(body=answer) if isinstance(answer, bytes) else web.json_response(answer)

    gateway = await start(model)
    async with gateway.client.post(path, json=body, raise_for_status=True) as response:
        await response.read()
    assert tokens == await charged(gateway)


@pytest.mark.parametrize("chunked", [None, True])
@pytest.mark.parametrize("options", ["absent", None, {}, {"include_usage": False}, {"include_usage": True}])
async def test_a_stream_is_charged_its_usage_which_only_a_client_that_asks_gets(start, options, chunked) -> None:
    async def model(request: web.BaseRequest) -> web.StreamResponse:
        assert body | {"stream_options": {"include_usage": True}} == await request.json()
        assert 1 == (await request.read()).count(b"stream_options")
        return web.Response(body=events(EVENT, USAGE), content_type="text/event-stream")

    body = {"stream": True, **({} if options == "absent" else {"stream_options": options}), "prompt": "a " * 99_000}
    gateway = await start(model)
    expected = events(EVENT, USAGE) if options == {"include_usage": True} else events(EVENT)
    async with gateway.client.post(CHAT, json=body, chunked=chunked) as response:
        assert expected == await response.read()
    assert 42 == await charged(gateway)


@pytest.mark.parametrize(("status", "chunked"), [(400, None), (422, True)])
async def test_a_stream_is_served_and_estimated_if_the_upstream_rejects_stream_options(start, status, chunked) -> None:
    async def model(request: web.BaseRequest) -> web.StreamResponse:
        if await request.read() != body:
            return web.Response(status=status, text="unknown field")
        return web.Response(body=events(EVENT, EVENT), content_type="text/event-stream")

    body = json.dumps(PROMPT | {"stream": True}).encode()
    gateway = await start(model)
    async with gateway.client.post(CHAT, data=body, chunked=chunked) as response:
        assert (200, events(EVENT, EVENT)) == (response.status, await response.read())
    assert len(body) // 4 + 2 == await charged(gateway)


@pytest.mark.parametrize(("status", "asks", "attempts"), [(400, False, 2), (400, True, 1), (500, False, 1)])
async def test_only_a_changed_request_that_is_found_invalid_is_sent_again(start, status, asks, attempts) -> None:
    async def model(request: web.BaseRequest) -> web.StreamResponse:
        bodies.append(await request.json())
        return web.json_response(len(bodies), status=status)

    bodies: list[Any] = []
    gateway = await start(model)
    async with gateway.client.post(CHAT, json={"stream": True, "stream_options": {"include_usage": asks}}) as response:
        assert (status, attempts) == (response.status, await response.json())
    assert 0 == await charged(gateway)


async def test_a_stopped_chat_costs_no_more_than_ollama_is_known_to_read(start) -> None:
    async def model(request: web.BaseRequest) -> web.StreamResponse:
        if count := (await request.json()).get("count"):
            return web.json_response({"prompt_eval_count": count})
        await (response := web.StreamResponse()).prepare(request)
        await response.write(b'{"done":false}\n')
        return await asyncio.Future()

    gateway = await start(model)
    for count, expected in [(0, 4097), (9000, 9000), (0, 9001)]:
        before = await charged(gateway)
        async with gateway.client.post("/api/chat", json={"count": count, "prompt": "word " * 40_000}) as response:
            await response.content.readline()
        assert expected == await charged(gateway) - before


@pytest.mark.parametrize("size", [1000, 100_000, 900_000])
async def test_a_request_that_leaves_the_queue_costs_nothing(start, size: int) -> None:
    gateway = await start(hang, slots=1)
    running = asyncio.ensure_future(gateway.client.post("/tokenize", json={}))
    await soon(lambda: total(gateway, "in_flight"))
    queued = asyncio.ensure_future(gateway.client.post(CHAT, json={"prompt": "word " * (size // 5)}))
    await soon(lambda: total(gateway, "waiting"))
    queued.cancel()
    await soon(lambda: not total(gateway, "waiting"))
    running.cancel()
    assert 0 == await charged(gateway)


async def test_harmless_paths_and_local_hosts_are_open(harness: GatewayHarness) -> None:
    gateway = await harness.gateway((await harness.upstream(probe_responses=OLLAMA)).url)
    opened = {
        "HEAD": "/api/tags",
        "GET": "/v1/health /version",
        "POST": "/v1/images/generations /v2/embed /v2/rerank /v1/chat/completions/batch",
    }
    closed = {"GET": "/props /slots /metrics /v1/responses/resp_1", "POST": "/props", "DELETE": "/v1/responses/resp_1"}
    for expected, requests in [(200, opened), (403, closed)]:
        for method, paths in requests.items():
            assert {expected} == {await gateway.status(path, method=method) for path in paths.split()}

    hosts = {"host.docker.internal:4100": 200, "a.localhost": 200, "10.0.2.2": 200, "a.internal.example": 403}
    for host, expected in hosts.items():
        async with gateway.client.get("/", headers={"Host": host}) as response:
            assert expected == response.status
