"""Generators send their request when the first item is asked for. These fetch that item early, and hand it on later.

The caller gets a real generator again. It yields, returns and raises what the original would, at the same step, and
passes on ``send``, ``throw`` and ``close``.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import aclosing, closing
from functools import partial
from typing import Any, NamedTuple

from .sdk_usage import UsageMeter


class Step(NamedTuple):
    """What one step of a generator gave: an item, or an exception, which may be its end."""

    item: object = None
    error: Exception | None = None

    @property
    def has_failed(self) -> bool:
        return self.error is not None and not isinstance(self.error, StopIteration | StopAsyncIteration)

    @property
    def outcome(self) -> object:
        """What may show the API's response."""
        return self.error if self.has_failed else self.item


def take_step(advance: Callable[[], object]) -> Step:
    try:
        return Step(advance())
    except Exception as error:  # it is raised when the caller gets to this step
        return Step(error=error)


async def take_step_async(advance: Callable[[], Awaitable[object]]) -> Step:
    try:
        return Step(await advance())
    except Exception as error:  # it is raised when the caller gets to this step
        return Step(error=error)


def resumed(stream: Generator[Any, Any, Any], first: Step, meter: UsageMeter) -> Generator[Any, Any, Any]:
    """Return a generator that begins with the step which was taken."""
    generator = _relay(stream, first, meter)
    next(generator)
    return generator


async def resumed_async(stream: AsyncGenerator[Any, Any], first: Step, meter: UsageMeter) -> AsyncGenerator[Any, Any]:
    """The async version of ``resumed``."""
    generator = _relay_async(stream, first, meter)
    await anext(generator)
    return generator


async def opened_later(open_stream: Callable[[], Awaitable[AsyncGenerator[Any, Any]]]) -> AsyncGenerator[Any, Any]:
    """Open a stream when its first item is asked for. This is for a plain function, which cannot await that item."""
    async with aclosing(await open_stream()) as stream:
        step = await take_step_async(stream.__anext__)
        while step.error is None:
            try:
                advance = partial(stream.asend, (yield step.item))
            except Exception as thrown:  # the caller's ``athrow``
                advance = partial(stream.athrow, thrown)
            step = await take_step_async(advance)

    if not isinstance(step.error, StopAsyncIteration):
        raise step.error


def _relay(stream: Generator[Any, Any, Any], step: Step, meter: UsageMeter) -> Generator[Any, Any, Any]:
    with closing(stream):
        # Only a generator that has started hears ``close``.
        yield None
        while step.error is None:
            meter.add(step.item)
            try:
                advance = partial(stream.send, (yield step.item))
            except Exception as thrown:  # the caller's ``throw``
                advance = partial(stream.throw, thrown)
            step = take_step(advance)

    if not isinstance(step.error, StopIteration):
        raise step.error
    meter.finish()
    return step.error.value


async def _relay_async(stream: AsyncGenerator[Any, Any], step: Step, meter: UsageMeter) -> AsyncGenerator[Any, Any]:
    async with aclosing(stream):
        # Only a generator that has started hears ``aclose``.
        yield None
        while step.error is None:
            meter.add(step.item)
            try:
                advance = partial(stream.asend, (yield step.item))
            except Exception as thrown:  # the caller's ``athrow``
                advance = partial(stream.athrow, thrown)
            step = await take_step_async(advance)

    if not isinstance(step.error, StopAsyncIteration):
        raise step.error
    meter.finish()
