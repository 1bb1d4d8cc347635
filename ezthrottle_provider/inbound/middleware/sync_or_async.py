"""Runs work that may have to wait, both in threads and in event loops, so that it is written only once.

The work is a generator. It yields a number to sleep for that many seconds, or a blocking function to have it called.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from typing import TypeAlias, TypeVar

from ezthrottle_provider.loops import Signal, run_in_thread

T = TypeVar("T")

Steps: TypeAlias = Generator[float | Callable[[], None], None, T]


def run_blocking(steps: Steps[T]) -> T:
    try:
        while True:
            step = next(steps)
            if callable(step):
                step()
            else:
                time.sleep(step)
    except StopIteration as stop:
        result: T = stop.value
        return result


async def run_async(steps: Steps[T]) -> T:
    try:
        while True:
            step = next(steps)
            if callable(step):
                await run_in_thread(step)
            else:
                # Nobody sets this signal, so the wait is a sleep that works on both asyncio and Trio.
                await Signal().wait(step)
    except StopIteration as stop:
        result: T = stop.value
        return result
