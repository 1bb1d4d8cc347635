"""Keeps the counts in a Redis that evicts keys with an expiry, as many rented ones do. ``lua/kept.lua`` says how.

All functions block, and raise the errors of ``RedisClient.call``.
"""

import time
from collections.abc import Iterable
from itertools import batched
from typing import Final

from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.redis_client.scripts import Script, read_lua

from .redis_steps import KEPT, pattern_of

# A key that is due ends when it gets its expiry back, and any other is kept from then on.
_REVIEW: Final = Script(
    "review_kept",
    read_lua("kept", __package__)
    + "local lend, keep = find_kept(KEYS[1], {unpack(KEYS, 2)}) if lend then lend() keep() end return 0",
)
_BATCH_SIZE: Final = 250
_MAX_DELETED: Final = 5_000  # in one call
_SCAN_EVERY_S: Final = 86_400.0


def keep_counts_if_needed(client: RedisClient, names: KeyNames) -> bool:
    """Have the steps keep the counts if the server may evict them. Return whether they do."""
    kept = names.key(KEPT)
    policy = client.server_info(kept).eviction
    if policy is None or policy.startswith("volatile-"):
        client.run(kept, ("ZADD", kept, "inf", ""))
    return client.run(kept, ("EXISTS", kept)) == [1]


def delete_ended(client: RedisClient, names: KeyNames) -> bool:
    """Return whether there may be more."""
    kept = names.key(KEPT)
    now_ms = f"{1000 * time.time():.0f}"
    [due] = client.run(kept, ("ZRANGE", kept, "0", now_ms, "BYSCORE", "LIMIT", "0", str(_MAX_DELETED)))
    _review(client, names, (key.decode() for key in due))
    return len(due) == _MAX_DELETED


def keep_untouched(client: RedisClient, names: KeyNames) -> None:
    """Keep the counts that no step has touched since the server began to evict. One worker a day looks for them."""
    sources = names.key("usage:sources")
    [scanned_at] = client.run(sources, ("HGET", sources, "kept at"))
    if abs(time.time() - float(scanned_at or 0)) > _SCAN_EVERY_S:
        prefix = names.key("quota:")
        _review(client, names, client.find_keys(prefix, pattern_of(prefix)))
        client.run(sources, ("HSET", sources, "kept at", repr(time.time())))


def _review(client: RedisClient, names: KeyNames, keys: Iterable[str]) -> None:
    for part in batched(keys, _BATCH_SIZE, strict=False):
        client.call([(_REVIEW, [names.key(KEPT), *part], [])])
