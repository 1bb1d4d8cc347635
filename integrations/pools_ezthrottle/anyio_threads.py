"""Fair turns at AnyIO's default threads. Only its public interface is used; a call with its own limiter is untouched.

A FastAPI request takes a thread for each ``def`` dependency, and keeps its connection in between. If all threads wait
for a connection while its holders wait for a thread, nothing moves. We may not even see that pool. But the holders are
then at another *step* of their route than the calls that block. So a call that has waited for a while gets a spare
thread, if its request has had a thread before, and no thread is at that step. So does a health probe. FastAPI runs the
cleanup of a dependency beyond the limit for the same reason.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from math import inf
from typing import Any, Final

from ezthrottle_provider.inbound.app_pools.counted_pool import CountedPool
from ezthrottle_provider.inbound.middleware.admission import RUNNING_REQUEST
from ezthrottle_provider.inbound.middleware.pool_turns import ask_for_place, borrower_of, wait_for_place_async
from ezthrottle_provider.loops import running_loop
from ezthrottle_provider.scheduling.fair_turns import PlaceClaim
from ezthrottle_provider.scheduling.headroom import MIN_PLACES

from .internals import expect_parameters

__all__ = ["connect"]

# A request with more calls is a stream. It gets no spare thread, and its age gives it no lead.
_MAX_STEPS: Final = 32

_Step = tuple[str, int]  # a route, and how many calls its request has made before


class _Threads:
    """The default threads of one event loop."""

    def __init__(self, limiter: Any) -> None:
        self.limiter = limiter
        self.counted = CountedPool("AnyIO threads", 0, are_connections=False)
        self.running: Counter[_Step | None] = Counter()
        self.spare: set[_Step | None] = set()  # the steps of the calls that have a spare thread

    def take_spare(self, step: _Step, taken: list[_Step]) -> bool:
        """Give a call that still waits a spare thread, if it is the only one at its step. Record that in ``taken``."""
        if self.running[step] or step in self.spare or self.counted.turns.size < MIN_PLACES:
            return False
        self.spare.add(step)
        taken.append(step)
        return True


def connect(library: Any) -> None:
    """Wrap ``run_sync``. ``library`` is ``anyio.to_thread``."""
    run_sync = library.run_sync
    default_limiter = library.current_default_thread_limiter
    expect_parameters(default_limiter)
    if "limiter" not in run_sync.__kwdefaults__:
        raise TypeError("run_sync has no limiter")
    threads_of_loop: Any = None

    def current_threads() -> _Threads:
        # The rest of AnyIO may not have been imported when the adapter was connected.
        nonlocal threads_of_loop
        if threads_of_loop is None:
            from anyio.lowlevel import RunVar

            threads_of_loop = RunVar("ezthrottle")
        threads: _Threads | None = threads_of_loop.get(None)
        if threads is None:
            threads = _Threads(default_limiter())
            threads_of_loop.set(threads)
        return threads

    @wraps(run_sync)
    async def run_in_turn(func: Callable[..., Any], *args: Any, limiter: Any = None, **options: Any) -> Any:
        run = partial(run_sync, func, *args, **options)
        threads = current_threads()
        has_own_limiter = limiter is not None and limiter is not threads.limiter
        if has_own_limiter or threads.limiter.total_tokens == inf:
            return await run(limiter=limiter)
        return await _run_in_turn(threads, run)

    library.run_sync = run_in_turn


async def _run_in_turn(threads: _Threads, run: Callable[..., Any]) -> Any:
    counted = threads.counted
    if threads.limiter.total_tokens != counted.turns.size:
        counted.resize(threads.limiter.total_tokens)

    step, may_have_spare = _next_step()
    spare: list[_Step] = []
    claim = ask_for_place(counted, joins_line=may_have_spare)
    try:
        if claim.is_waiting:
            take_spare = partial(threads.take_spare, step, spare) if step and may_have_spare else None
            await wait_for_place_async(counted, claim, None, may_overdraw=take_spare)

        threads.running[step] += 1
        try:
            return await run(limiter=sys.modules["anyio"].CapacityLimiter(1) if spare else threads.limiter)
        finally:
            threads.running[step] -= 1
            if not threads.running[step]:
                del threads.running[step]
    finally:
        threads.spare.difference_update(spare)
        _give_back(counted, claim)


def _give_back(counted: CountedPool, claim: PlaceClaim) -> None:
    """Let a request ask for its next thread before this one goes to a request that has not begun."""
    if counted.turns.waiting and not claim.is_waiting:
        # The garbage collector may close a coroutine outside its event loop.
        with suppress(RuntimeError):
            running_loop().call_soon(partial(counted.end, claim))
            return
    counted.end(claim)


def _next_step() -> tuple[_Step | None, bool]:
    """Count a call of the running request. Return its step, and whether it may get a spare thread."""
    request = RUNNING_REQUEST.get()
    if request is None:
        return None, False

    borrower = borrower_of(request)
    earlier_calls = borrower.thread_calls
    borrower.thread_calls += 1
    if earlier_calls >= _MAX_STEPS:
        borrower.since = request.provider.gate.clock()
        return None, False

    may_hold_something = earlier_calls > 0 or borrower.connections > 0
    return (request.policy.route, earlier_calls), may_hold_something or request.policy.exempt
