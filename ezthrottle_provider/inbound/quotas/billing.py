"""Reads a customer's usage, and refunds some, with the same result in every process.

Both start from what is stored, in Redis or else in the usage file: first the customer's plan,
which names its counters, and then their totals. What this process has yet to report is added.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple, Protocol

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.customers import Customer, CustomerId
from ezthrottle_provider.inbound.cost import account_of
from ezthrottle_provider.scheduling import Caller, Limits
from ezthrottle_provider.sharing.connection.key_names import CREDIT
from ezthrottle_provider.sharing.exchange.plans import Plan, plan_fields

from .account import Account
from .counters import Counter, Quota, QuotaUse, SharedCounter, Window
from .enforcement import QuotaLeft, Quotas, quota_left

_NO_ROLLING_WINDOWS: Final = "Redis cannot be used for the quotas that have a strategy"


class SharedUsage(Protocol):
    """The counters and plans in Redis (``sharing/quota_admin.py``). Each method raises ``ConnectionError``."""

    def read_plan(self, account: str) -> Plan | None: ...

    def read_counts(self, counters: Sequence[str]) -> Mapping[str, tuple[int, float]]: ...

    def add_credits(self, account: str, refunds: Iterable[tuple[str, float, int]]) -> None: ...


class _Balance(NamedTuple):
    """One account's use of a quota in its current window."""

    quota: Quota
    window: Window
    used: int  # less credits
    reset_s: float
    ends: float | None  # when its counter expires; None if the account has used nothing
    counted_here: int  # by this process, with the estimates of its running requests

    @property
    def is_local(self) -> bool:
        return self.counted_here > 0


