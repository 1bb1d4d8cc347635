"""Runs Starlette's background tasks under the limits of ``concurrency/background_work.py``, and measures them.

Starlette has no hook for its tasks, and from outside they look like any middleware that cleans up after a response. So
``BackgroundTask.__call__`` is wrapped, which costs a request without tasks nothing. Only this module uses a task's
undocumented ``func`` and ``is_async``. A task that lacks them, or that belongs to no queued request, runs unchanged.
"""

from __future__ import annotations

import inspect
import sys
import time
import types
from collections.abc import Awaitable, Callable, Generator
from contextvars import ContextVar
from copy import copy
from functools import cache, partial, wraps
from typing import Any, Final

from ezthrottle_provider.inbound.concurrency.event_loops import TICK_S
from ezthrottle_provider.inbound.concurrency.task_queues import Task
from ezthrottle_provider.inbound.provider import Provider, provider_of
from ezthrottle_provider.inbound.refusals import CLIENT_DISCONNECTED, Refusal
from ezthrottle_provider.inbound.scope import ASGI_TICKET
from ezthrottle_provider.inbound.servers.connections import asgi_disconnect_check
from ezthrottle_provider.instrumentation import Abandoned
from ezthrottle_provider.loops import Signal, task_id
from ezthrottle_provider.scheduling import UNENFORCED_POOL, Caller, Ticket

from . import limit_checks
from .admission import Admission

# Between a response and its task there are only ``BackgroundTasks`` and the wrappers of tracing libraries.
_MAX_FRAMES: Final = 12
_REST_FRACTION: Final = 0.1
_MAX_REST_S: Final = 0.01

_Run = Callable[[Any], Awaitable[None]]

_current_task: ContextVar[Task | None] = ContextVar("ezthrottle_background_task", default=None)


def watch_background_tasks(provider: Provider) -> None:
    """Count background tasks as their customers' work from now on, if the process uses Starlette."""
    task_class = getattr(sys.modules.get("starlette.background"), "BackgroundTask", None)
    if task_class is not None:
        _wrap_once(task_class)
        provider.gate.background.is_watching = True


async def wait_for_tasks(admission: Admission, caller: Caller) -> Refusal | None:
    """Hold a request back while it would add to a backlog of tasks. Return a refusal if that takes too long."""
    provider = admission.provider
    gate = provider.gate
    account = caller.account
    route = admission.policy.route
    if not gate.background.holds_back(caller, route):
        return None

    # A task that calls its own API would wait for itself.
    if provider.is_nested_call(admission.scope) or not provider.is_enforced(caller, admission.policy):
        return None

    max_wait = provider.config.max_wait
    began_at = gate.clock()
    deadline = began_at + max_wait
    is_disconnected = None if admission.receive is None else asgi_disconnect_check(admission.receive)
    turn = Signal()
    if gate.background.hold(account, route, turn):
        try:
            while (left_s := deadline - gate.clock()) > 0.0:
                may_run = await turn.wait(min(left_s, TICK_S))
                if is_disconnected is not None and is_disconnected():
                    _report_abandoned(admission, caller, began_at)
                    return CLIENT_DISCONNECTED
                if may_run or not gate.background.holds_back(caller, route):
                    return None
        finally:
            gate.background.unhold(account, turn)
    return limit_checks.reject(provider, caller, admission.policy, "fair_share", max_wait)


def _report_abandoned(admission: Admission, caller: Caller, began_at: float) -> None:
    now = admission.provider.gate.clock()
    event = Abandoned(
        at=now,
        customer=caller.account,
        key=caller.key,
        tier=caller.tier,
        route=admission.policy.pattern or admission.policy.route,
        pool=admission.policy.pool,
        waited_s=now - began_at,
    )
    admission.provider.hooks.emit(event)


@cache
def _wrap_once(task_class: Any) -> None:
    run = task_class.__call__

    @wraps(run)
    async def call(self: Any) -> None:
        ticket = _ticket_of_response()
        provider = None if ticket is None else provider_of(ticket)
        is_understood = hasattr(self, "func") and hasattr(self, "is_async")
        # A task that calls its app within the process awaits that request's tasks, so these must not wait for it.
        outer = _current_task.get()
        is_nested = outer is not None and outer.is_running
        if ticket is None or provider is None or is_nested or not is_understood:
            await run(self)
        else:
            await _run_in_turn(provider, ticket, run, self)

    task_class.__call__ = call


def _ticket_of_response() -> Ticket | None:
    """Return the ticket in the ``scope`` of the response that awaits the current task.

    A task gets no reference to its request, and a context variable would have to be set for every request.
    """
    frame = inspect.currentframe()
    for _ in range(_MAX_FRAMES):
        frame = None if frame is None else frame.f_back
        # A task that another one awaits is a part of that.
        if frame is None or frame.f_code is _run_in_turn.__code__:
            return None
        if "scope" in frame.f_code.co_varnames:
            scope = frame.f_locals.get("scope")
            if isinstance(scope, dict):
                return scope.get(ASGI_TICKET)
    return None


async def _run_in_turn(provider: Provider, ticket: Ticket, run: _Run, original: Any) -> None:
    # Starlette depends on anyio.
    from anyio import sleep
    from anyio.to_thread import current_default_thread_limiter

    gate = provider.gate
    work = gate.background
    work.thread_limiter = current_default_thread_limiter()
    is_enforced = provider.enforce and not provider.is_off and ticket.pool.name != UNENFORCED_POOL
    task = Task(task_id(), Signal(), ticket.caller, ticket.request_class.route)
    name = _name_of(original.func)

    queue = work.submit(gate.clock(), name, task, needs_thread=not original.is_async, is_enforced=is_enforced)
    _current_task.set(task)
    try:
        if not task.is_running:
            await task.turn.wait(None)

        record = partial(queue.add_busy_time, task)
        if original.is_async:
            await _timed_in_loop(run(original), gate.clock, record)
            # A task that never awaits would never meet its cap, nor leave the event loop time for other customers.
            if queue.is_harmful:
                await sleep(min(_REST_FRACTION * task.busy_s, _MAX_REST_S))
        else:
            # The app may use one task object for many responses.
            timed = copy(original)
            timed.func = _timed_in_thread(original.func, record)
            await run(timed)
    finally:
        work.finish(gate.clock(), ticket, queue, task, cost_is_time=provider.config.cost == "seconds")


def _name_of(function: Any) -> str:
    """Return the name of a function. Its ``repr`` could show arguments."""
    while isinstance(function, partial):
        function = function.func
    return str(getattr(function, "__qualname__", type(function).__qualname__))


def _timed_in_thread(function: Callable[..., object], record: Callable[[float], None]) -> Callable[..., object]:
    """Wrap a function, to record the CPU time that it takes."""

    @wraps(function)
    def timed(*args: Any, **kwargs: Any) -> object:
        began_s = time.thread_time()
        try:
            return function(*args, **kwargs)
        finally:
            record(time.thread_time() - began_s)

    return timed


@types.coroutine
def _timed_in_loop(
    awaitable: Awaitable[None], clock: Callable[[], float], record: Callable[[float], None]
) -> Generator[Any, Any, None]:
    """Await something, and record for how long each of its steps occupies the event loop."""
    steps = awaitable.__await__()
    resume: Callable[[], Any] = partial(steps.send, None)
    while True:
        began_at = clock()
        try:
            awaited = resume()
        except StopIteration:
            return
        finally:
            record(clock() - began_at)

        try:
            resume = partial(steps.send, (yield awaited))
        except BaseException as error:  # a cancellation is for the task to handle
            resume = partial(steps.throw, error)
