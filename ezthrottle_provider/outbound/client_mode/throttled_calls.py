"""Runs a function in its turn, and again while the API asks for that (``Throttle.call``)."""

from __future__ import annotations

from collections.abc import Callable
from inspect import isasyncgen, isawaitable, isgenerator
from typing import Any

from .call_arguments import Body, Headers
from .lazy_streams import Step, resumed, resumed_async, take_step, take_step_async
from .pacer.wait_causes import call_log
from .sdk_responses import SdkResponse, discard, find_response, read_error_body
from .sdk_usage import UsageMeter, UsageWatch
from .turn import Turn, earlier_error_of
from .upload_search import find_streams
from .upload_streams import StreamMark

ResponseReader = Callable[[Any], tuple[int] | tuple[int, Headers] | tuple[int, Headers, Body] | None]
"""Returns the status, headers and body in a result or an exception; None to try the usual shapes."""


class ThrottledCall:
    """All attempts of one call. ``units`` are those of its cost."""

    def __init__(
        self, turn: Turn, function: Callable[[], Any], read: ResponseReader | None, watch: UsageWatch, units: list[str]
    ) -> None:
        self._turn = turn
        self._function = function
        self._read = read
        self._meter = UsageMeter(turn, watch)
        self._units = units

        # The present attempt.
        self._marks: list[StreamMark] = []
        self._response: SdkResponse | None = None

    def run(self) -> Any:
        """Return the last result. An awaitable or an async generator has sent nothing: pass it to ``run_async``."""
        while True:
            with self._turn:
                self._mark_streams()
                try:
                    result = self._function()
                except Exception as error:  # each SDK has errors of its own
                    if not self._report(error):
                        raise
                    continue

                if isawaitable(result) or isasyncgen(result):
                    self._turn.record_usage(dict.fromkeys(self._units, 0.0))
                    return result
                if isgenerator(result):
                    first = take_step(result.__next__)
                    if not self._report_step(result, first):
                        return resumed(result, first, self._meter)
                    discard(result)
                elif not self._report(result):
                    self._meter.finish(result, self._response)
                    return result

    async def run_async(self, pending: object = None) -> Any:
        """Return the last result. ``pending`` is what ``run`` has returned, and serves as the first attempt."""
        while True:
            async with self._turn:
                self._mark_streams()
                try:
                    result = await self._start(pending)
                except Exception as error:  # each SDK has errors of its own
                    if not self._report(error):
                        raise
                    continue
                finally:
                    pending = None

                if isasyncgen(result):
                    first = await take_step_async(result.__anext__)
                    if not self._report_step(result, first):
                        return await resumed_async(result, first, self._meter)
                    await take_step_async(result.aclose)
                    continue

                await read_error_body(result)
                if not self._report(result):
                    self._meter.finish(result, self._response)
                    return result

    async def _start(self, pending: object) -> Any:
        started: Any = self._function() if pending is None else pending
        return started if isasyncgen(started) else await started

    def _mark_streams(self) -> None:
        self._marks = [StreamMark(found.value, is_aside=found.is_aside) for found in find_streams(self._function)]

    def _report_step(self, stream: object, first: Step) -> bool:
        """Report the first step of a generator. ``read`` gets its error, or else the generator itself."""
        return self._report(first.outcome, shown=first.outcome if first.has_failed else stream)

    def _report(self, outcome: object, *, shown: object = None) -> bool:
        """Tell the turn about a result or an exception. Return whether to call the function again."""
        fields = None if self._read is None else self._read(outcome if shown is None else shown)
        earlier = earlier_error_of(self._turn)
        self._response = find_response(outcome, earlier) if fields is None else SdkResponse(*fields)
        if self._response is not None:
            self._turn.report(*self._response)
        if not self._turn.should_retry:
            return False

        if not all(mark.restore() for mark in self._marks):
            call_log.debug("a call is not repeated, since its function reaches a stream that cannot be rewound")
            return False
        discard(outcome)
        return True
