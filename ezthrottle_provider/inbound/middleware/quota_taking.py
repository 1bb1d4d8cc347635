"""Lets a request handler charge quotas before it does the work. ``handler_api.py`` has the other such functions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ezthrottle_provider.inbound.cost import parse_credit
from ezthrottle_provider.inbound.provider import provider_of
from ezthrottle_provider.inbound.scope import (
    loaded_user,
    reported_customer,
    scope_or_environ,
    ticket_of,
)
from ezthrottle_provider.loops import is_in_loop

from .metering import Meter
from .sync_or_async import Steps, run_async, run_blocking


def take_quota(request: Any, cost: Mapping[str, int]) -> None:
    """Charge amounts such as ``{"signups": 1}`` to the caller's quotas before doing the work: all of them, or none.

    Raises ``QuotaExceededError``, which the middleware turns into a 429. When a quota shared between processes is
    nearly used up, this blocks briefly for Redis. In an event loop it does not wait, and decides on the counts
    that this process knows; use ``take_quota_async`` there.
    """
    run_blocking(_take_quota(request, cost, may_wait=not is_in_loop()))


async def take_quota_async(request: Any, cost: Mapping[str, int]) -> None:
    """Charge the caller's quotas like ``take_quota``, waiting for Redis without blocking the event loop."""
    await run_async(_take_quota(request, cost, may_wait=True))


def _take_quota(request: Any, cost: Mapping[str, int], *, may_wait: bool) -> Steps[None]:
    if not isinstance(cost, Mapping) or "requests" in cost:
        raise ValueError('name the unit of what is taken, as in {"signups": 1}; requests are counted by the queue')

    amounts = {unit: amount for unit, amount in cost.items() if amount}
    ticket = ticket_of(request)
    if ticket is None or not amounts:
        return
    provider = provider_of(ticket)
    if provider is None:
        return

    # Parsing raises an error if an amount is invalid.
    parse_credit(amounts)
    provider.check_units(amounts)

    meter: Meter | None = ticket.context.meter
    if meter is not None:
        if reported := reported_by(request):
            yield from meter.name(reported, may_wait=may_wait)
        yield from meter.take(amounts, may_wait=may_wait)


def reported_by(request: Any) -> Any:
    """Return the customer that the app has put into the scope, or else a user that the queue may not have seen yet."""
    return reported_customer(scope_or_environ(request)) or loaded_user(request)
