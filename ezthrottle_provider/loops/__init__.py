"""What differs between the event loops of asyncio and of Trio. ``running_loop`` finds out which of them runs.

The coroutines of modules that can be compiled are here too: mypyc's own pass an exception on in a way that Python 3.12
and later warn of.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import AbstractAsyncContextManager

    import trio

    from .trio_loop import TrioFuture, TrioLoop

    Loop: TypeAlias = asyncio.AbstractEventLoop | TrioLoop
    Future: TypeAlias = asyncio.Future[Any] | TrioFuture

__all__ = [
    "Signal",
    "create_event",
    "run_in_thread",
    "running_loop",
    "task_id",
    "then",
    "timeout",
    "wait",
]

_T = TypeVar("_T")
_R = TypeVar("_R")


def running_loop() -> Loop:
    """Return the event loop of the present task. Raises ``RuntimeError`` where none runs."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        if "trio" not in sys.modules:
            raise
    from .trio_loop import current_loop

    return current_loop()


def create_event() -> asyncio.Event | trio.Event:
    """Return an event of the running loop."""
    loop = running_loop()
    return asyncio.Event() if isinstance(loop, asyncio.AbstractEventLoop) else loop.create_event()


def task_id() -> int:
    """Return what tells the present task apart from all others that run."""
    loop = running_loop()
    return id(asyncio.current_task() if isinstance(loop, asyncio.AbstractEventLoop) else loop.current_task())


class Signal:
    """Something that a task waits for. ``wake`` may be called from any thread."""

    def __init__(self) -> None:
        self._loop = running_loop()
        self._event = create_event()

    def wake(self) -> None:
        """End the wait. Raises ``RuntimeError`` when the event loop is closed."""
        self._loop.call_soon_threadsafe(self._event.set)

    async def wait(self, timeout_s: float | None) -> bool:
        """Return whether it came in time."""
        try:
            async with nullcontext() if timeout_s is None else timeout(timeout_s):
                await self._event.wait()
        except TimeoutError:
            return False
        return True


def timeout(seconds: float) -> AbstractAsyncContextManager[object]:
    """Return a context that raises ``TimeoutError`` when its block takes longer."""
    loop = running_loop()
    return asyncio.timeout(seconds) if isinstance(loop, asyncio.AbstractEventLoop) else loop.timeout(seconds)


async def run_in_thread(function: Callable[[], object]) -> None:
    """Call a function that blocks, without blocking the event loop."""
    loop = running_loop()
    if isinstance(loop, asyncio.AbstractEventLoop):
        await asyncio.to_thread(function)
    else:
        await loop.run_in_thread(function)


async def then(awaitable: Awaitable[_T], function: Callable[[_T], _R]) -> _R:
    """Await something, and return what the function makes of its result."""
    return function(await awaitable)


async def wait(begin: Callable[[], Future | None], give_up: Callable[[], object]) -> None:
    """Await the future that ``begin`` returns, if any; call ``give_up`` when this is cancelled or closed."""
    future = begin()
    if future is not None:
        try:
            await future
        except BaseException:  # also where the interpreter closes it, as nobody will resume it
            give_up()
            raise
