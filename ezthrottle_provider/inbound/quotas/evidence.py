"""What a process may not know of a quota: what the other processes have counted, and which routes use its unit.

A new worker knows neither. Two rules keep a used-up quota in a unit, such as tokens, used up there:

1. A request that may use the unit first waits for the total in Redis, unless that is known.
2. While the quota is used up, one request at a time finds out whether a route uses the unit. The others wait for this
   *scout*. They are then rejected if it has reported the unit, and run if it has not.

A request that cannot wait runs, since nothing shows that it should not.

The headers state only a remainder that is known. A process that is alone has to read it only once, so its response
waits for that. Among several processes, most responses to a small customer would have to wait.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from ezthrottle_provider.scheduling import RequestClass

from .account import Account
from .configured import RouteUnits
from .counters import MAX_SYNC_AGE_S, Charge, Counter, Quota, SharedCounter, Window
from .probation import RUNNING_RETRY_S
from .shortage import MAX_WAIT_FOR_OWN_S, NO_SHORTAGE, Shortage
from .store import QuotaStore

# In a window up to this length, most requests of a small customer would wait for the total, and little is at stake.
_SHORT_WINDOW_S: Final = 60
_MAX_TOTAL_WAIT_S: Final = 0.3


def knows_total(store: QuotaStore, window: Window, counter: Counter | None, at: float) -> bool:
    """Return whether a counter of a fixed window has what all processes had counted at a time, up to one sync."""
    sync = store.sync
    if sync is None:
        return True

    synced_at = counter.synced_at if isinstance(counter, SharedCounter) else None
    # What was counted longer ago than the window lasts does not matter.
    known_until = max(-inf if synced_at is None else synced_at, at - window.length_s)
    return at - known_until <= MAX_SYNC_AGE_S or sync.has_been_alone(known_until, at)


def knows_remainder(store: QuotaStore, window: Window, counter: Counter | None, at: float) -> bool:
    """Return whether ``knows_total``, and Redis has been asked for the refunds of what other processes had counted."""
    if isinstance(counter, SharedCounter) and counter.is_inherited(window):
        credit = counter.credit
        if not isinstance(credit, SharedCounter) or credit.synced_at is None:
            return False
    return knows_total(store, window, counter, at)


def unread_by_lone_process(store: QuotaStore, charges: Iterable[Charge]) -> list[Charge]:
    """Return the charges for whose remainders a response waits. This needs no lock."""
    if store.sync is None or not store.sync.is_alone:
        return []
    fixed = (charge for charge in charges if not charge.quota.is_rolling)
    return [one for one in fixed if not knows_remainder(store, one.window, one.counter, one.at) and store.may_wait()]


class Evidence:
    """Applies the two rules. Each method needs the store's lock."""

    def __init__(self, store: QuotaStore, route_units: RouteUnits) -> None:
        self._store = store
        self._route_units = route_units

    def awaited(self, account: Account, route: RequestClass) -> Shortage:
        """Return a temporary shortage if a request, which no quota rejects so far, has to wait."""
        for quota in account.quotas:
            is_in_unit = quota.unit != "requests" and not quota.statuses
            if not (is_in_unit and quota.rejects and self._route_units.may_use(quota, route)):
                continue
            if self._asks_for_total(account, quota):
                return Shortage(RUNNING_RETRY_S, is_temporary=True, quota=quota)
            if self._has_scout(account, quota, route):
                return Shortage(RUNNING_RETRY_S, is_temporary=True, quota=quota, awaits_scout=True)
        return NO_SHORTAGE

    def _asks_for_total(self, account: Account, quota: Quota) -> bool:
        store = self._store
        window, counter = account.find_or_create(quota)
        if window.length_s <= _SHORT_WINDOW_S or not account.is_customer or not store.may_wait():
            return False
        if knows_total(store, window, counter, account.now):
            return False

        if not 0.0 <= account.now - counter.asked_at <= MAX_SYNC_AGE_S:
            counter.asked_at = account.now
            account.queue_sync(window, counter, 0)
            account.is_urgent = True
        return account.now - counter.asked_at < _MAX_TOTAL_WAIT_S

    def _has_scout(self, account: Account, quota: Quota, route: RequestClass) -> bool:
        window, counter = account.find_or_create(quota)
        scout = counter.scouts.get(route.route) if counter.scouts else None
        if scout is None or window.left(counter) > 0 or not self._route_units.is_unknown(quota, route):
            return False
        # An older one may be a stream that never ends.
        return account.now - scout.at < MAX_WAIT_FOR_OWN_S

    def note_start(self, charge: Charge, route: RequestClass) -> None:
        """Record a request as a scout, if its end will tell something. The quota may turn out used up meanwhile."""
        if self._route_units.is_unknown(charge.quota, route):
            charge.counter.scouts = {**(charge.counter.scouts or {}), route.route: charge}

    def note_end(self, charges: Iterable[Charge]) -> None:
        for charge in charges:
            if scouts := charge.counter.scouts:
                charge.counter.scouts = {route: scout for route, scout in scouts.items() if scout is not charge} or None
