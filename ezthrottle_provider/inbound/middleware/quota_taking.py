"""Lets a request handler charge quotas before it does the work. ``handler_api.py`` has the other such functions."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Any, Final

from ezthrottle_provider.inbound.cost import parse_credit
from ezthrottle_provider.inbound.provider import Provider, provider_of
from ezthrottle_provider.inbound.quotas.keyed import KeyedCost
from ezthrottle_provider.inbound.scope import (
    loaded_user,
    merge_app_values,
    reported_customer,
    scope_of,
    scope_or_environ,
    ticket_of,
)
from ezthrottle_provider.internal.quota_notation import Quotas
from ezthrottle_provider.loops import is_in_loop
from ezthrottle_provider.scheduling import Ticket

from .admission import RUNNING_REQUEST
from .metering import Meter
from .outside_queue import note_call_outside_queue, warn_if_not_queued
from .sync_or_async import Steps, run_async, run_blocking

_NO_KEY: Final = object()  # None is a key: it is what a form returns for a missing field
_BLOCKS_LOOP: Final = (
    "take_quota was called with a key in an event loop, which it blocks while it asks Redis: use await "
    "take_quota_async(...)"
)
_TOO_LATE: Final = (
    "take_quota has no effect on a request that has been answered, as in middleware after the view: it cannot reject "
    "that. Call it in the view, before the work"
)
_COUNTED_APART: Final = (
    "the quota of each key that takes {!r} applies to each of {} processes separately: set redis_url, or usage_db if "
    "they all run on one machine"
)


def take_quota(request: Any, cost: Mapping[str, int], *, key: object = _NO_KEY, quota: Quotas | None = None) -> None:
    """Charge amounts such as ``{"signups": 1}`` to the caller's quotas, or to the ``quota`` of a ``key``: all, or none.

    Call it before doing the work. Raises ``QuotaExceededError``, which the middleware turns into a 429. When a quota
    shared between processes is nearly used up, this blocks briefly for Redis. In an event loop it does not wait, and
    decides on the counts that this process knows; use ``take_quota_async`` there.

    ``take_quota(request, {"logins": 1}, key=email, quota="10/hour")`` charges a value of the request, whoever sends it.
    The caller's own quotas still hold. The key is compared as text, and only its hash is stored. With Redis, each such
    call blocks for one round trip, also in an event loop.

    It has no effect on an exempt request, nor outside the queue, as in a Django middleware's ``__call__`` (W070).
    """
    run_blocking(_take_quota(request, cost, key, quota, may_wait=not is_in_loop()))


async def take_quota_async(
    request: Any, cost: Mapping[str, int], *, key: object = _NO_KEY, quota: Quotas | None = None
) -> None:
    """Charge quotas like ``take_quota``, waiting for Redis without blocking the event loop."""
    await run_async(_take_quota(request, cost, key, quota, may_wait=True))


def _take_quota(
    request: Any, cost: Mapping[str, int], key: object, quota: Quotas | None, *, may_wait: bool
) -> Steps[None]:
    if not isinstance(cost, Mapping) or "requests" in cost:
        raise ValueError('name the unit of what is taken, as in {"signups": 1}; requests are counted by the queue')
    if (key is _NO_KEY) != (quota is None):
        raise ValueError('pass key and quota together, as in key=email, quota="10/hour"')
    keyed = None if quota is None else KeyedCost.parse(cost, key, quota)

    amounts = {unit: amount for unit, amount in cost.items() if amount}
    ticket = ticket_of(request)
    if ticket is None:
        note_call_outside_queue("take_quota", request)
        warn_if_not_queued(request)
    if ticket is None or not amounts:
        return
    provider = provider_of(ticket)
    if provider is None:
        return

    # Parsing raises an error if an amount is invalid.
    parse_credit(amounts)
    if _has_left_queue(ticket):
        provider.reporter.warn_once("W070", _TOO_LATE)
    meter: Meter | None = ticket.context.meter
    if keyed is None:
        provider.check_units(amounts)
    else:
        _warn_of_setup(provider, keyed, may_wait=may_wait)
        meter = meter or _start_metering(provider, ticket, request)
    if meter is None:
        return

    if reported := reported_by(request):
        yield from meter.name(reported, may_wait=may_wait)
    if keyed is None:
        yield from meter.take(amounts, may_wait=may_wait)
        return

    yield from meter.take_by_key(keyed, may_wait=may_wait)
    # A key's count appears in no report, so its only use is to reject.
    if meter.has_had_effect:
        provider.reporter.warn_once("W070", _TOO_LATE)


def _has_left_queue(ticket: Ticket) -> bool:
    """Return whether a request has been answered and released, as it is in outer middleware after the view."""
    if ticket.headers_s == inf or ticket.context.meter is not None:
        return False
    admission = RUNNING_REQUEST.get()
    return admission is None or admission.has_ended


def _warn_of_setup(provider: Provider, cost: KeyedCost, *, may_wait: bool) -> None:
    if provider.require_quotas().keyed.has_redis:
        if not may_wait:
            provider.reporter.warn_once("W068", _BLOCKS_LOOP)
    elif not provider.config.usage_db and provider.hosting.processes > 1:
        provider.reporter.warn_once("W014", _COUNTED_APART.format(cost.unit, provider.hosting.processes))


def _start_metering(provider: Provider, ticket: Ticket, request: Any) -> Meter:
    """Return a meter for a request that had no quota when it arrived. Other requests stay on the fast path."""
    # The fast path does not look for the off switch.
    provider.controls.poll(provider.gate.clock())

    admission = RUNNING_REQUEST.get()
    # A thread that the handler has started may know no request, or another one.
    if admission is not None and admission.ticket is not ticket:
        admission = None
    scope = copy_scope(request) if admission is None else admission.scope
    merge_app_values(ticket, scope)

    policy: Any = ticket.request_class  # a RoutePolicy
    meter = Meter(provider, scope, policy, ticket.caller)
    meter.attach(ticket)
    if admission is not None:
        # The admission lets the meter replace an error response by the 429.
        admission.meter = meter
    return meter


def copy_scope(request: Any) -> dict[str, Any]:
    copy = dict(scope_or_environ(request))
    return scope_of(copy) if "REQUEST_METHOD" in copy else copy


def reported_by(request: Any) -> Any:
    """Return the customer that the app has put into the scope, or else a user that the queue may not have seen yet."""
    return reported_customer(scope_or_environ(request)) or loaded_user(request)
