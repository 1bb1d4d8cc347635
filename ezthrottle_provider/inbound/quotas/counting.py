"""How a request is counted in one quota. ``Counting`` has the steps, and each kind of window implements them.

A *fixed* window is a counter of this process, which is synced in the background. A *rolling* window (moving or sliding)
is counted by ``strategies.py``: a request *hits* it at once, and its counter only keeps the last result. For holds and
attempts, see ``charging.py``.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, Protocol

from ezthrottle_provider.scheduling import Caller, RequestClass

from .account import Account
from .configured import ConfiguredQuotas, RouteUnits
from .counters import Charge, Counter, Quota, Window
from .presumptions import Presumption
from .probation import RUNNING_RETRY_S
from .store import QuotaStore

if TYPE_CHECKING:
    from .strategies import RollingWindows, Standing

# A used-up rolling window is read again after this time, because another process may have refunded hits.
_MAX_STANDING_AGE_S: Final = 1.0


class Counting(Protocol):
    """The steps of a request in one quota. Those that take an ``account`` need it to be locked."""

    def refresh(self, account: Account, window: Window, counter: Counter) -> None:
        """Have a counter brought up to date in the background, if that is possible."""

    def may_have_room(self, account: Account, quota: Quota, counter: Counter) -> bool:
        """Return whether a request is worth a try although its counter is used up."""

    def ask_for_credit(self, account: Account, quota: Quota) -> bool:
        """Look for a refund in the background. Return whether a request should wait for the answer."""

    def count(
        self, account: Account, charge: Charge, request_class: RequestClass | None, presumption: Presumption | None
    ) -> None:
        """Count a request in this process, as a hold if there is a ``presumption``."""

    def confirm(self, account: Account, charge: Charge) -> None:
        """Count a request whose hold has ended."""

    def cancel(self, account: Account, charge: Charge, *, is_held: bool) -> None:
        """Take back what needs no round trip."""

    def end_attempt(self, caller: Caller, charge: Charge, status: int) -> None:
        """End an attempt, if it is still open."""


class FixedCounting:
    def __init__(self, store: QuotaStore, route_units: RouteUnits) -> None:
        self._store = store
        self._route_units = route_units

    def refresh(self, account: Account, window: Window, counter: Counter) -> None:
        # Adding no units only fetches the total of all processes.
        account.queue_sync(window, counter, 0)

    def may_have_room(self, account: Account, quota: Quota, counter: Counter) -> bool:
        return False

    def ask_for_credit(self, account: Account, quota: Quota) -> bool:
        return account.ask_for_credit(*account.find_or_create(quota))

    def count(
        self, account: Account, charge: Charge, request_class: RequestClass | None, presumption: Presumption | None
    ) -> None:
        """For a hold or a post-paid quota, this counts an estimate."""
        quota = charge.quota
        counter = charge.counter
        if quota.statuses:
            charge.is_attempt = True
            counter.attempts += 1
            counter.attempted_at = self._store.now

        if quota.is_post_paid:
            charge.estimated = quota.estimate(counter) if self._route_units.may_use(quota, request_class) else 0
        else:
            charge.cost = 1
            if presumption is None:
                account.add(quota, charge.window, counter, 1)
                return
            charge.estimated = 1

        counter.estimated += charge.estimated
        # The app usually names its customer first of all, which confirms the hold and queues the counter anyway.
        ends_soon = presumption is not None and presumption.is_likely and not quota.is_post_paid
        if not ends_soon:
            self.refresh(account, charge.window, counter)

    def confirm(self, account: Account, charge: Charge) -> None:
        if not charge.quota.is_post_paid:
            window, counter = account.find_or_create(charge.quota)
            account.add(charge.quota, window, counter, 1)

    def cancel(self, account: Account, charge: Charge, *, is_held: bool) -> None:
        if charge.quota.is_post_paid:
            charge.counter.estimated -= charge.estimated
        elif not is_held:
            window, _ = account.find(charge.quota)
            account.refund(window, 1)

    def end_attempt(self, caller: Caller, charge: Charge, status: int) -> None:
        with self._store.lock:
            if charge.is_attempt:
                charge.is_attempt = False
                charge.counter.attempts -= 1


class RollingCounting:
    """Also has the round trips of a rolling window, which must be made without the store's lock."""

    def __init__(self, store: QuotaStore, configured: ConfiguredQuotas, route_units: RouteUnits) -> None:
        self.redis: tuple[Any, ...] = ()  # the arguments with which ``RollingWindows`` reaches Redis
        self._store = store
        self._configured = configured
        self._route_units = route_units

    @cached_property
    def windows(self) -> RollingWindows:
        # This is an optional part (``inbound/optional_parts.py``).
        from .strategies import RollingWindows

        # All threads must get the same object.
        with self._store.lock:
            windows: RollingWindows = vars(self).setdefault("windows", RollingWindows(self._store.clock, *self.redis))
        return windows

    def close(self) -> None:
        # Windows in memory must keep their counts. Those in Redis are created again when they are needed.
        if self.redis and (windows := vars(self).pop("windows", None)) is not None:
            windows.close()

    def refresh(self, account: Account, window: Window, counter: Counter) -> None:
        """Only a hit does that."""

    def may_have_room(self, account: Account, quota: Quota, counter: Counter) -> bool:
        now = self._store.now
        is_stale = bool(self.redis) and now - counter.asked_at > _MAX_STANDING_AGE_S
        # Another process may have taken hits back: those of an address, or those whose status does not count.
        may_be_released = bool(quota.statuses) or not account.is_customer
        return is_stale or may_be_released or counter.frees_at <= now

    def ask_for_credit(self, account: Account, quota: Quota) -> bool:
        return False

    def count(
        self, account: Account, charge: Charge, request_class: RequestClass | None, presumption: Presumption | None
    ) -> None:
        """This is for a request whose hit is deferred, so that this process lets no more than the quota run."""
        counter = charge.counter
        charge.cost = 1
        if counter.frees_at <= self._store.now:
            counter.used = 0
            counter.frees_at = self._store.now + charge.window.length_s
        counter.used += 1

    def confirm(self, account: Account, charge: Charge) -> None:
        """The hit of a hold already counts."""

    def cancel(self, account: Account, charge: Charge, *, is_held: bool) -> None:
        """A hit needs ``release_hits``."""

    def end_attempt(self, caller: Caller, charge: Charge, status: int) -> None:
        with self._store.lock:
            was_open = charge.is_attempt
            charge.is_attempt = False
        if was_open:
            charge.cost = charge.quota.cost_of({}, status)
            charge.is_hit = bool(charge.cost)
            self._settle_attempt(caller, charge.quota, counts=charge.is_hit)

    # -- hits ----------------------------------------------------------------------------------------------------

    def hit(self, caller: Caller, quota: Quota) -> Standing:
        return self.windows.hit(caller.account, quota.rate, is_attempt=bool(quota.statuses))

    def note_hit(self, charge: Charge, standing: Standing) -> None:
        charge.is_hit = standing.allowed
        charge.is_attempt = standing.allowed and bool(charge.quota.statuses)

    def undo_hit(self, caller: Caller, quota: Quota) -> None:
        """Take back the hit of a request that another quota has rejected."""
        if quota.statuses:
            self._settle_attempt(caller, quota, counts=False)
        else:
            self.release_hits(caller, [quota])

    def record_standing(
        self, account: Account, quota: Quota, standing: Standing, request_class: RequestClass | None
    ) -> float:
        """Keep the result of a hit in a rolling window. Return the seconds to wait, or 0 if the hit was allowed."""
        window, counter = account.find_or_create(quota)
        counter.used = quota.amount - standing.remaining
        counter.frees_at = self._store.now + standing.reset_s
        counter.ends = self._store.now + max(window.length_s, standing.reset_s)
        counter.asked_at = self._store.now
        counter.attempts = standing.attempts
        counter.attempted_at = self._store.now - standing.attempt_age_s
        if not standing.attempts:
            account.check_threshold(quota, window, counter, 1)

        if standing.allowed or self._route_units.may_try(quota, request_class, counter):
            return 0.0
        return min(standing.reset_s, RUNNING_RETRY_S) if standing.attempts else standing.reset_s

    def _settle_attempt(self, caller: Caller, quota: Quota, *, counts: bool) -> None:
        with Account(self._store, self._configured, caller) as account:
            window, counter = account.find_or_create(quota)
            counter.attempts = max(0, counter.attempts - 1)
            if not counts:
                counter.used = max(0, counter.used - 1)
            if not counter.attempts:
                # Any number of attempts may have become hits since the last check.
                account.check_threshold(quota, window, counter, spent=counter.used)
        self.windows.end_attempt(caller.account, quota.rate, counts=counts)

    def release_hits(self, caller: Caller, quotas: Iterable[Quota]) -> None:
        """Take one hit back from the rolling window of each quota."""
        for quota in quotas:
            self.windows.release(caller.account, quota.rate)
            with Account(self._store, self._configured, caller) as account:
                _, counter = account.find_or_create(quota)
                counter.used = max(0, counter.used - 1)
