"""Quotas: the number of requests, or of tokens and other units, that a customer may use per minute, day, month or year.

Each customer has its own count, also if its tier shares one queue. Unverified callers have a quota only if the tier
``unverified`` has one; it applies to each address. Some costs are known only when a request has ended: tokens, or
whether a login failed. Until then an estimate counts, in this process alone: the totals of several may only grow.

In one process a quota in requests is exact, also with many threads; one in units is exceeded at most by what is under
way. **Without Redis each process counts alone**: a customer can use its quota once in every process, less the use that
the file ``usage_db`` contained when that process started.

With Redis all processes share one count, and no request waits for it: a process decides by the last total from Redis
plus its own use since then. So **a quota can be exceeded by the requests of a customer within two exchanges, and by two
requests for each process** that had not exchanged its count for two seconds. Near the end of a quota, exchanges begin
at once and take a few milliseconds (measured: 2 to 4 requests above 100, from 3 processes at 300 to 3,000 requests/s
together; 26 above 1,000 from 8 processes on 2 busy cores). Two exchanges take up to a second if more than 32 processes
use up a quota in one burst, if more than 50 quotas a second come near their ends in one process, and before the first
connection to Redis; and a multiple of that with more than 200 customers active in one process within 2 seconds.

While Redis is away, each process continues from the last known count, and sends its own use afterwards. If Redis lost
counts, the processes restore them (``sharing/quotas``). A killed process loses the use that it had not sent, up to half
a second of it. Redis decides when windows shorter than a day end.

With ``usage_db``, the counts for a day and longer survive a restart, except for the last 5 seconds of a killed process.
Without ``usage_db`` and Redis they start at 0. With both, the count in Redis wins, and the file is used where Redis has
none. (A customer that is known only by its hashed key is recognised after a restart, and by other processes, only if
``secret`` is configured.) Beyond 100,000 customers (10,000 addresses), some of those with the lowest use are forgotten.
"""

from __future__ import annotations

import atexit
import math
import os
import threading
import time
import weakref
from collections import deque
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, cast

from ezthrottle_provider.headers import Policy

from .counts import CREDIT, Charge, ConfiguredQuotas, Tally
from .usage import Ledger, read_usage

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from ezthrottle_provider.config import CustomerEntry, Tier
    from ezthrottle_provider.scheduling import Caller, Ticket
    from ezthrottle_provider.sharing.messages import UsageReply, UsageRequest
    from ezthrottle_provider.sharing.quota_sync import QuotaSync

    from .counts import Count, Quota, SharedCount, Window
    from .gate import Gate
    from .policies import RouteQuota
    from .usage import QuotaUse, UsageRow

__all__ = ["Quotas"]

_MOST_CUSTOMERS: Final = 100_000  # some 250 bytes each
_MOST_ADDRESSES: Final = 10_000
_ANY_ADDRESS: Final = "ip:*"  # no address is called that
_RESTORED_AT_ONCE: Final = 100  # counts: requests wait for the lock meanwhile
_PATIENCE_S: Final = 0.001
_ASK_FOR_CREDIT_S: Final = 30.0  # for a customer that has something left


