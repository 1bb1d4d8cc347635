"""The tokens that a response reports are found in every format, however the body is split."""

import gzip
import json
import random
import tracemalloc
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ezthrottle_provider.outbound.http.token_usage import TokenUsage, UsageReader

pytestmark = pytest.mark.unit

CHAT = {"prompt_tokens": 50, "completion_tokens": 7, "total_tokens": 57, "prompt_tokens_details": {"cached_tokens": 9}}
RESPONSES = {
    "input_tokens": 50,
    "input_tokens_details": {"cached_tokens": 9, "cache_write_tokens": 4, "cache_write_tokens_details": {"a": 4}},
    "output_tokens": 7,
    "output_tokens_details": {"reasoning_tokens": 3},
    "total_tokens": 57,
}
START = {"input_tokens": 10, "cache_creation_input_tokens": 10, "cache_read_input_tokens": 30, "output_tokens": 1}
DELTA = {"input_tokens": None, "output_tokens": 7, "iterations": [{"output_tokens": 2, "cache_creation": {"a": 0}}]}
GEMINI = {"promptTokenCount": 50, "candidatesTokenCount": 4, "thoughtsTokenCount": 3, "totalTokenCount": 57}
TIMINGS = {"cache_n": 20, "prompt_n": 30, "predicted_n": 7, "predicted_ms": 1.5}
DECOY = {"usage": {"prompt_tokens": 999}, "eval_count": 999, "text": 'é}\n\ndata: {"usage": {"prompt_tokens": 999}}'}
LONG = "x" * 300_000


def plain(value: object, indent: int | None = None) -> bytes:
    return json.dumps(value, indent=indent, ensure_ascii=False).encode()


def events(*values: object, end: bytes = b"\n") -> bytes:
    return b"".join(b": ping {\nevent: e\ndata: %s\n\n" % plain(value) for value in values).replace(b"\n", end)


def lines(*values: object) -> bytes:
    return b"".join(plain(value) + b"\n" for value in values)


GEMINI_CHUNKS = [{"usageMetadata": {"promptTokenCount": 50, "candidatesTokenCount": 1}}, {"usageMetadata": GEMINI}]
BODIES = {
    "chat": plain({"usage": CHAT, "choices": [DECOY]}, indent=2),
    "chat stream": events({"usage": None}, {"usage": CHAT, "timings": TIMINGS}) + b"data: [DONE]\n\n",
    "Groq stream": events({"x_groq": {"usage": CHAT}}),
    "long, usage first": plain({"usage": CHAT, "data": LONG}),
    "long, usage last": plain({"tools": DECOY, "data": LONG, "usage": CHAT}, indent=2),
    "Responses": plain({"usage": RESPONSES, "tools": [DECOY]}),
    "Responses stream": events({"response": {"usage": None}}, {"response": {"output": LONG, "usage": RESPONSES}}),
    "Anthropic": plain({"content": [{"input": DECOY}], "usage": {**START, "output_tokens": 7}}),
    "Anthropic stream": events({"message": {"usage": START}}, {"delta": DECOY}, {"usage": DELTA}, end=b"\r\n"),
    "Anthropic, long": events({"message": {"usage": START}}, *[{"text": "x" * 999}] * 300, {"usage": DELTA}),
    "Gemini stream": events(*GEMINI_CHUNKS),
    "Gemini array": b"[%s]" % b"\n,\r\n".join(plain(chunk, indent=2) for chunk in GEMINI_CHUNKS),
    "Gemini array in a line": plain(GEMINI_CHUNKS),
    "Ollama": plain({"response": "hi", "context": [1_000] * 50_000, "prompt_eval_count": 50, "eval_count": 7}),
    "Ollama stream": lines({"message": {"tool_calls": [DECOY]}}, {"prompt_eval_count": 50, "eval_count": 7}),
    "llama.cpp stream": events({"content": "hi"}, {"timings": TIMINGS}),
    "an event of several lines": b"data:" + plain({"usage": CHAT, "a": DECOY}, indent=1).replace(b"\n", b"\ndata:"),
}