class Billing:
    """``shared`` is None without Redis. ``last_seen`` returns the customer with an id, if this process knows it.

    ``is_active`` says whether an account has sent requests to this process lately.
    """

    def __init__(
        self,
        quotas: Quotas,
        config: InboundConfig,
        shared: SharedUsage | None,
        last_seen: Callable[[str], Customer | None] = lambda id_: None,
        is_active: Callable[[str], bool] = lambda account: False,
    ) -> None:
        self._quotas = quotas
        self._store = quotas.store
        self._configured = quotas.configured
        self._config = config
        self._shared = shared
        self._last_seen = last_seen
        self._is_active = is_active

    def usage(self, customer: CustomerId) -> list[QuotaLeft]:
        """Return each quota of a customer, except those of routes. Raises ``ConnectionError``."""
        caller = self._caller_of(account_of(customer), self._plan_of(customer))
        found: dict[str, QuotaLeft] = {}
        for quota, window, used, reset_s, _, _ in self._balances(caller, self._configured.for_request(caller, None)):
            if not self._quotas.reported.applies(quota, used):
                continue
            if quota.is_zone_guard:
                # The guard's counter outlives the period, so only its usage is shown.
                guarded = found[quota.name]
                used = max(used, guarded.used)
                reset_s = guarded.reset_s
                window = replace(window, label=guarded.period)
            found[quota.name] = quota_left(quota, window, used, reset_s)
        return list(found.values())

    def is_stored(self, account: str) -> bool:
        """Return whether an account has a plan, or has used the quota of any tier. Raises ``ConnectionError``."""
        if self._stored_plan(account) is not None:
            return True
        balances = self._balances(self._caller_of(account, None), self._configured.of_any_tier(account))
        return any(balance.used for balance in balances)

    def credit(
        self, customer: CustomerId, costs: Mapping[str, int], *, route: str = "", is_serving: bool = False
    ) -> list[str]:
        """Refund amounts by unit, and return the labels of their windows; none if there is nothing to refund.

        Raises ``ValueError`` for a customer that is not known, and ``OSError`` if the refund cannot be stored.

        A process that ``is_serving`` requests reports the refund of what it has counted itself like that usage: in
        the background, and after an outage of Redis if need be. Any other refund is stored before this returns.
        """
        try:
            caller, refunds = self._find_refunds(customer, costs, route)
        except ConnectionError:
            if is_serving:
                with suppress(ValueError):
                    alone = Billing(self._quotas, self._config, None, self._last_seen)
                    # Without a window here, the usage may be one that only Redis knows.
                    credited = alone.credit(customer, costs, route=route, is_serving=True)
                    if credited or not alone._has_quota(customer, costs, route):
                        return credited
            raise

        fixed = {balance: amount for balance, amount in refunds.items() if not balance.quota.is_rolling}
        self._refund_fixed(caller, fixed, may_defer=is_serving or not self._has_store)
        for balance, amount in refunds.items():
            if balance.quota.is_rolling:
                self._quotas.rolling.release_hits(caller, [balance.quota] * min(amount, balance.used))
                # Reading the window sends the releases first.
                self._rolling_balance(caller, balance.quota)
        return [balance.window.label for balance in refunds if not balance.quota.is_zone_guard]

    @property
    def _uses_file(self) -> bool:
        return self._store.is_file_current and self._shared is None and self._store.sync is None

    @property
    def _has_store(self) -> bool:
        return self._shared is not None or self._uses_file

    # -- plans ---------------------------------------------------------------------------------------------------

    def _plan_of(self, customer: CustomerId) -> Customer | None:
        """Return a customer with the plan that is given, or else with the one that the app has last stated."""
        account = account_of(customer)
        if not account.startswith("id:"):
            return None

        stated = self._stored_plan(account) or self._last_seen(account[3:])
        if not isinstance(customer, Customer) or not plan_fields(customer):
            return stated
        if stated is None or customer.timezone or customer.billing_day:
            return customer
        return replace(customer, timezone=stated.timezone, billing_day=stated.billing_day)

    def _stored_plan(self, account: str) -> Customer | None:
        plans = [self._store.unsent_plans.get(account)]
        if self._store.is_file_current and self._store.writer is not None:
            plans.append(self._store.writer.read_plan(account))
        if self._shared is not None:
            plans.append(self._shared.read_plan(account))
        latest = max(filter(None, plans), default=None)
        return None if latest is None else latest.as_customer(account)

    def _caller_of(self, account: str, customer: Customer | None) -> Caller:
        config = self._config
        trusts_addresses = config.identify == "ip" and config.trust_keys
        if account.startswith("ip:") and not trusts_addresses:
            return Caller(account, "", False, Limits(), tier="unverified")

        entry = config.customers.get(account[3:]) if account.startswith("id:") else None
        tier = (customer and customer.tier) or (entry and entry.tier) or "default"
        caller = Caller(account, "", True, Limits(), tier=tier if tier in config.tiers else "default")
        if customer is not None:
            caller.quota = customer.quota
            caller.calendar = (customer.timezone, customer.billing_day)
        return caller

    # -- counts --------------------------------------------------------------------------------------------------

    def _balances(self, caller: Caller, quotas: Iterable[Quota]) -> list[_Balance]:
        with Account(self._store, self._configured, caller) as account:
            windows = {quota: quota.window(account.calendar) for quota in quotas}
            fixed = {quota: window for quota, window in windows.items() if not quota.is_rolling}
            unconfirmed = {quota: _unconfirmed(account, window) for quota, window in fixed.items()}

        # The stores are read without the lock, which requests need.
        found = {quota: self._rolling_balance(caller, quota) for quota in windows if quota.is_rolling}
        totals = self._read_totals(account.name, fixed.values()) if fixed else {}

        with Account(self._store, self._configured, caller) as account:
            for quota, window in fixed.items():
                counter = account.table.find(account.now, window.key(account.name))
                total, ends = totals.get(window.label, (None, None))
                counted_here = 0 if counter is None else counter.used + counter.estimated
                if ends is None and counter is not None and counted_here:
                    ends = counter.ends

                reset_s = window.reset_s(account.now, counter)
                if window.ends is None and ends is not None:
                    reset_s = max(0.0, ends - self._store.now)
                used = _used(counter, total, unconfirmed[quota])
                found[quota] = _Balance(quota, window, used, reset_s, ends, counted_here)
        return [found[quota] for quota in windows]

    def _rolling_balance(self, caller: Caller, quota: Quota) -> _Balance:
        standing = self._quotas.rolling.windows.peek(caller.account, quota.rate)
        if self._shared is not None and not self._quotas.rolling.windows.may_block:
            raise ConnectionError(_NO_ROLLING_WINDOWS)

        used = quota.amount - standing.remaining
        ends = self._store.clock() + standing.reset_s if used else None
        return _Balance(quota, quota.window(), used, standing.reset_s, ends, counted_here=0)

    def _read_totals(self, account: str, windows: Iterable[Window]) -> Mapping[str, tuple[int, float | None]]:
        """Return the stored usage less credits, and the end of its counter if there is one, by label."""
        if self._shared is None:
            writer = self._store.writer
            return writer.read_totals(account) if writer is not None and self._uses_file else {}

        labels = {window.key(account): window.label for window in windows}
        counts = self._shared.read_counts(list(labels))
        now = self._store.clock()
        return {labels[key]: (used, now + left_s if left_s else None) for key, (used, left_s) in counts.items()}

    # -- refunds -------------------------------------------------------------------------------------------------

    def _find_refunds(
        self, customer: CustomerId, costs: Mapping[str, int], route: str
    ) -> tuple[Caller, dict[_Balance, int]]:
        """Return the amount for each window. Raises ``ValueError`` if there is none, and the customer is not known."""
        account = account_of(customer)
        stated = self._plan_of(customer)
        caller = self._caller_of(account, stated)
        plan = self._configured.for_request(caller, None)
        is_plan_known = stated is not None or account.removeprefix("id:") in self._config.customers
        # The usage of a calendar period may still be on its way to the store, and its credit can wait there.
        credits_ahead = self._has_store and is_plan_known

        refunds = {}
        for unit, amount in costs.items():
            with Account(self._store, self._configured, caller) as transaction:
                quotas = self._configured.in_unit(unit, account, route, transaction.calendar, plan)
                own = [quota.window(transaction.calendar) for quota in (quotas if route else plan)]
            awaited = {window.label for window in own if credits_ahead and window.ends is not None}

            balances = self._balances(caller, quotas)
            refundable = [one for one in balances if one.ends is not None or one.window.label in awaited]
            refunds.update(dict.fromkeys(refundable, amount))

        if not (refunds or credits_ahead or self._is_known_here(account) or self.is_stored(account)):
            raise ValueError(self._why_no_refund(account, " or ".join(costs)))
        return caller, refunds

    def _is_known_here(self, account: str) -> bool:
        is_seen = account.startswith("id:") and self._last_seen(account[3:]) is not None
        return is_seen or self._is_active(account)

    def _has_quota(self, customer: CustomerId, units: Iterable[str], route: str) -> bool:
        caller = self._caller_of(account_of(customer), self._plan_of(customer))
        plan = self._configured.for_request(caller, None)
        return bool(route) or any(quota.counted_unit in units for quota in plan)

    def _why_no_refund(self, account: str, unit: str) -> str:
        missing = f"has no usage of {account} in {unit} in the current periods, so nothing was refunded"
        if self._shared is not None:
            return f"Redis {missing}"
        if self._uses_file:
            return f"{self._store.usage_db} {missing}; it lacks the last 5 seconds, and quotas with a strategy"
        return f"this process {missing}; to reach other processes, set redis_url or usage_db"

    def _refund_fixed(self, caller: Caller, refunds: Mapping[_Balance, int], *, may_defer: bool) -> None:
        deferred = {one: self._own_part(one, amount) for one, amount in refunds.items() if may_defer and one.is_local}
        rest = {one: amount - deferred.get(one, 0) for one, amount in refunds.items()}
        # This comes first, because only this can fail.
        self._store_credits(caller.account, {one: amount for one, amount in rest.items() if amount})

        with Account(self._store, self._configured, caller) as account:
            account.is_urgent = bool(deferred) and self._store.sync is not None
            for balance, amount in deferred.items():
                account.refund(balance.window, amount)

    def _own_part(self, balance: _Balance, amount: int) -> int:
        """Return what this process refunds of its own counter. The usage file carries the rest to all processes."""
        return min(amount, balance.counted_here) if self._uses_file else amount

    def _store_credits(self, account: str, refunds: Mapping[_Balance, int]) -> None:
        now = self._store.clock()
        rows = []
        for balance, amount in refunds.items():
            window = balance.window
            ends = balance.ends if window.ends is None else window.ends + window.kept_s
            assert ends is not None, "a window without a fixed end is credited only where it has a counter"
            rows.append(QuotaUse(account, window.label + CREDIT, ends, amount))
        if not rows:
            return

        writer = self._store.writer
        if self._shared is not None:
            self._shared.add_credits(account, [(row.period, row.ends - now, row.used) for row in rows])
        if writer is None:
            return
        if self._shared is None:
            writer.write_credits(rows)
        else:
            for row in rows:
                writer.add_quota_use(*row)


def _unconfirmed(account: Account, window: Window) -> int:
    """Return the units that this process has counted in a window, and Redis has not confirmed yet."""
    counter = account.table.find(account.now, window.key(account.name))
    return counter.unsent + counter.in_flight if isinstance(counter, SharedCounter) else 0


def _used(counter: Counter | None, total: int | None, unconfirmed: int) -> int:
    """Return the units used, less credits.

    ``total`` is what Redis or the usage file has, if anything. ``unconfirmed`` was counted before ``total`` was read.
    """
    known = 0 if counter is None else counter.used - counter.credited
    if total is None:
        return known
    if not isinstance(counter, SharedCounter):
        return max(total, 0)

    unsent = counter.unsent
    if isinstance(counter.credit, SharedCounter):
        unsent -= counter.credit.unsent
    # The total from Redis may lack the units that are in flight, or that were while it was read.
    may_lack_units = counter.in_flight or counter.unsent < unconfirmed
    at_least = known if may_lack_units else 0
    return max(total + unsent, at_least)
