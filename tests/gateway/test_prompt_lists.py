"""A request that would fill the only upstream is served: a list of prompts in parts, and anything else whole."""

import asyncio
import json
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from ezthrottle_provider.gateway.forwarding import GatewayError
from ezthrottle_provider.gateway.inference.merging import DocumentMerger, StreamMerger
from testsupport.helpers import soon
from testsupport.inbound.usage_rows import usage_of

from .harness import LLAMA, GatewayHarness, RunningGateway
from .model_servers import llama_cpp

PATH = "/v1/completions"
PROMPTS = list("abcdefg")


def usage(choices: int) -> dict[str, int]:
    return {"prompt_tokens": choices, "completion_tokens": 2 * choices}


def events_in(stream: bytes) -> list[Any]:
    return [json.loads(line[5:]) for line in stream.splitlines() if line.startswith(b"data: {")]


async def complete(request: web.BaseRequest) -> web.StreamResponse:
    """Repeat each prompt, unless one names a failure."""
    body = await request.json()
    if "invalid" in body["prompt"]:
        return web.json_response({"error": {"message": "too long"}}, status=400)
    if "hang" in body["prompt"]:
        await asyncio.Future()
    if "break" in body["prompt"]:
        response = web.StreamResponse()
        await response.prepare(request)
        request.transport.close()
        return response

    texts = [prompt for prompt in body["prompt"] for _ in range(body.get("n", 1))]
    choices = [{"index": index, "text": text} for index, text in enumerate(texts)]
    answer = {"id": texts[0], "choices": choices, "usage": usage(len(texts))}
    if not body.get("stream"):
        return web.json_response(answer)

    events = [{"id": texts[0], "choices": [choice]} for choice in choices]
    events.append(answer | {"choices": []})
    stream = "".join(f"data: {data}\n\n" for data in [*map(json.dumps, events), "[DONE]"])
    return web.Response(text=stream, content_type="text/event-stream")


@pytest.fixture
def start(harness: GatewayHarness) -> Any:
    async def start(**config: Any) -> Any:
        upstream = await harness.upstream(complete, LLAMA)
        config["trusted_proxies"] = ["127.0.0.1"]
        gateway = await harness.gateway(upstream.url, config=config, user_header="X-User")
        gateway.client.headers["X-User"] = "anna"
        return gateway, upstream

    return start


async def ask(gateway: RunningGateway, headers: Any = None, **body: Any) -> tuple[int, bytes]:
    async with gateway.client.post(PATH, json=body, headers=headers) as response:
        return response.status, await response.read()


async def test_a_list_is_sent_in_parts_and_answered_as_one(start) -> None:
    gateway, upstream = await start()
    for n, sizes in [(1, [3, 3, 1]), (2, [1] * 7), (4, [1] * 7)]:
        upstream.requests.clear()
        _, body = await ask(gateway, prompt=PROMPTS, n=n)
        choices = [{"index": index, "text": PROMPTS[index // n]} for index in range(7 * n)]
        assert {"id": "a", "choices": choices, "usage": usage(7 * n)} == json.loads(body)
        assert sizes == [len((await one.json())["prompt"]) for one in upstream.requests]


async def test_a_stream_has_one_id_one_end_and_the_usage_if_it_was_asked_for(start) -> None:
    gateway, _ = await start()
    texts = [{"id": "a", "choices": [{"index": index, "text": text}]} for index, text in enumerate(PROMPTS)]
    for asks, last in [(False, []), (True, [{"id": "a", "choices": [], "usage": usage(7)}])]:
        _, body = await ask(gateway, prompt=PROMPTS, stream=True, stream_options={"include_usage": asks})
        assert texts + last == events_in(body)
        assert [b"\n\n"] == body.split(b"[DONE]")[1:]


@pytest.mark.parametrize("stream", [False, True])
async def test_a_list_counts_as_one_request_with_the_tokens_of_all_parts(start, tmp_path: Path, stream: bool) -> None:
    gateway, _ = await start(usage_db=tmp_path / "u.db", tiers={"default": {"quota": "20 tokens/day"}})
    await ask(gateway, prompt=PROMPTS, stream=stream)
    await soon(lambda: not gateway.pool.in_flight)
    assert [(1, 21)] == [(row.requests, row.tokens) for row in usage_of(gateway.app.provider.runtime.accounting.quotas)]
    assert 429 == (await ask(gateway, prompt=["a"]))[0]


async def test_a_list_leaves_a_slot_free_and_ends_when_its_client_leaves(start) -> None:
    gateway, upstream = await start()
    batch = asyncio.create_task(ask(gateway, prompt=["hang"] * 20))
    await soon(lambda: upstream.running or batch.done())
    assert 200 == (await ask(gateway, {"X-User": "ben"}, prompt=["a"]))[0]

    batch.cancel()
    await soon(lambda: not gateway.pool.in_flight and not upstream.running)
    assert 2 == len(upstream.requests)


async def test_a_part_that_fails_ends_the_list_and_the_client_is_told(start) -> None:
    gateway, upstream = await start()
    error = {"error": {"message": "too long"}}
    status, body = await ask(gateway, prompt=[*"abc", "invalid", *PROMPTS])
    assert (400, error, 2) == (status, json.loads(body), len(upstream.requests))
    _, body = await ask(gateway, prompt=[*"abc", "invalid", *PROMPTS], stream=True)
    assert [error] == events_in(body)[3:]

    assert 502 == (await ask(gateway, prompt=[*"abc", "break"]))[0]
    _, body = await ask(gateway, prompt=[*"abc", "break"], stream=True)
    assert "error" in events_in(body)[-1]


async def test_what_cannot_be_split_is_served_whole(start) -> None:
    gateway, upstream = await start()
    assert 200 == (await ask(gateway, prompt=["a"], n=4))[0]
    assert 200 == (await ask(gateway, {"Content-Digest": "sha-256=:a:"}, prompt=PROMPTS))[0]
    assert 2 == len(upstream.requests)


def test_a_merged_document_has_a_bound() -> None:
    with pytest.raises(GatewayError, match="ask for a stream"):
        DocumentMerger(max_bytes=3).feed(b"four")


def test_an_error_event_is_passed_on_and_ends_the_list() -> None:
    merger = StreamMerger()
    event = b'data: {"error": "full"}\n\n'
    assert (event, True) == (merger.feed(event), merger.has_failed)


@pytest.mark.extended
async def test_llama_cpp_gives_the_same_texts_as_without_the_gateway(harness: GatewayHarness, tmp_path: Path) -> None:
    async def texts(client: aiohttp.ClientSession, path: str, stream: bool, n: int) -> dict[int, str]:
        request = {"prompt": PROMPTS, "max_tokens": 3, "temperature": 0, "stream": stream, "n": n}
        async with client.post(path, json=request, raise_for_status=True) as response:
            results = events_in(await response.read()) if stream else await response.json()

        found: dict[int, str] = {}
        for result in results if isinstance(results, list) else [results]:
            for choice in result.get("choices", [result]):
                index = choice["index"]
                found[index] = found.get(index, "") + choice.get("text", choice.get("content"))
        return found

    with llama_cpp(tmp_path) as server:
        gateway = await harness.gateway(server.url)
        async with aiohttp.ClientSession(server.url, connector=aiohttp.TCPConnector(force_close=True)) as direct:
            for path in (PATH, "/completion"):
                for options in [(False, 1), (True, 1), (False, 4), (True, 2)]:
                    assert await texts(direct, path, *options) == await texts(gateway.client, path, *options)
