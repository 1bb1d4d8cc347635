"""Runs a function in its turn, and again while the API asks for that (``Throttle.call``)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from inspect import isawaitable
from typing import Any, TypeVar

from ezthrottle_provider.outbound.rules.ratelimit.llm_tokens import cost_of_usage
from ezthrottle_provider.token_usage import UsageReader

from .call_arguments import Body, Headers, body_bytes
from .sdk_responses import SdkResponse, discard, find_response, read_error_body, usage_text
from .turn import Turn

T = TypeVar("T")

ResponseReader = Callable[[Any], tuple[int] | tuple[int, Headers] | tuple[int, Headers, Body] | None]
"""Returns the status, headers and body in a result or an exception; None to try the usual shapes."""


def run(turn: Turn, function: Callable[[], T], read: ResponseReader | None) -> T:
    while True:
        with turn:
            try:
                result = function()
            except Exception as error:  # each SDK has errors of its own
                if not _report(turn, error, read):
                    raise
                continue

            if isawaitable(result):
                discard(result)
                raise TypeError("this function is async, so run it with `await throttle.call_async(...)`")
            if not _report(turn, result, read):
                return result


async def run_async(turn: Turn, function: Callable[[], Awaitable[T]], read: ResponseReader | None) -> T:
    while True:
        async with turn:
            try:
                result = await function()
            except Exception as error:  # each SDK has errors of its own
                if not _report(turn, error, read):
                    raise
                continue

            await read_error_body(result)
            if not _report(turn, result, read):
                return result


def _report(turn: Turn, outcome: object, read: ResponseReader | None) -> bool:
    """Tell the turn about a result or an exception. Return whether to call the function again."""
    fields = None if read is None else read(outcome)
    response = find_response(outcome) if fields is None else SdkResponse(*fields)
    if response is not None:
        turn.report(*response)

    if turn.should_retry:
        discard(outcome)
    elif turn.has_cost and not isinstance(outcome, BaseException):
        text = usage_text(outcome) or body_bytes(None if response is None else response.body)
        turn.record_usage({unit: max(0.0, units) for unit, units in cost_of_usage(UsageReader().finish(text)).items()})
    return turn.should_retry