def read(body: bytes, cuts: list[int], encoding: str = "") -> TokenUsage | None:
    reader = UsageReader(encoding)
    for start, end in pairwise([0, *sorted(cuts), len(body)]):
        reader.feed(body[start:end])
    return reader.finish()


@pytest.mark.parametrize("encoding", ["", "gzip"])
@pytest.mark.parametrize("name", BODIES)
def test_the_usage_is_found_wherever_the_body_is_split(name: str, encoding: str) -> None:
    body = gzip.compress(BODIES[name]) if encoding else BODIES[name]
    rng = random.Random(1)
    places = range(len(body))
    for cuts in ([], list(places[-1_000:]), *(rng.sample(places, 20) for _ in range(5))):
        cache_read = 30 if name.startswith("Anthropic") else 0
        assert (50, 7, cache_read) == read(body, cuts, encoding)


@pytest.mark.parametrize(
    "body",
    [
        b'{"input_tokens": 5}',  # the response of Anthropic's count_tokens, which is free
        b'{"usage": {"prompt_tokens": 5',
        b'{"usage": {"prompt_tokens": "5", "completion_tokens": -1, "input_tokens": true}}',
        b'{"usage": {"prompt_tokens": %s}}' % (b"9" * 400),
        b'{"prompt_tokens": ' + b"[" * 5_000,
        plain({"content": [DECOY]}),
    ],
    ids=lambda body: body[:40].decode(),
)
def test_what_only_looks_like_usage_is_not_counted(body: bytes) -> None:
    assert UsageReader().finish(body) is None


@settings(derandomize=True, max_examples=100)
@given(
    st.lists(st.sampled_from([b"\n", b"\r", b"{", b"}", b"data:", b'"usage":', b"\xff", plain(CHAT), plain(DECOY)])),
    st.sampled_from(["", "gzip"]),
)
def test_a_damaged_body_raises_nothing_and_reads_the_same_byte_by_byte(parts: list[bytes], encoding: str) -> None:
    body = b"".join(parts)
    assert read(body, [], encoding) == read(body, list(range(len(body))), encoding)


@pytest.mark.parametrize("encoding", ["", "gzip"])
def test_memory_is_bounded_for_a_body_without_an_end(encoding: str) -> None:
    chunks = [gzip.compress(b"x" * 10_000_000, 1) if encoding else b"", *[b"x" * 50_000] * 200]
    reader = UsageReader(encoding)
    tracemalloc.start()
    try:
        for chunk in chunks:
            reader.feed(chunk)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.extended  # the SDKs take seconds to import
def test_the_sdks_read_the_same_numbers() -> None:
    openai = pytest.importorskip("openai.types")
    anthropic = pytest.importorskip("anthropic.types")
    responses = pytest.importorskip("openai.types.responses")
    for model, usage in [(openai.CompletionUsage, CHAT), (responses.ResponseUsage, RESPONSES)]:
        assert (50, 7, 0) == UsageReader().finish(plain({"usage": model.construct(**usage).model_dump()}))
    start = anthropic.Usage(**START).model_dump()
    delta = anthropic.MessageDeltaUsage(**DELTA).model_dump()
    assert (50, 7, 30) == UsageReader().finish(events({"message": {"usage": start}}, {"usage": delta}))


def generated(prompt: int, output: int) -> dict:
    return {"text": "…", "meta_info": {"id": "1", "prompt_tokens": prompt, "completion_tokens": output}}


@pytest.mark.parametrize(
    "body",
    [plain(generated(50, 7)), plain([generated(20, 3), generated(30, 4)]), events(generated(50, 1), generated(50, 7))],
    ids=["one prompt", "a list", "a stream"],
)
def test_sglangs_own_format_is_read(body: bytes) -> None:
    assert TokenUsage(50, 7, 0) == UsageReader().finish(body)
