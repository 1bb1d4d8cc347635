"""Quotas by a *key*: a value of the request that the handler passes to ``take_quota``, such as an e-mail address.

A key is no account. Clients invent keys, so these are counted apart from customers and addresses (``key_buckets.py``),
and appear in no report or header. Only a keyed hash leaves this module.

Redis decides each charge, so that the count is exact in all processes. Without Redis, or while it is unavailable, the
files beside ``usage_db`` decide, or else this process's memory.
"""

from __future__ import annotations

import json
import logging
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeVar

from ezthrottle_provider.internal.quota_notation import UNIT, Quotas, parse_quota, split_quotas
from ezthrottle_provider.internal.request_keys import hash_key

from .configured import ConfiguredQuotas
from .counters import Quota
from .counting import RollingCounting
from .key_buckets import MAX_OWN, Bucket, Count, KeyCounters, Limit, adopt, charge
from .key_files import KeyFiles
from .labels import quota_label
from .periods import CALENDAR_UNITS, period_at
from .shortage import NO_SHORTAGE, Shortage
from .store import QuotaStore

# Each pair of a unit and a period has buckets of its own.
_MAX_LABELS: Final = 100
_FILE_ERRORS: Final = (OSError, ImportError)

T = TypeVar("T")

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class KeyedCost:
    """What a handler takes from the quotas of one key."""

    unit: str
    amount: int
    quotas: tuple[str, ...]
    key: str = field(repr=False)

    @classmethod
    def parse(cls, cost: Mapping[str, int], key: object, quota: Quotas) -> KeyedCost:
        """Check the arguments of ``take_quota``. Raises ``ValueError`` or ``TypeError``, which never quote the key."""
        if len(cost) != 1:
            raise ValueError('with a key, take one unit, as in {"logins": 1}')
        [(unit, amount)] = cost.items()
        if not isinstance(unit, str) or not re.fullmatch(UNIT, unit):
            raise ValueError('the unit must be a short lower-case word such as "logins"; pass the value as key')
        if callable(key):
            raise TypeError("key must be the value itself, such as the e-mail address, and not a function")

        try:
            quotas = split_quotas(quota)
        except ValueError as error:
            raise ValueError(f"quota {error}") from None
        units = {spec.unit for text in quotas if (spec := parse_quota(text)) is not None}
        if not units <= {"requests", unit} or len(units) > 1:
            raise ValueError(f'write each quota like "10/hour", or each like "10 {unit}/hour"')
        return cls(unit, amount, quotas, _as_text(key))


class KeyedResult(NamedTuple):
    """The result of an attempt to charge a key."""

    shortage: Shortage
    is_crowded: bool  # the key has had to share a counter


