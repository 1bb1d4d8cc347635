"""The function that ``Throttle.wrap`` returns. It is called in the way that the wrapped function is."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from inspect import isasyncgen, isasyncgenfunction, isawaitable, iscoroutinefunction, unwrap
from typing import Any

from .lazy_streams import opened_later
from .throttled_calls import ThrottledCall


def wrapper_of(function: Callable[..., Any], new_call: Callable[..., ThrottledCall]) -> Callable[..., Any]:
    """Return the wrapper of a function. ``new_call`` takes the function's arguments."""

    async def call_async(*arguments: Any, **options: Any) -> Any:
        return await new_call(*arguments, **options).run_async()

    def stream_async(*arguments: Any, **options: Any) -> Any:
        return opened_later(partial(call_async, *arguments, **options))

    if iscoroutinefunction(function):
        return call_async
    if isasyncgenfunction(function):
        return stream_async

    # A plain function around an ``async def`` either returns its coroutine, as SDKs do, or runs it to its end. Only
    # its result tells which. Inside an event loop, which cannot run another one, it is the former.
    # Some functions do both, so this is remembered by whether an event loop runs.
    async_ways: dict[bool, Callable[..., Any]] = {True: call_async} if iscoroutinefunction(unwrap(function)) else {}

    def call(*arguments: Any, **options: Any) -> Any:
        is_in_loop = _is_in_event_loop()
        if is_in_loop in async_ways:
            return async_ways[is_in_loop](*arguments, **options)

        throttled = new_call(*arguments, **options)
        result = throttled.run()
        if isawaitable(result):
            async_ways[is_in_loop] = call_async
            return throttled.run_async(result)
        if isasyncgen(result):
            async_ways[is_in_loop] = stream_async
            return opened_later(partial(throttled.run_async, result))
        return result

    return call


def _is_in_event_loop() -> bool:
    # asyncio and Trio both set these hooks for their thread while they run (PEP 525).
    return sys.get_asyncgen_hooks().firstiter is not None
