"""The fleet's usage in Redis. Each month is a hash without an expiry, so that no ``volatile-*`` policy evicts it::

    ["customer","tier"]         -> "<requests> <over_quota> <tokens>", as the workers have added them
    ["customer","tier","name"]  -> the same, of the file that was imported under this name
    from:<sender>               -> the number of that process's last step
    lost                        -> "some", or "all" if the loss may reach back into earlier months
    old_workers                 -> "1" if 0.9.0 has seen workers that sent no usage
    files                       -> "1" if it has usage that was found in a file

All functions block, and raise the errors of ``RedisClient.call``. No command handles more than about 1,000 rows.
"""

from __future__ import annotations

import json
import time
from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import blake2b
from typing import Final

from ezthrottle_provider.sharing.connection.client import RedisClient
from ezthrottle_provider.sharing.connection.errors import BadReplyError
from ezthrottle_provider.sharing.connection.key_names import KeyNames

from .redis_steps import pattern_of
from .steps import Row

# A month is kept for this long after its end, so that a whole year can be billed a month after its end.
KEPT_DAYS: Final = 400

_KEPT_S: Final = KEPT_DAYS * 86_400


def read_rows(client: RedisClient, names: KeyNames, month: str | None) -> list[Row]:
    """Return the usage of all months or one, sorted by month, customer and tier."""
    sums: dict[tuple[str, str, str], list[int]] = {}
    for name in [month] if month else _months(client, names):
        for field, value in _scan(client, month_key(names, name), "[").items():
            try:
                customer, tier, *_ = json.loads(field)
                before = sums.get((name, customer, tier), [0, 0, 0])
                sums[name, customer, tier] = [old + int(new) for old, new in zip(before, value.split(), strict=True)]
            except TypeError, ValueError:
                raise BadReplyError(f"{month_key(names, name)} has a malformed row") from None
    return [Row(*key, *counts) for key, counts in sorted(sums.items()) if counts[0] > 0]


def sources_with(client: RedisClient, names: KeyNames, rows: Collection[Row]) -> set[str]:
    """Return the names under which a file with just these counts has been imported."""
    found: dict[str, set[Row]] = {}
    for month in {row.month for row in rows}:
        for field, value in _scan(client, month_key(names, month), "[").items():
            with suppress(TypeError, ValueError):
                customer, tier, source = json.loads(field)
                found.setdefault(source, set()).add(Row(month, customer, tier, *map(int, value.split())))
    return {source for source, imported in found.items() if imported == set(rows)}


def has_lost_usage(client: RedisClient, names: KeyNames, month: str | None) -> bool:
    """Return whether a process has found that Redis has lost usage, of any month or possibly of this one."""
    for name in _months(client, names):
        key = month_key(names, name)
        lost, fields = client.run(key, ("HGET", key, "lost"), ("HLEN", key))
        is_affected = month is None or month == name or (lost == b"all" and month < name)
        # A month that is listed and has no hash was evicted.
        if (lost or (not fields and is_kept(name, time.time()))) and is_affected:
            return True
    return False


def months_without_files(client: RedisClient, names: KeyNames, month: str | None) -> list[str]:
    """Return the months in which workers of older releases were seen, but for which no file's usage has arrived."""
    found = []
    for name in [month] if month else _months(client, names):
        key = month_key(names, name)
        [(old_workers, files)] = client.run(key, ("HMGET", key, "old_workers", "files"))
        if old_workers and not files:
            found.append(name)
    return sorted(found)


def tidy_months(client: RedisClient, names: KeyNames, now: float) -> None:
    """Delete the months that are too old, and take from the others the expiry that 0.9.0 has given them."""
    months = names.key("usage:months")
    commands: list[tuple[str, ...]] = [("PERSIST", months)]
    for month in _months(client, names):
        key = month_key(names, month)
        commands += [("PERSIST", key)] if is_kept(month, now) else [("SREM", months, month), ("UNLINK", key)]
    client.run(months, *commands)


def is_kept(month: str, now: float) -> bool:
    return month >= time.strftime("%Y-%m", time.gmtime(now - _KEPT_S))


def month_start(month: str) -> float:
    return datetime.strptime(month, "%Y-%m").replace(tzinfo=UTC).timestamp()


def forget_rows(client: RedisClient, names: KeyNames, account: str, *, now: float) -> int:
    """Delete the usage of an account, and reject whatever of it arrives later from a file. Return how many rows."""
    forgotten = names.key("usage:forgotten")
    client.run(forgotten, ("HSET", forgotten, digest_of(account), repr(now)), ("EXPIRE", forgotten, str(_KEPT_S)))

    removed = 0
    for month in _months(client, names):
        key = month_key(names, month)
        if fields := _scan(client, key, f"[{json.dumps(account)},"):
            client.run(key, *(("HDEL", key, field) for field in fields))
            removed += len(fields)
    return removed


def forgotten_since(client: RedisClient, names: KeyNames, accounts: Collection[str], since: float) -> set[str]:
    if not accounts:
        return set()
    key = names.key("usage:forgotten")
    [times] = client.run(key, ("HMGET", key, *map(digest_of, accounts)))
    return {account for account, at in zip(accounts, times, strict=True) if at and float(at) >= since}


def digest_of(account: str) -> str:
    return blake2b(account.encode(errors="surrogatepass"), digest_size=12).hexdigest()


def month_key(names: KeyNames, month: str) -> str:
    return names.key("usage:" + month)


def _months(client: RedisClient, names: KeyNames) -> list[str]:
    key = names.key("usage:months")
    [months] = client.run(key, ("SMEMBERS", key))
    return [month.decode(errors="replace") for month in months]


def _scan(client: RedisClient, key: str, prefix: str) -> dict[str, bytes]:
    """Return the fields of a hash that start with ``prefix``. Redis may list one twice."""
    found: dict[str, bytes] = {}
    cursor = 0
    while True:
        [(next_cursor, words)] = client.run(
            key, ("HSCAN", key, str(cursor), "MATCH", pattern_of(prefix), "COUNT", "1000")
        )
        found.update(zip((field.decode(errors="replace") for field in words[::2]), words[1::2], strict=True))
        cursor = int(next_cursor)
        if cursor == 0:
            return found
