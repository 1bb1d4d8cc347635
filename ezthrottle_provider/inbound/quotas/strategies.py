"""Quotas that the strategies of ``limits`` count: in Redis for all processes, or in memory while there is none.

The storages are our own. That of ``limits`` for memory has no bound, and a thread that walks all keys every 10 ms.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from limits import RateLimitItemPerSecond
from limits.storage import Storage
from limits.strategies import STRATEGIES

from ezthrottle_provider.internal.process_hooks import register_at_fork, weak_callback
from ezthrottle_provider.sharing.connection.client import RedisClient
from ezthrottle_provider.sharing.connection.key_names import KeyNames
from ezthrottle_provider.sharing.rolling_windows import SharedWindows

# Addresses have a table of their own, so that random ones evict no customer.
_MAX_WINDOWS: Final = {"customers": 100_000, "addresses": 10_000}
# A hit still counts at the very end of its window, and Redis rounds to milliseconds.
_MARGIN_S: Final = 0.002

# The previous window's count and seconds left, then the current one's. A moving window has only a current one, whose
# seconds are those of its oldest hit.
_Counts = tuple[int, float, int, float]


class Rate(NamedTuple):
    """A quota of ``amount`` requests in ``length_s`` seconds."""

    strategy: str  # "moving-window" or "sliding-window-counter"
    amount: int
    length_s: int
    label: str  # names the quota within an account; without a slash, and without the amount, which may change


class Standing(NamedTuple):
    """What is left of a ``Rate``."""

    allowed: bool
    remaining: int
    reset_s: float  # until ``remaining`` grows, or the window's length if nothing is used; always above 0
    attempts: int = 0  # hits of all processes that may yet be withdrawn; known only after an attempt
    attempt_age_s: float = 0.0  # since the latest of them began


class _WindowStorage(Storage):
    """A storage of ``limits`` that holds one window of one account, and so ignores the keys it is given."""

    base_exceptions = ()

    def _unused(self, *_: Any, **__: Any) -> Any:
        """Stand for the abstract methods of ``Storage``, which the ``hit`` of these two strategies never calls."""
        raise NotImplementedError("this storage only counts hits in a moving or sliding window")

    incr = get = get_expiry = check = reset = clear = get_sliding_window = _unused

    def hit(self, rate: Rate) -> bool:
        return STRATEGIES[rate.strategy](self).hit(RateLimitItemPerSecond(rate.amount, rate.length_s))


class _RedisWindow(_WindowStorage):
    """A window for one hit. ``reply`` keeps the counts that came with the decision, which saves a round trip."""

    def __init__(self, run: Callable[[], list[int] | None]) -> None:
        self._run = run
        self.reply: list[int] | None = None

    def acquire_entry(self, *_: Any, **__: Any) -> bool:
        self.reply = self._run()
        return bool(self.reply and self.reply[0])

    acquire_sliding_window_entry = acquire_entry


class _MemoryWindow(_WindowStorage):
    """Follows the rules of the Lua scripts of ``limits``. Call ``advance`` before each use."""

    def __init__(self) -> None:
        self._now = 0.0
        self.attempts = 0
        self.attempted_at = 0.0

        # A moving window keeps the time at which each hit expires, oldest first.
        self._hits: list[float] = []

        # A sliding window counter keeps the counts of two fixed windows, and the end of the current one.
        self._previous = 0
        self._current = 0
        self._ends_at = 0.0

    def advance(self, now: float, length_s: int) -> None:
        self._now = now
        del self._hits[: bisect_left(self._hits, now)]

        if now >= self._ends_at + length_s or not (self._previous or self._current):
            self._previous = 0
            self._current = 0
            self._ends_at = now + length_s
        elif now > self._ends_at:
            self._previous = self._current
            self._current = 0
            self._ends_at += length_s

    def counts(self, rate: Rate) -> _Counts:
        if count := min(len(self._hits), rate.amount):
            return 0, 0.0, count, self._hits[-count] - self._now
        # The end is more than one window away if the clock was set back.
        left_s = min(self._ends_at - self._now, rate.length_s)
        return self._previous, left_s, self._current, left_s + rate.length_s

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        has_room = len(self._hits) < limit
        if has_room:
            self._hits.append(self._now + expiry)
        return has_room

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        overlap_s = min(self._ends_at - self._now, expiry)
        used = int(self._previous * overlap_s / expiry) + self._current
        has_room = used < limit
        if has_room:
            self._current += 1
        return has_room

    def release(self) -> None:
        del self._hits[-1:]
        if self._current:
            self._current -= 1
        elif self._previous:
            self._previous -= 1


class RollingWindows:
    """The windows of all accounts. Thread-safe; a forked child starts with empty memory and its own connections.

    ``clock`` times the windows in memory; those in Redis follow the server's clock.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        connect: Callable[[], RedisClient] | None = None,
        names: KeyNames | None = None,
    ) -> None:
        self._clock = clock
        self._connect = connect
        self._names = names
        self._reset()
        register_at_fork(after_in_child=weak_callback(self._reset))

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._tables = {kind: OrderedDict[tuple[str, str, str], _MemoryWindow]() for kind in _MAX_WINDOWS}
        self.shared = SharedWindows(self._connect, self._names) if self._connect and self._names else None

    @property
    def may_block(self) -> bool:
        """Whether the next ``hit`` or ``peek`` would wait for Redis."""
        return self.shared is not None and self.shared.is_available

    def hit(self, account: str, rate: Rate, *, is_attempt: bool = False) -> Standing:
        """Count a request if the quota has room for it. An allowed attempt needs ``end_attempt``. Never raises."""
        action = "attempt" if is_attempt else "hit"
        in_redis = _RedisWindow(partial(self._run_in_redis, action, account, rate))
        allowed = in_redis.hit(rate)

        with self._lock:
            window = self._window_locked(account, rate)
            if in_redis.reply is None:
                allowed = window.hit(rate)
            elif allowed:
                # The hit must still count if Redis becomes unavailable.
                window.hit(rate)
            if allowed and is_attempt:
                window.attempts += 1
                window.attempted_at = self._clock()

            if in_redis.reply is None:
                age_s = self._clock() - window.attempted_at if window.attempts else 0.0
                return _standing(rate, window.counts(rate), allowed, window.attempts, age_s)

        *_, attempts, age_ms = in_redis.reply
        return _standing(rate, _counts_of(in_redis.reply), allowed, attempts, age_ms / 1000)

    def end_attempt(self, account: str, rate: Rate, *, counts: bool) -> None:
        """Let the hit of an attempt stand if it ``counts``, or else take it back. Does not wait for Redis."""
        with self._lock:
            window = self._window_locked(account, rate)
            window.attempts = max(0, window.attempts - 1)
            if not counts:
                window.release()
        self._run_in_redis("keep" if counts else "withdraw", account, rate)

    def peek(self, account: str, rate: Rate) -> Standing:
        """Return whether a request would be allowed, and count nothing. Never raises."""
        if reply := self._run_in_redis("peek", account, rate):
            return _standing(rate, _counts_of(reply))
        with self._lock:
            return _standing(rate, self._window_locked(account, rate).counts(rate))

    def release(self, account: str, rate: Rate) -> None:
        """Take the latest hit back, without waiting for Redis. Later calls in this process see the result."""
        with self._lock:
            self._window_locked(account, rate).release()
        self._run_in_redis("release", account, rate)

    def forget(self, matches: Callable[[str], bool]) -> None:
        """Drop the windows of the matching accounts from memory."""
        for table in self._tables.values():
            # Search without the lock, which requests need.
            keys = [(account, label, strategy) for account, label, strategy in list(table) if matches(account)]
            for key in keys:
                with self._lock:
                    table.pop(key, None)

    def close(self) -> None:
        """Stop using Redis."""
        if self.shared is not None:
            self.shared.close()

    def _run_in_redis(self, action: str, account: str, rate: Rate) -> list[int] | None:
        return None if self.shared is None else self.shared.run(action, account, *rate)

    def _window_locked(self, account: str, rate: Rate) -> _MemoryWindow:
        kind = "addresses" if account.startswith("ip:") else "customers"
        table = self._tables[kind]
        key = (account, rate.label, rate.strategy)

        # Inserting the window again makes it the last one to be evicted.
        window = table.pop(key) if key in table else _MemoryWindow()
        table[key] = window
        if len(table) > _MAX_WINDOWS[kind]:
            table.popitem(last=False)

        window.advance(self._clock(), rate.length_s)
        return window


def _counts_of(reply: list[int]) -> _Counts:
    _, previous, previous_ms, current, current_ms, *_ = reply
    return previous, previous_ms / 1000, current, current_ms / 1000


def _standing(
    rate: Rate, counts: _Counts, allowed: bool | None = None, attempts: int = 0, attempt_age_s: float = 0.0
) -> Standing:
    # ``get_window_stats`` of ``limits`` is not used: for a sliding window counter, its reset time is too early or 0.
    previous, previous_s, current, current_s = counts
    used = min(rate.amount, int(previous * previous_s / rate.length_s) + current)

    if not used:
        reset_s: float = rate.length_s
    elif rate.strategy == "moving-window":
        reset_s = current_s + _MARGIN_S
    elif current < used:
        # The weight of the previous window falls steadily.
        reset_s = previous_s - (used - current) * rate.length_s / previous + _MARGIN_S
    else:
        # The current window must first become the previous one.
        reset_s = current_s - used * rate.length_s / current + _MARGIN_S

    if allowed is None:
        allowed = used < rate.amount
    return Standing(allowed, rate.amount - used, max(reset_s, _MARGIN_S), attempts, attempt_age_s)
