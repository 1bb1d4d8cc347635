"""The counters of one account, which a request finds once and then uses in each of its steps."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from ezthrottle_provider.scheduling import Caller

from .configured import ConfiguredQuotas
from .counters import EPSILON_S, Charge, Counter, CounterTable, Quota, SharedCounter, Window
from .probation import Probation
from .store import QuotaStore, saved_end

if TYPE_CHECKING:
    from ezthrottle_provider.sharing.exchange.quota_counts import QuotaSync

# Before a customer is sent away for longer than a minute, its credit must be known from the last second.
_LONG_REJECTION_S: Final = 60.0
_MAX_CREDIT_AGE_S: Final = 1.0
_MAX_CREDIT_WAIT_S: Final = 0.3
ALERT_FRACTION: Final = 0.8


class Account:
    """Access to the counters of a caller. ``quotas`` are those that apply to its request.

    Use it in a ``with`` block, which holds the store's lock and fixes ``now``. Hooks and I/O are deferred to the end of
    the block. A counter that was found is kept for the next blocks, until its window ends.
    """

    __slots__ = (
        "_alerts",
        "_found",
        "_store",
        "_writes",
        "calendar",
        "caller",
        "is_customer",
        "is_urgent",
        "name",
        "now",
        "quotas",
        "table",
    )

    now: float

    def __init__(
        self, store: QuotaStore, configured: ConfiguredQuotas, caller: Caller, quotas: tuple[Quota, ...] = ()
    ) -> None:
        self.caller = caller
        self.quotas = quotas
        self.name = caller.account
        self.is_customer = caller.verified and not caller.is_anonymous
        self.table = store.customers if self.is_customer else store.addresses
        self.calendar = configured.calendar_of(self.name, caller.calendar)
        self.is_urgent = False  # whether to sync with Redis at once
        self._store = store
        self._found: dict[Quota, tuple[Window, Counter]] = {}
        self._alerts: tuple[tuple[Quota, Window, int, float], ...] = ()
        self._writes: tuple[tuple[Window, Counter, int], ...] = ()  # units to add to ``usage_db``

    def __enter__(self) -> Account:
        store = self._store
        if store.needs_load:
            store.load_from_db()

        store.lock.acquire()
        try:
            self.now = store.now = store.clock()
        except BaseException:  # __exit__ is not called when __enter__ fails
            store.lock.release()
            raise
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._store.lock.release()
        if self.is_urgent or self._alerts or self._writes:
            self._run_deferred()

    def _run_deferred(self) -> None:
        store = self._store
        is_urgent, self.is_urgent = self.is_urgent, False
        alerts, self._alerts = self._alerts, ()
        writes, self._writes = self._writes, ()
        if is_urgent:
            store.request_sync()
        if not self.is_customer:
            return

        for alert in alerts:
            store.on_alert(self.name, *alert)
        if store.writer is None:
            return
        for window, counter, amount in writes:
            store.writer.add_quota_use(self.name, window.label, saved_end(window, counter), amount)

    def find(self, quota: Quota) -> tuple[Window, Counter | None]:
        """Return the current window of a quota, and the account's counter in it if there is one."""
        found = self._found.get(quota)
        if found is not None:
            window, counter = found
            # The counter of a calendar period may outlive it.
            if self.now + EPSILON_S < counter.ends and self.now < window.valid_until:
                return found

        window = quota.window(self.calendar, self.now)
        # No counter means that there is room, so a quota of 0 always has one.
        if not quota.amount:
            return self._create(quota, window)

        current = self.table.find(self.now, window.key(self.name))
        if current is not None:
            self._found[quota] = window, current
        return window, current

    def find_or_create(self, quota: Quota) -> tuple[Window, Counter]:
        window, counter = self.find(quota)
        return self._create(quota, window) if counter is None else (window, counter)

    def _create(self, quota: Quota, window: Window) -> tuple[Window, Counter]:
        found = self._found[quota] = window, self.table.find_or_create(self.now, window.key(self.name), window)
        return found

    def add(self, quota: Quota, window: Window, counter: Counter, amount: int) -> None:
        """Add units to a counter, and queue them for the usage file and for Redis."""
        counter.used += amount
        if self._store.usage_db:
            self.save(window, counter, amount)
        # Credits only lower the usage, so no alert is due below this.
        if counter.used >= ALERT_FRACTION * window.amount:
            self.check_threshold(quota, window, counter, amount)
        if self._store.sync is not None:
            self.queue_sync(window, counter, amount)

    def refund(self, window: Window, amount: int) -> None:
        self._store.refund_locked(self.name, window, amount)
        self.is_urgent = self._store.sync is not None

    def save(self, window: Window, counter: Counter, amount: int) -> None:
        """Queue units for the usage file."""
        self._writes += ((window, counter, amount),)

    def queue_sync(self, window: Window, counter: Counter, spent: int) -> None:
        """Queue a counter and its ``spent`` new units for the next sync, which starts at once if few are left."""
        sync = self._store.sync
        if sync is None:
            return

        shared: SharedCounter = counter  # type: ignore[assignment]
        shared.length_s = window.length_s if window.ends is None else 0.0
        left = window.left(counter)

        # Fetch the credit too: while the account's requests are being rejected, and otherwise every 30 seconds.
        is_rejected = left <= 0 and not spent
        if is_rejected or shared.lacks_credit(self.now, window):
            self._fetch_credit(sync, window, counter)
        if sync.enqueue(self.now, shared, verified=self.is_customer, left=left, spent=spent):
            self.is_urgent = True

    def ask_for_credit(self, window: Window, counter: Counter) -> bool:
        """Have Redis asked whether a used-up quota was refunded. Return whether to wait for the answer."""
        store = self._store
        if store.sync is None or not self.is_customer or not store.may_wait():
            return False
        if counter.ends - self.now <= _LONG_REJECTION_S:
            return False

        credit = cast("SharedCounter", counter.credit_counter())
        if credit.synced_at is not None and self.now - credit.synced_at <= _MAX_CREDIT_AGE_S:
            return False
        if self.now - credit.asked_at > _MAX_CREDIT_AGE_S:
            credit.asked_at = self.now
            self._fetch_credit(store.sync, window, counter)
            self.is_urgent = True
        return self.now - credit.asked_at < _MAX_CREDIT_WAIT_S

    def _fetch_credit(self, sync: QuotaSync, window: Window, counter: Counter) -> None:
        credit = cast("SharedCounter", counter.credit_counter())
        credit.length_s = window.length_s if window.ends is None else 0.0
        # The credit is as scarce as its counter.
        if sync.enqueue(self.now, credit, verified=self.is_customer, left=window.left(counter), spent=0):
            self.is_urgent = True

    def check_threshold(self, quota: Quota, window: Window, counter: Counter, spent: int) -> None:
        """Alert once per period when 80 % are used. Without Redis, the alert is not repeated after a restart."""
        used = counter.used - counter.credited
        threshold = ALERT_FRACTION * window.amount
        if used < threshold or counter.alerted or quota.is_zone_guard:
            return

        counter.alerted = True
        reached_before_restart = self._store.sync is None and used - spent >= threshold
        if not reached_before_restart:
            reset_s = max(0.0, counter.ends - self.now)
            self._alerts += ((quota, window, used, reset_s),)


class Charges(list[Charge]):
    """All charges of one request."""

    __slots__ = ("account", "found", "is_held", "over_quota", "probations", "table", "version")

    table: CounterTable
    version: int  # of the configured quotas

    def __init__(self, account: Account | None = None) -> None:
        self.account = account  # that makes them, unless ``prepaid.py`` does
        self.is_held = False  # they are holds, which await ``confirm`` or ``cancel``
        self.over_quota = False  # the request runs although a quota is used up
        self.probations: tuple[Probation, ...] = ()  # those that count the request as running
        # ``Prepaid.find`` sets this with ``table`` and ``version``: each quota, its window, and its counter's name. The
        # counter follows if it exists.
        self.found: tuple[tuple[Quota, Window, str, Counter | None], ...] = ()

    def begin_probation(self) -> None:
        self.probations = tuple(charge.quota.probation_of(charge.counter) for charge in self)
        for probation in self.probations:
            probation.running += 1
