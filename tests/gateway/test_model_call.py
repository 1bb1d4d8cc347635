"""What is read from a request before it queues, and the bounds on that."""

import asyncio
import weakref
from contextlib import ExitStack
from typing import Any

import pytest

from ezthrottle_provider.gateway.forwarding import GatewayError
from ezthrottle_provider.gateway.inference.model_call import BodyMemory, ModelCall

PART = b"{" * 2**16


async def read(*chunks: bytes, path: str = "/", memory: BodyMemory | None = None, owner: str = "") -> ModelCall:
    messages = asyncio.Queue[Any]()
    for number, chunk in enumerate(chunks, 1):
        messages.put_nowait({"type": "http.request", "body": chunk, "more_body": number < len(chunks)})
    call = ModelCall({"path": path}, messages.get, memory or BodyMemory(), owner)
    await call.read(max_silence_s=0)
    return call


@pytest.mark.parametrize(
    ("path", "body", "model", "slots"),
    [
        ("/v1/completions", b'{"prompt": ["a", [1, 2]], "n": 3, "model": "m"}', "m", 6),
        ("/completion", b'{"prompt": [1, 2, 3], "n_cmpl": 2}', "", 2),
        ("/completion", b'{"prompt": ["a", 2]}', "", 1),
        ("/v1/embeddings", b'{"input": ["a", "b"]}', "", 2),
        ("/v1/responses", b'{"input": [{}, {}]}', "", 1),
        ("/api/chat", b'{"Model": "m"}', "m", 1),
        ("/completion", b'{"model": 1, "prompt": [], "n": -1}', "", 1),
        ("/completion", b'{"model": "\xff"}', "", 1),
        pytest.param("/completion", b'{"prompt":' + b"[" * 50_000, "", 1, id="deep"),
    ],
)
async def test_the_model_and_slots_are_read_and_the_body_is_replayed(path, body, model, slots) -> None:
    call = await read(body[:5], body[5:], path=path)
    assert (model, slots, body) == (call.model, call.slots, (await call.receive())["body"])


async def test_one_owner_leaves_memory_for_the_others_and_loses_no_bytes() -> None:
    async def upload(owner: str) -> ModelCall:
        return stack.enter_context(await read(*[PART] * 4, memory=memory, owner=owner))

    memory = BodyMemory(32 * len(PART))
    with ExitStack() as stack:
        flood = [await upload("anna") for _ in range(50)]
        assert 4 == sum(call.is_complete for call in flood)
        assert (await upload("ben")).is_complete
        assert [PART] * 4 == [(await flood[-1].receive())["body"] for _ in range(4)]
    assert memory.has_room("anna")


def test_a_finished_call_is_freed_while_the_server_keeps_its_scope() -> None:
    scope = {"path": "/v1/completions"}
    with ModelCall(scope, asyncio.Queue().get, BodyMemory(), "anna") as call:
        reference = weakref.ref(call)
    del call
    assert reference() is None


async def test_a_body_that_stops_is_given_up() -> None:
    with pytest.raises(GatewayError, match="408"):
        await read()


@pytest.mark.parametrize(("start", "mebibytes"), [(b' {"prompt": "', 32), (b" ", 32), (b"--boundary", 1)])
async def test_only_a_body_that_may_be_json_is_kept_in_memory(start: bytes, mebibytes: int) -> None:
    async def receive():
        return {"type": "http.request", "body": start.ljust(2**20), "more_body": True}

    with ModelCall({"path": "/v1/completions"}, receive, BodyMemory(), "anna") as call:
        await call.read()
        assert mebibytes * 2**20 == len(call.body)