class KeyedQuotas:
    """Charges keys. Thread-safe."""

    def __init__(self, store: QuotaStore, configured: ConfiguredQuotas, rolling: RollingCounting) -> None:
        self._store = store
        self._configured = configured
        self._rolling = rolling  # has the connections to Redis
        self._files = KeyFiles(store.usage_db) if store.usage_db else None
        self._labels: set[str] = set()
        self._is_failing = False  # the files cannot be used, and the log has said so

    @property
    def has_redis(self) -> bool:
        return bool(self._rolling.redis)

    @property
    def may_block(self) -> bool:
        """Whether ``take`` may wait for Redis or for a file."""
        return self.has_redis or self._files is not None

    def take(self, cost: KeyedCost, secret: bytes, *, is_random: bool, enforces: bool) -> KeyedResult:
        """Charge a key in all of its quotas, or in none. Without ``enforces``, it is charged above them too.

        ``is_random`` says that the ``secret`` is not known to other processes. Raises ``ValueError`` only, for an app
        with too many units.
        """
        limits = [self._limit(cost.unit, text) for text in cost.quotas]
        if is_random:
            secret = self._stored_secret() or secret
        # The prefix keeps the hash from equalling that of an API key, or of the same value in another unit.
        place = KeyCounters.of(hash_key(f"quota\0{cost.unit}\0{cost.key}".encode(), secret))

        is_charged, counts = self._charge_in_redis(limits, place, cost.amount, enforces=enforces) or self._edit(
            limits, place, lambda buckets: charge(buckets, limits, place, cost.amount, enforces=enforces)
        )
        is_crowded = any(count.is_shared for count in counts)
        return KeyedResult(NO_SHORTAGE if is_charged else self._shortage(cost, limits, counts), is_crowded)

    def _limit(self, unit: str, text: str) -> Limit:
        spec = parse_quota(text)
        assert spec is not None, "KeyedCost has checked it"
        label = quota_label(spec._replace(unit=unit), "", ())
        if label not in self._labels and len(self._labels) >= _MAX_LABELS:
            raise ValueError(f"at most {_MAX_LABELS} units and periods can have keys; pass what varies as key")
        self._labels.add(label)

        if spec.period not in CALENDAR_UNITS:
            return Limit(label, spec.amount, spec.length_s)
        now = self._store.clock()
        period = period_at(now, spec.period, spec.multiple, self._configured.calendar)
        return Limit(label, spec.amount, period.ends - now)

    def _shortage(self, cost: KeyedCost, limits: Sequence[Limit], counts: Sequence[Count]) -> Shortage:
        wait_s, text = max(
            (count.left_s, text)
            for text, limit, count in zip(cost.quotas, limits, counts, strict=True)
            if count.used + cost.amount > limit.amount
        )
        quota = Quota(text, self._store.clock, owner=f"each key that takes {cost.unit!r}")
        return Shortage(wait_s, quota=quota, is_keyed=True)

    def _charge_in_redis(
        self, limits: Sequence[Limit], place: KeyCounters, amount: int, *, enforces: bool
    ) -> tuple[bool, list[Count]] | None:
        """Do what ``key_buckets.charge`` does. Return None without Redis, or if it is unavailable."""
        shared = self._rolling.windows.shared if self.has_redis else None
        if shared is None:
            return None

        arguments: list[int | str] = [f"{place.own:x}", f"{place.shared:x}", MAX_OWN, amount, int(not enforces)]
        for limit in limits:
            arguments += [limit.amount, math.ceil(1000 * limit.length_s)]
        reply = shared.take_by_key([f"{limit.label}/{place.bucket}" for limit in limits], arguments)
        if reply is None:
            return None

        rows = zip(reply[1::3], reply[2::3], reply[3::3], strict=True)
        counts = [Count(used, left_ms / 1000, bool(is_shared)) for used, left_ms, is_shared in rows]

        def adopt_all(buckets: Sequence[Bucket]) -> None:
            for bucket, limit, count in zip(buckets, limits, counts, strict=True):
                adopt(bucket, limit, place, count)

        self._edit(limits, place, adopt_all)
        return bool(reply[0]), counts

    def _edit(self, limits: Sequence[Limit], place: KeyCounters, change: Callable[[Sequence[Bucket]], T]) -> T:
        """Apply a change to a key's buckets: in the files if they can be used, or else in memory."""
        store = self._store

        def apply(packed: list[bytes]) -> T:
            now = store.clock()
            buckets = [Bucket(one, now) for one in packed]
            result = change(buckets)
            packed[:] = [bucket.pack() for bucket in buckets]
            return result

        if self._files is not None and store.is_file_current:
            try:
                with self._files.edit([limit.label for limit in limits], place.bucket) as packed:
                    return apply(packed)
            except _FILE_ERRORS as error:
                self._log_failure(self._files, error)

        names = [(limit.label, place.bucket) for limit in limits]
        with store.lock:
            packed = [store.key_buckets.get(name, b"") for name in names]
            result = apply(packed)
            store.key_buckets.update(zip(names, packed, strict=True))
        return result

    def _stored_secret(self) -> bytes | None:
        if self._files is None or not self._store.is_file_current:
            return None
        try:
            return self._files.secret
        except _FILE_ERRORS as error:
            self._log_failure(self._files, error)
            return None

    def _log_failure(self, files: KeyFiles, error: Exception) -> None:
        if not self._is_failing:
            self._is_failing = True
            _log.warning("cannot use %s, so quotas with a key are counted per process: %s", files.folder, error)


def _as_text(key: object) -> str:
    """Return a key as ASCII. It may be whatever a client has put into JSON, and no two tuples have the same text."""
    parts = key if isinstance(key, tuple) else (key,)
    return json.dumps([_part_as_text(part) for part in parts])


def _part_as_text(part: object) -> str:
    if isinstance(part, bytes):
        return part.decode("utf-8", "surrogateescape")
    return "" if part is None else str(part)
