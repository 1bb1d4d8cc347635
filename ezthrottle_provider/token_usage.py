"""Reads the tokens that a language model's response reports: from JSON, server-sent events or JSON lines. No I/O."""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

_CACHE_READ: Final = "cache_read_input_tokens"
# The fields that add up to the input, and to the output. The first format that a response uses applies.
_FORMATS: Final = (
    (("prompt_tokens",), ("completion_tokens",)),  # OpenAI's chat and embeddings
    (("input_tokens", "cache_creation_input_tokens", _CACHE_READ), ("output_tokens",)),  # Anthropic, OpenAI's Responses
    (("promptTokenCount", "toolUsePromptTokenCount"), ("candidatesTokenCount", "thoughtsTokenCount")),  # Gemini
    (("prompt_eval_count",), ("eval_count",)),  # Ollama
    (("prompt_n", "cache_n"), ("predicted_n",)),  # llama.cpp
)
_FIELDS: Final = frozenset(name for inputs, outputs in _FORMATS for name in inputs + outputs)
_MARKERS: Final = (b'_tokens"', b'TokenCount"', b'eval_count"', b'prompt_n"')  # an event with none is not decoded
_EVENT_END: Final = re.compile(rb"\n(?:\r?\n|(?={))")  # a blank line, or the start of the next JSON line
_SSE_FRAMING: Final = re.compile(r"^(?:data:|\w*:.*)", re.MULTILINE)
_USAGE_KEY: Final = re.compile(r'"(usage|usageMetadata|timings|prompt_eval_count|eval_count)"\s*:\s*')
_EDGE_BYTES: Final = 65_536  # of a long event or chunk only this much of each end is read: usage is not amid output


class TokenUsage(NamedTuple):
    """The tokens of one request."""

    input: int  # the whole prompt
    output: int  # including reasoning
    cache_read: int  # the part of ``input`` that Anthropic has read from its cache, and leaves out of its input limit


class UsageReader:
    """Reads one response body, in chunks that may be split anywhere. ``encoding`` is its Content-Encoding."""

    def __init__(self, encoding: str = "") -> None:
        self._event = bytearray()  # the unfinished event; plain JSON is one event
        self._counts: dict[str, int] = {}  # streams report running totals, so the last value of a field applies
        # 47 is 32 + 15: accept a gzip or a zlib header, and the largest window.
        self._inflater = zlib.decompressobj(47) if encoding.lower() in ("gzip", "deflate") else None

    def feed(self, chunk: bytes) -> None:
        """Read the next chunk. What is not understood is skipped."""
        if self._inflater is None:
            self._split(chunk)
            return
        with suppress(zlib.error):
            while not self._inflater.eof and (data := self._inflater.decompress(chunk, _EDGE_BYTES)):
                self._split(data)
                chunk = self._inflater.unconsumed_tail

    def finish(self, chunk: bytes = b"") -> TokenUsage | None:
        """Read the last chunk, or a whole body. Return the usage reported so far, or None if there is none."""
        self.feed(chunk)
        self._split(b"\n\n")
        for inputs, outputs in _FORMATS:
            prompt, output = (sum(self._counts.get(name, 0) for name in names) for names in (inputs, outputs))
            if prompt or output:
                return TokenUsage(prompt, output, self._counts.get(_CACHE_READ, 0) if _CACHE_READ in inputs else 0)
        return None

    def _split(self, data: bytes) -> None:
        event = self._event
        if not event and data.endswith(b"\n\n") and max(map(data.find, _MARKERS)) < 0:
            return  # whole events without usage, as in nearly every chunk of a stream
        event += data
        del event[_EDGE_BYTES:-_EDGE_BYTES]
        start = len(event) - len(data) - 2  # the end of an event may have begun in the previous chunk
        while end := _EVENT_END.search(event, start):
            ended, start = event[: end.start()], 0
            del event[: end.end()]
            if max(map(ended.find, _MARKERS)) >= 0:
                self._counts.update(_counts_in(ended.decode(errors="replace")))


def _counts_in(text: str) -> Iterator[tuple[str, int]]:
    """Yield an event's counts. A "usage" elsewhere than where APIs put it is content, such as a tool's argument."""
    for event in _objects(_decode(_SSE_FRAMING.sub("", text))):
        parents = _objects([event, event.get("message"), event.get("response"), event.get("x_groq")])
        reports = [parent.get(key) for parent in parents for key in ("usage", "usageMetadata", "timings")]
        for report in _objects([*reports, {name: event.get(name) for name in ("prompt_eval_count", "eval_count")}]):
            yield from ((name, n) for name, n in report.items() if name in _FIELDS and type(n) is int and 0 < n < 2**53)


def _decode(text: str) -> list[Any]:
    """Decode an object, or a piece of Gemini's array of them. If the text is incomplete, decode only its usage."""
    with suppress(ValueError, RecursionError):
        return list(json.loads("[" + text.strip("[], \t\r\n\ufeff") + "]"))
    members = {}
    for key in list(_USAGE_KEY.finditer(text))[-8:]:  # a bound on the work; an event has three at most
        with suppress(ValueError, RecursionError):
            members[key[1]] = json.JSONDecoder().raw_decode(text, key.end())[0]
    return [members]


def _objects(values: list[Any]) -> list[dict[str, Any]]:
    return [value for value in values if isinstance(value, dict)]
