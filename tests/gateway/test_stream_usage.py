"""Asking for a stream's usage changes nothing that the client receives."""

import json
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.gateway.inference.stream_usage import UsageRemover
from ezthrottle_provider.outbound.http.token_usage import UsageReader

pytestmark = pytest.mark.unit

USAGE = {"prompt_tokens": 30, "completion_tokens": 12, "total_tokens": 42}
DIALECTS = ["ollama chat", "ollama text", "llama chat", "llama text", "openai chat", "vllm text", "forced chat"]
LOOKALIKES = [',"usage":null}\n\n', '"delta":{}', "data: " + json.dumps({"choices": [], "usage": USAGE}), "é" * 40_000]


def stream(dialect: str, texts: list[str], *, is_asked: bool) -> list[bytes]:
    events: list[dict[str, Any]] = [{"choices": [{"delta": {"content": text}}]} for text in texts]
    events.append({"choices": [{"finish_reason": "stop", "delta": {}}]})
    for event in events:
        if dialect == "vllm text" or (is_asked and dialect == "openai chat"):
            event["usage"] = None
        elif is_asked and dialect == "ollama text":
            event["usage"] = dict.fromkeys(USAGE, 0)
        elif dialect == "forced chat":
            event["usage"] = USAGE

    if dialect == "llama text":
        events[-1]["usage"] = USAGE
    elif is_asked or dialect == "forced chat":
        events.append({"choices": [], "usage": USAGE})
    if dialect.startswith("llama"):
        events[-1]["timings"] = {"prompt_n": 30, "predicted_n": 12, "prompt_ms": 0.25}
    lines = [json.dumps(event, separators=(",", ":"), ensure_ascii=False) for event in events]
    return [f"data: {line}\n\n".encode() for line in (*lines, "[DONE]")]


@pytest.mark.parametrize("dialect", DIALECTS)
@given(texts=st.lists(st.text(max_size=5) | st.sampled_from(LOOKALIKES), max_size=3), data=st.data())
def test_the_client_gets_the_same_bytes_wherever_the_chunks_end(dialect: str, texts: list[str], data) -> None:
    sent = b"".join(stream(dialect, texts, is_asked=True))
    cuts = sorted(data.draw(st.lists(st.integers(0, len(sent)), max_size=12)))
    remover = UsageRemover(is_chat="chat" in dialect)
    reader = UsageReader()
    received = b""
    for start, end in pairwise([0, *cuts, len(sent)]):
        received += remover.feed(sent[start:end])
        if remover.may_have_usage:
            reader.feed(sent[start:end])
    assert b"".join(stream(dialect, texts, is_asked=False)) == received
    assert (30, 12, 0) == reader.finish()


@pytest.mark.parametrize("dialect", DIALECTS)
def test_every_single_cut_gives_the_same_bytes(dialect: str) -> None:
    sent = b"".join(stream(dialect, ["a"], is_asked=True))
    expected = b"".join(stream(dialect, ["a"], is_asked=False))
    for cut in range(len(sent)):
        remover = UsageRemover(is_chat="chat" in dialect)
        assert expected == remover.feed(sent[:cut]) + remover.feed(sent[cut:])


@pytest.mark.parametrize("dialect", DIALECTS)
def test_text_is_not_delayed(dialect: str) -> None:
    remover = UsageRemover(is_chat="chat" in dialect)
    assert stream(dialect, ["a"], is_asked=False)[0] == remover.feed(stream(dialect, ["a"], is_asked=True)[0])


def test_a_stream_that_breaks_off_loses_nothing() -> None:
    sent = stream("llama chat", [], is_asked=True)[0] + b'data: {"err'
    remover = UsageRemover(is_chat=True)
    assert sent == remover.feed(sent) + remover.finish()
