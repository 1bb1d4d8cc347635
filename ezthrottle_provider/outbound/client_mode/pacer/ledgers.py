"""Finds a destination's total (``ratelimit/totals.py``), and keeps the ledgers of a process that has no Redis.

The jobs and the transports of a process use the same ledgers. An engine's store saves the spending of both.
"""

from __future__ import annotations

import hashlib
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

from ezthrottle_provider.internal.process_hooks import register_at_fork
from ezthrottle_provider.outbound.rules.ratelimit.budgets import BudgetWindow, Cost
from ezthrottle_provider.outbound.rules.ratelimit.totals import Answer, Ask, Ledger, Total
from ezthrottle_provider.outbound.rules.settings import Settings

MAX_TOTALS: Final = 10_000  # in memory; the least recently used one goes


def total_of(settings: Settings, origin: str, tenant: str = "") -> Total | None:
    """Return the total of a tenant at a destination, if the config sets one."""
    destination = settings.for_origin(origin)
    if not destination.has_total:
        return None

    name = hashlib.blake2b(f"{settings.config.namespace} {origin} {tenant}".encode(), digest_size=16).hexdigest()
    interval_s = 1.0 / destination.rps_total if destination.rps_total else 0.0
    # Budgets with the same unit and period would be counted in one window, so only the smallest is kept.
    budgets = {(quota.unit, quota.window_s): quota for quota in sorted(destination.budgets_total, reverse=True)}
    return Total(name, interval_s, tuple(budgets.values()))


class Ledgers(Protocol):
    """The methods of ``Ledger`` for any total. Thread-safe; none blocks or fails. Times are monotonic."""

    def ask(self, total: Total, ask: Ask) -> Future[Answer]:
        """Ask for a permit."""

    def charge(self, total: Total, stamp: float, cost: Cost) -> None:
        """Correct the cost of a permit."""

    def leave(self, total: Total, key: str) -> None:
        """Give up a key's place in the line."""

    def close(self) -> None:
        """Free threads and memory."""


class SpendingStore(NamedTuple):
    """Keeps spending over a restart. Both functions take a total's name and windows, in any thread."""

    restore: Callable[[str, Sequence[BudgetWindow]], None]
    save: Callable[[str, Sequence[BudgetWindow]], None]


@dataclass(eq=False)
class _SharedLedger:
    ledger: Ledger = field(default_factory=Ledger)
    restored: set[str] = field(default_factory=set)  # the names of the windows that include the saved spending


class _Process:
    """What all ``LocalLedgers`` share. A ledger lasts as long as one of them holds it."""

    def __init__(self) -> None:
        self.entries: WeakValueDictionary[str, _SharedLedger] = WeakValueDictionary()
        self.reset()

    def reset(self) -> None:
        """Also runs after a fork: the lock may be held, and the parent's engines do not run in the child."""
        self.lock = threading.RLock()
        self.stores: list[SpendingStore] = []


_process: Final = _Process()
register_at_fork(after_in_child=_process.reset)


class LocalLedgers:
    """Implements ``Ledgers`` in memory. Without a ``store``, it uses that of the process's first running engine."""

    def __init__(self, store: SpendingStore | None = None) -> None:
        self._store = store
        self._held: OrderedDict[str, _SharedLedger] = OrderedDict()
        if store is not None:
            with _process.lock:
                _process.stores.append(store)

    def ask(self, total: Total, ask: Ask) -> Future[Answer]:
        with _process.lock:
            answer = self._ledger_locked(total).ask(time.monotonic(), total, ask)
            if answer.stamp:
                self._save_locked(total)
        answered: Future[Answer] = Future()
        answered.set_result(answer)
        return answered

    def charge(self, total: Total, stamp: float, cost: Cost) -> None:
        with _process.lock:
            self._ledger_locked(total).charge(total, stamp, cost)
            self._save_locked(total)

    def leave(self, total: Total, key: str) -> None:
        with _process.lock:
            self._ledger_locked(total).leave(key)

    def close(self) -> None:
        # Only an engine's ledgers are dropped. A transport has no other record of what it has spent.
        with _process.lock:
            if self._store in _process.stores:
                _process.stores.remove(self._store)
                self._held.clear()

    def _store_locked(self) -> SpendingStore | None:
        return self._store or next(iter(_process.stores), None)

    def _ledger_locked(self, total: Total) -> Ledger:
        entry = _process.entries.get(total.name) or _process.entries.setdefault(total.name, _SharedLedger())
        self._held[total.name] = entry
        self._held.move_to_end(total.name)
        if len(self._held) > MAX_TOTALS:
            self._held.popitem(last=False)

        store = self._store_locked()
        for window in entry.ledger.windows(total):
            if store is None or window.name in entry.restored:
                continue
            entry.restored.add(window.name)
            saved = BudgetWindow(window.quota)
            store.restore(total.name, [saved])
            for until, units in saved.taken.items():
                window.taken[until] = window.taken.get(until, 0.0) + units
        return entry.ledger

    def _save_locked(self, total: Total) -> None:
        store = self._store_locked()
        if store is not None and total.budgets:
            store.save(total.name, self._held[total.name].ledger.windows(total))