class Quotas:
    """Counts requests against the quotas of their customers, and for the usage report. Thread-safe.

    ``active`` is false if no tier has a quota and ``usage_db`` is not set. ``clock`` returns seconds since 1970. Errors
    of the file are logged, and never fail a request.
    """

    def __init__(
        self, tiers: Mapping[str, Tier], *, usage_db: str = "", clock: Callable[[], float] = time.time
    ) -> None:
        self._clock = clock
        self._usage_db = usage_db
        self._gate: Gate | None = None
        self._behind = False  # whether the file has counts that are not known here yet
        self._configured = ConfiguredQuotas(self._time)
        self._begin()
        self.update(tiers)
        if usage_db:
            self._catch_up()
            atexit.register(_weakly(self.close))
            self._begin_in_children()

    @property
    def costs_later(self) -> bool:
        """Whether there was a quota whose costs are known only at the end of a request."""
        return self._configured.costs_later

    def share(self, gate: Gate) -> Quotas:
        """Share the counts with other processes, before the first request; return what ``SyncThread`` needs of them."""
        if not self._usage_db:
            self._begin_in_children()
        self._gate = gate
        self._begin()
        if self._behind:
            self._catch_up()
        return self

    def update(
        self,
        tiers: Mapping[str, Tier],
        *,
        customers: Mapping[str, CustomerEntry] = MappingProxyType({}),
        routes: Iterable[RouteQuota] = (),
        enforce: bool = True,
    ) -> None:
        """Replace the quotas by those of these tiers, customers and routes; the counts continue.

        Without ``enforce``, ``exhausted`` still says which requests are above a quota, but ``spend`` refuses none.
        """
        self._enforce = enforce
        self._prices = {name: tier.overage_price for name, tier in tiers.items()}
        self._configured.replace(tiers, customers, routes)
        self.active = bool(self._usage_db) or self._configured.is_everywhere

    def exhausted(self, caller: Caller, route: RouteQuota | None = None) -> float | None:
        """Return the seconds (above 0) until all used-up quotas are reset; None if the caller has some left of each."""
        account = _account(caller)
        quotas = self._configured.of(caller, account, route)
        if not quotas:
            return None
        if self._behind:
            self._catch_up()
        wait_s = 0.0
        with self._lock:
            self._now = self._clock()
            tally = self._tally(caller.verified)
            for quota in quotas:
                if quota.rejects:
                    window = quota.window()
                    name = window.name(account)
                    count = tally.find(name)
                    if count is not None:
                        wait_s = max(wait_s, tally.wait_s(window, count))
                        if self._telling is not None:
                            self._note(self._telling, name, window, count, verified=caller.verified)
        if wait_s:
            self._ledger.watch()  # somebody may give it units back
        return wait_s or None

    def spend(self, caller: Caller, ticket: Ticket | None = None, route: RouteQuota | None = None) -> float | None:
        """Count a request that is about to run; if a quota is used up, return the seconds until it is reset.

        If the tier allows overage, the request counts as one over the quota, and the result is None. Where the cost is
        known only later, an estimate counts until then. The ``ticket`` remembers this, also for ``policies``.
        """
        account, verified = _account(caller), caller.verified
        quotas = self._configured.of(caller, account, route)
        over = urgent = False
        used: list[Window] = []
        if quotas:
            if self._behind:
                self._catch_up()
            with self._lock:
                self._now = self._clock()
                tally = self._tally(verified)
                wait_s = 0.0
                found = []
                for quota in quotas:
                    window = quota.window()
                    name = window.name(account)
                    found.append((quota, window, name))
                    count = tally.find(name)
                    if count is not None and (left_s := tally.wait_s(window, count)):
                        over = True
                        if quota.rejects and self._enforce:
                            wait_s = max(wait_s, left_s)
                if wait_s:
                    return wait_s
                charges = []
                for quota, window, name in found:
                    count = tally.open(name, window)
                    count.admitted += 1
                    charge = Charge(quota, count)
                    charges.append(charge)
                    if quota.costs_later:
                        charge.estimated = quota.estimate(count)
                        count.estimated += charge.estimated
                    else:
                        charge.cost = 1
                        count.used += 1
                        used.append(window)
                    if self._telling is not None:
                        spent = charge.cost or 0
                        urgent |= self._note(self._telling, name, window, count, verified=verified, spent=spent)
                if ticket is not None:
                    ticket.counted = charges
            if urgent:
                self._hurry()
        if self.active:
            # One row for all addresses, since a caller can use any number of them.
            self._ledger.count(account if verified else _ANY_ADDRESS, caller.tier, over_quota=over)
            if verified and self._usage_db:
                self._write(account, used, 1)
        return None

    def correct(self, ticket: Ticket, costs: Mapping[str, float], status: int) -> None:
        """Replace the estimates for a request whose response begins by the ``costs`` that are known by now."""
        if not getattr(ticket, "counted", None):
            return
        with self._lock:
            for charge in ticket.counted:
                quota = charge.quota
                if quota.costs_later and (quota.statuses or quota.unit in costs):
                    cost = charge.cost = quota.cost_of(costs, status)
                    charge.count.estimated += cost - charge.estimated
                    charge.estimated = cost

    def count_costs(self, ticket: Ticket, costs: Mapping[str, float], status: int) -> None:
        """Count what a request has used that has ended; calling it again does nothing.

        It counts in the present period, also if the request began in the one before.
        """
        if not getattr(ticket, "counted", None):
            return
        caller = ticket.caller
        account, verified = _account(caller), caller.verified
        urgent = False
        used = []
        with self._lock:
            charges, ticket.counted = ticket.counted, []
            self._now = self._clock()
            tally = self._tally(verified)
            for charge in charges:
                quota = charge.quota
                if not quota.costs_later:
                    continue
                charge.count.estimated -= charge.estimated
                cost = quota.cost_of(costs, status)
                window = quota.window()
                name = window.name(account)
                count = tally.open(name, window)
                if not quota.statuses:
                    quota.learn(count, cost)
                if cost:
                    count.used += cost
                    used.append((window, cost))
                    if self._telling is not None:
                        urgent |= self._note(self._telling, name, window, count, verified=verified, spent=cost)
        if urgent:
            self._hurry()
        if verified:
            for window, cost in used:
                self._write(account, [window], cost)

    def policies(
        self, caller: Caller, ticket: Ticket | None = None, route: RouteQuota | None = None
    ) -> tuple[Policy, ...]:
        """Return a caller's quotas as policies for the RateLimit headers; ``reset_s`` is rounded up.

        With the ``ticket`` of a request that was counted, those that this process counted after it are left out. So of
        several requests at once, each response tells another number.
        """
        account = _account(caller)
        quotas = self._configured.of(caller, account, route)
        if not quotas:
            return ()
        charges = () if ticket is None else getattr(ticket, "counted", ())
        with self._lock:
            self._now = self._clock()
            tally = self._tally(caller.verified)
            return tuple(self._policy(quota, tally, account, charges) for quota in quotas)

    def _policy(self, quota: Quota, tally: Tally, account: str, charges: Iterable[Charge]) -> Policy:
        window = quota.window()
        count = tally.find(window.name(account))
        left, cost, known = quota.amount, None, 0
        reset_s = tally.left_s(window, count)
        if count is not None:
            left += count.credited - count.used - count.estimated
            for charge in charges:
                if charge.count is count:
                    cost = charge.cost
                    if quota.costs_later:
                        known = cost or 0
                    else:
                        left += count.admitted - charge.place
            left = min(quota.amount + count.credited, max(0, left))
            reset_s = tally.wait_s(window, count, known) or reset_s
        # Where requests above the quota run, a zero is left out: it would stop a client that may continue.
        remaining = left if left or (quota.rejects and self._enforce) else None
        return Policy(
            quota.name,
            quota.amount,
            unit="requests" if quota.statuses else quota.unit,
            window_s=window.length_s,
            remaining=remaining,
            reset_s=math.ceil(reset_s),
            cost=cost,
        )

    def credit(self, account: str, costs: Mapping[str, int], *, route: str = "") -> None:
        """Give units back to an account, in the present period of all its quotas in these units.

        With a ``route`` in those of that route instead. Raises ``ValueError`` if no quota is in one of the units.
        """
        if self._behind:
            self._catch_up()
        with self._lock:
            self._now = self._clock()
            for unit, amount in costs.items():
                for window in self._configured.windows(unit, account, route):
                    self._give_back(account, window, amount)
        if self._telling is not None:
            self._hurry()

    def windows(self, unit: str, account: str, *, route: str = "") -> dict[str, float | None]:
        """Return the labels and ends of the present windows of an account's quotas in a unit, or of those of a route.

        Raises ``ValueError`` without any.
        """
        with self._lock:
            self._now = self._clock()
            return {window.label: window.ends for window in self._configured.windows(unit, account, route)}

    def _give_back(self, account: str, window: Window, amount: int) -> None:
        name = window.name(account)
        verified = not account.startswith("ip:") or self._tally(True).find(name) is not None
        tally = self._tally(verified)
        count = tally.find(name)
        if count is None:
            if self._telling is None and (window.ends is None or not self._usage_db):
                return  # it has used nothing
            count = tally.open(name, window)
        credit = count.give_back()
        credit.used += amount
        if self._telling is not None:
            shared = cast("SharedCount", credit)
            shared.length_s = window.length_s if window.ends is None else 0.0
            self._telling.note(self._now, name + CREDIT, shared, verified=verified, left=0, spent=amount)
        if verified and window.ends is not None:
            self._ledger.use(account, window.label + CREDIT, window.ends, amount)

    def usage(self) -> list[UsageRow]:
        """Return the usage report: all rows of ``usage_db``; without it, this month's counts of this process.

        Raises ``OSError`` or ``sqlite3.Error`` when the file cannot be read.
        """
        if not self._usage_db:
            return self._ledger.rows(prices=self._prices)
        self._ledger.flush()
        return read_usage(self._usage_db, prices=self._prices)

    def close(self) -> None:
        """Save the counts. It may be called more than once, and counting may continue afterwards."""
        self._ledger.close()

    # -- other processes -----------------------------------------------------------------------------------------

    # The ``SyncThread`` calls these under the gate's lock. It never waits there for this object's lock: the thread that
    # holds it may need the gate's lock, when the garbage collector closes a coroutine that has a slot.

    def compose(self, process: str) -> UsageRequest | None:
        """Return a message with the use in this process since the last one; None if there is none."""
        if not self._lock.acquire(timeout=_PATIENCE_S):
            self._insist()
            return None
        try:
            self._now = now = self._clock()
            telling = self._take_in(now)
            message = telling.compose(now, process)
            behind = telling.behind(now)
        finally:
            self._lock.release()
        if behind:
            self._insist()
        return message

    def adopt(self, message: UsageRequest, answer: UsageReply) -> None:
        """Update the counts from a reply of Redis, at the latest before the next message."""
        self._heard.append((message, answer))
        if self._lock.acquire(timeout=_PATIENCE_S):
            try:
                self._now = self._clock()
                self._take_in(self._now)
            finally:
                self._lock.release()

    def give_up(self) -> None:
        """Forget the message that Redis refused."""
        self._heard.append(None)

    def _take_in(self, now: float) -> QuotaSync:
        telling = self._telling
        assert telling is not None, "it is shared"
        while self._heard:  # at most one: the next message is sent after this reply was processed
            heard = self._heard.popleft()
            if heard is None:
                telling.give_up()
            else:
                telling.adopt(now, *heard)
        return telling

    def _note(
        self, telling: QuotaSync, name: str, window: Window, count: Count, *, verified: bool, spent: int = 0
    ) -> bool:
        """Note a count for the next message; return True if that should be sent at once."""
        shared = cast("SharedCount", count)  # as it is since ``share``
        shared.length_s = window.length_s if window.ends is None else 0.0
        left = window.amount + count.credited - count.used
        asked_at = shared.begins if shared.credit is None else cast("SharedCount", shared.credit).seen_at
        if (left <= 0 and not spent) or self._now - asked_at >= _ASK_FOR_CREDIT_S:
            credit = cast("SharedCount", shared.give_back())
            credit.length_s = shared.length_s
            telling.note(self._now, name + CREDIT, credit, verified=verified, left=0, spent=0)
        return telling.note(self._now, name, shared, verified=verified, left=left, spent=spent)

    def _hurry(self) -> None:
        """Ask for an exchange now. Not under our lock: it may take the gate's."""
        self._insist()
        if self._gate is not None and self._gate.urge is not None:
            self._gate.urge()

    def _insist(self) -> None:
        if self._gate is not None and self._gate.scheduler.shares is not None:
            self._gate.scheduler.shares.urgent = True

    # -- internals -----------------------------------------------------------------------------------------------

    def _begin_in_children(self) -> None:
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=_weakly(self._begin))

    def _begin(self) -> None:
        """Start with empty counts: in a new process, and in a forked child, which must not use the parent's locks.

        The parent saves and sends its own counts. The child reads them from the file or from Redis, like any new
        process.
        """
        self._lock = threading.Lock()
        self._now = 0.0
        self._tallies: dict[bool, Tally] = {}
        self._ledger = Ledger(self._usage_db, restore=self._restore, clock=self._clock)
        self._behind = bool(self._usage_db)
        self._heard: deque[tuple[UsageRequest, UsageReply] | None] = deque()
        self._telling: QuotaSync | None = None
        if self._gate is not None:
            from ezthrottle_provider.sharing.quota_sync import QuotaSync  # only here are there others to tell

            self._telling = QuotaSync(most_customers=_MOST_CUSTOMERS, most_addresses=_MOST_ADDRESSES)

    def _catch_up(self) -> None:
        # Concurrent requests wait here too: no quota is checked before the counts of the file are added.
        self._ledger.flush()
        self._behind = False

    def _restore(self, counts: list[QuotaUse]) -> None:
        for first in range(0, len(counts), _RESTORED_AT_ONCE):
            with self._lock:
                self._now = self._clock()
                for account, period, ends, used in counts[first : first + _RESTORED_AT_ONCE]:
                    # Later, the processes that share a Redis hear of credits through that.
                    if self._behind or self._telling is None or not period.endswith(CREDIT):
                        self._tally(True).restore(account, period, ends, used)

    def _write(self, account: str, windows: Iterable[Window], amount: int) -> None:
        """Keep the use of calendar periods for a restart."""
        for window in windows:
            if window.ends is not None:
                self._ledger.use(account, window.label, window.ends, amount)

    def _tally(self, verified: bool) -> Tally:
        # One for customers and one for addresses, so that new addresses never push out a customer.
        tally = self._tallies.get(verified)
        if tally is None:
            most = _MOST_CUSTOMERS if verified else _MOST_ADDRESSES
            tally = self._tallies[verified] = Tally(self._time, most=most, shared=self._telling is not None)
        return tally

    def _time(self) -> float:
        # Constant during a decision, under the lock, so that all steps of it use the same period.
        return self._now


def _account(caller: Caller) -> str:
    """The account of a quota. On a shared queue, the caller's ``customer`` is the tier, and ``key`` the customer."""
    return caller.customer if caller.account_queue else caller.key


def _weakly(method: Callable[[], None]) -> Callable[[], None]:
    """Call a method while its object lives, without keeping it alive: ``atexit`` never drops its functions."""
    known = weakref.WeakMethod(method)

    def call() -> None:
        alive = known()
        if alive is not None:
            alive()

    return call
