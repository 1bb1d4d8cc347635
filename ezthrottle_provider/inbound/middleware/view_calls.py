"""Applies a ``policy`` when its view is called, for the Django and Flask adapters.

A middleware reads the settings of the view that a URL names, before the request queues. It cannot see those of a view
behind ``partial`` or a decorator without ``functools.wraps``, or of one that another view calls.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from inspect import iscoroutinefunction
from math import inf
from types import FunctionType
from typing import Any

from ezthrottle_provider.inbound.routes import Override, RoutePolicy
from ezthrottle_provider.loops import is_in_loop
from ezthrottle_provider.loops.steps import Steps, run_async, run_blocking

from .admission import RUNNING_REQUEST, Admission
from .inner_queue import apply_view

# The last argument is whether the request may wait.
type Apply = Callable[[Admission, Override, bool], Steps[None]]


def guarded(view: Callable[..., Any], override: Override, apply: Apply) -> Callable[..., Any]:
    """Return a wrapper that first applies the settings to the running request, unless that has them."""

    def enter() -> None:
        if (request := _request_without(override)) is not None:
            run_blocking(apply(request, override, not is_in_loop()))

    async def enter_async() -> None:
        if (request := _request_without(override)) is not None:
            await run_async(apply(request, override, True))

    def call(*args: Any, **kwargs: Any) -> Any:
        enter()
        return view(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        await enter_async()
        return await view(*args, **kwargs)

    # Libraries such as django-ninja resolve a view's annotations in its globals. The two wrappers use none.
    wrapper = call_async if iscoroutinefunction(view) else call
    namespace = getattr(view, "__globals__", wrapper.__globals__)
    return wraps(view)(FunctionType(wrapper.__code__, namespace, closure=wrapper.__closure__))


def guard_views_of(view_class: Any, override: Override, apply: Apply) -> None:
    """Make ``as_view`` of a class and its subclasses return guarded views. The class may be a mixin."""
    own = vars(view_class).get("as_view")

    def as_view(cls: type, *args: Any, **kwargs: Any) -> Callable[..., Any]:
        create = super(view_class, cls).as_view if own is None else own.__get__(None, cls)
        return guarded(create(*args, **kwargs), override, apply)

    view_class.as_view = classmethod(as_view)


def apply_on_call(request: Admission, override: Override, may_wait: bool) -> Steps[None]:
    """Add the settings of a called view to those that a request has. Raises ``QuotaExceededError``."""
    assert request.ticket is not None

    def with_view(policy: RoutePolicy) -> RoutePolicy:
        cost = None if override.cost is None else max(override.cost, policy.cost_multiplier)
        hold = override.hold if policy.hold == "body" else None
        return replace(override, cost=cost, hold=hold, priority=None).at_level("called").apply_to(policy)

    yield from apply_view(request.ticket, request.scope, with_view, may_wait=may_wait)


def _request_without(override: Override) -> Admission | None:
    request = RUNNING_REQUEST.get()
    if request is None or override.id in request.policy.applied:
        return None
    ticket = request.ticket
    return None if ticket is None or request.has_ended or ticket.headers_s < inf else request
