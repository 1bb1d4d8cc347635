"""The counts of a quota by key: of a fixed size, although clients invent the keys, and never evicted.

A key's hash picks one of the quota's *buckets*, and two counters in it: its *own*, and one that it *shares* with other
keys. It uses the first of these whose window is running. If there is none, it begins its own, or else the shared one
if the bucket is full. So a counter lasts until its window ends, and a key is never counted too low. Only a key that
has found its bucket full can be counted too high, as in a count-min sketch of one row.

``sharing/lua/keyed_quota.lua`` has the same rules. The sizes and the packing are stored formats.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

# With 100,000 keys, fewer than one in a hundred finds its bucket full, and hardly two of those meet in a counter.
BUCKETS: Final = 4096
MAX_OWN: Final = 32  # counters in a bucket
_SHARED: Final = 64  # Redis packs a hash tightly up to 128 fields
_OWN_BIT: Final = 1 << 63  # tells the names of own counters from those of shared ones
_MAX_USED: Final = 2**53  # Lua counts exactly up to here
_COUNTER: Final = struct.Struct("<QQd")  # name, units used, end in Unix time
BUCKET_BYTES: Final = (MAX_OWN + _SHARED) * _COUNTER.size


class KeyCounters(NamedTuple):
    """Where a key is counted: the number of its bucket, and the names of its two counters."""

    bucket: int
    own: int
    shared: int

    @classmethod
    def of(cls, digest: str) -> KeyCounters:
        """Return the place for a hash of 32 hex digits."""
        return cls(int(digest[16:24], 16) % BUCKETS, int(digest[:16], 16) | _OWN_BIT, int(digest[24:], 16) % _SHARED)


class Limit(NamedTuple):
    """One quota of a key."""

    label: str  # names its buckets; see ``labels.py``
    amount: int
    length_s: float  # of a window that begins now


class Count(NamedTuple):
    """What a key has used of one quota."""

    used: int
    left_s: float  # of its window
    is_shared: bool


class Bucket:
    """The running counters of a bucket, unpacked for one decision at the time ``now``."""

    def __init__(self, packed: bytes, now: float) -> None:
        self._now = now
        self._counters = {name: (used, ends) for name, used, ends in _COUNTER.iter_unpack(packed) if ends > now}

    def pack(self) -> bytes:
        packed = b"".join(_COUNTER.pack(name, used, ends) for name, (used, ends) in self._counters.items())
        # Only a damaged file can have held so many.
        return packed[-BUCKET_BYTES:]

    def find(self, place: KeyCounters, limit: Limit) -> Count:
        for name in (place.own, place.shared):
            if name in self._counters:
                used, ends = self._counters[name]
                # The clock may have been set back.
                return Count(used, min(ends - self._now, limit.length_s), name == place.shared)

        is_full = sum(name >= _OWN_BIT for name in self._counters) >= MAX_OWN
        return Count(0, limit.length_s, is_full)

    def put(self, place: KeyCounters, count: Count) -> None:
        if count.used:
            name = place.shared if count.is_shared else place.own
            self._counters[name] = (count.used, self._now + count.left_s)


def charge(
    buckets: Sequence[Bucket], limits: Sequence[Limit], place: KeyCounters, amount: int, *, enforces: bool
) -> tuple[bool, list[Count]]:
    """Charge an amount to a key in all of its quotas, or in none. Return whether it was, and the counts afterwards."""
    counts = [bucket.find(place, limit) for bucket, limit in zip(buckets, limits, strict=True)]
    fits = all(count.used + amount <= limit.amount for count, limit in zip(counts, limits, strict=True))

    is_charged = fits or not enforces
    if is_charged:
        counts = [count._replace(used=min(count.used + amount, _MAX_USED)) for count in counts]
    for bucket, count in zip(buckets, counts, strict=True):
        bucket.put(place, count)
    return is_charged, counts


def adopt(bucket: Bucket, limit: Limit, place: KeyCounters, count: Count) -> None:
    """Copy a key's count from Redis, so that it still holds if Redis becomes unavailable."""
    known = bucket.find(place, limit)
    if count.used > known.used:
        # A running counter may have the counts of other keys, which must not end early.
        left_s = max(known.left_s, count.left_s) if known.used else count.left_s
        bucket.put(place, Count(count.used, left_s, known.is_shared))
