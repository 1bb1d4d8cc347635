"""The fleet's usage in Redis: one hash for each month, which ``lua/usage_month.lua`` describes.

All functions block, and raise the errors of ``RedisClient.call``. No command handles more than about 1,000 rows.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from hashlib import blake2b
from typing import Final

from .connection.client import RedisClient, ScriptCall
from .connection.errors import BadReplyError
from .connection.key_names import KeyNames
from .connection.scripts import Script, read_lua
from .exchange.replies import integers
from .exchange.usage_batches import Batch, BatchId, Message, Row, UsageBatches, split_rows

# A month is kept for this long after its last change, so that a whole year can be billed a month after its end.
KEPT_DAYS: Final = 400

_KEPT_S: Final = str(KEPT_DAYS * 86_400)
_ADD, _CHECK, _IMPORT = (
    Script(name, read_lua("usage_month") + read_lua(name)) for name in ("add_usage", "check_usage", "import_usage")
)


def send_batches(client: RedisClient, names: KeyNames, batches: UsageBatches) -> None:
    """Send the next message in one round trip, if there is anything to send."""
    message = batches.build_message()
    if calls := _calls_of(message, names):
        batches.apply_reply(message, integers(client.call(calls)))


def import_usage(
    client: RedisClient, names: KeyNames, totals: Mapping[str, Iterable[Row]], left: Iterable[Batch]
) -> int:
    """Store a file's ``totals`` by name, and the batches that workers have ``left``. Return the new requests."""
    added = 0
    for name, rows in totals.items():
        for batch in split_rows(rows, name, Counter(), None):
            arguments = [_counted_at(batch), *_row_arguments(batch.rows, name)]
            added += sum(integers(client.call([_call(_IMPORT, names, batch.id.month, arguments)])))

    for batch in left:
        if not has_batch(client, names, batch.id):
            client.call(_calls_of(Message([], [(batch, True)]), names))
            added += sum(row.requests for row in batch.rows)
    return added


def read_rows(client: RedisClient, names: KeyNames, month: str | None) -> list[Row]:
    """Return the usage of all months or one, sorted by month, customer and tier."""
    sums: dict[tuple[str, str, str], list[int]] = {}
    for name in [month] if month else _months(client, names):
        for field, value in _scan(client, _month_key(names, name), "[").items():
            try:
                customer, tier, *_ = json.loads(field)
                before = sums.get((name, customer, tier), [0, 0, 0])
                sums[name, customer, tier] = [old + int(new) for old, new in zip(before, value.split(), strict=True)]
            except (TypeError, ValueError):
                raise BadReplyError(f"{_month_key(names, name)} has a malformed row") from None
    return [Row(*key, *counts) for key, counts in sorted(sums.items())]


def has_lost_usage(client: RedisClient, names: KeyNames, month: str | None) -> bool:
    """Return whether a process has found that Redis has lost usage, of any month or possibly of this one."""
    for name in _months(client, names):
        key = _month_key(names, name)
        [lost] = client.run(key, ("HGET", key, "lost"))
        if lost and (month is None or month == name or (lost == b"all" and month < name)):
            return True
    return False


def months_without_files(client: RedisClient, names: KeyNames, month: str | None) -> list[str]:
    """Return the months in which workers of older releases were seen, but for which no file's usage has arrived."""
    found = []
    for name in [month] if month else _months(client, names):
        key = _month_key(names, name)
        [(old_workers, files)] = client.run(key, ("HMGET", key, "old_workers", "files"))
        if old_workers and not files:
            found.append(name)
    return sorted(found)


def month_start(month: str) -> float:
    return datetime.strptime(month, "%Y-%m").replace(tzinfo=UTC).timestamp()


def has_batch(client: RedisClient, names: KeyNames, batch: BatchId) -> bool:
    key = _month_key(names, batch.month)
    [last] = client.run(key, ("HGET", key, "from:" + batch.sender))
    return int(last or 0) >= batch.number


def forget_rows(client: RedisClient, names: KeyNames, account: str, *, now: float, has_usage_db: bool) -> int:
    """Delete the usage of an account, and reject whatever of it arrives later; return the number of rows."""
    months = _months(client, names)
    if not months and not has_usage_db:
        return 0

    forgotten = names.key("usage:forgotten")
    client.run(forgotten, ("HSET", forgotten, _digest(account), repr(now)), ("EXPIRE", forgotten, _KEPT_S))

    removed = 0
    for month in months:
        key = _month_key(names, month)
        if fields := _scan(client, key, f"[{json.dumps(account)},"):
            client.run(key, *(("HDEL", key, field) for field in fields))
            removed += len(fields)
    return removed


def _calls_of(message: Message, names: KeyNames) -> list[ScriptCall]:
    calls = [_call(_CHECK, names, one.month, [one.sender, str(one.number)]) for one in message.checks]
    for batch, is_oldest in message.batches:
        flags = [str(int(is_oldest)), str(int(batch.counted_at is None))]
        head = [batch.id.sender, str(batch.id.number), _counted_at(batch), *flags]
        calls.append(_call(_ADD, names, batch.id.month, [*head, *_row_arguments(batch.rows)]))
    return calls


def _call(script: Script, names: KeyNames, month: str, arguments: Sequence[str]) -> ScriptCall:
    keys = [_month_key(names, month), *map(names.key, ("usage:months", "usage:forgotten", "status"))]
    return script, keys, [month, _KEPT_S, *arguments]


def _row_arguments(rows: Iterable[Row], *file_name: str) -> list[str]:
    arguments = []
    for row in rows:
        field = json.dumps([row.customer, row.tier, *file_name], separators=(",", ":"))
        arguments += [field, _digest(row.customer), f"{row.requests} {row.over_quota} {row.tokens}"]
    return arguments


def _counted_at(batch: Batch) -> str:
    """Return the earliest time that the counts may be from, so that a forgotten customer's do not come back."""
    return repr(batch.counted_at or month_start(batch.id.month))


def _digest(account: str) -> str:
    return blake2b(account.encode(errors="surrogatepass"), digest_size=12).hexdigest()


def _month_key(names: KeyNames, month: str) -> str:
    return names.key("usage:" + month)


def _months(client: RedisClient, names: KeyNames) -> list[str]:
    key = names.key("usage:months")
    [months] = client.run(key, ("SMEMBERS", key))
    return [month.decode(errors="replace") for month in months]


def _scan(client: RedisClient, key: str, prefix: str) -> dict[str, bytes]:
    """Return the fields of a hash that start with ``prefix``. Redis may list one twice."""
    pattern = re.sub(r"[][*?\\]", r"\\\g<0>", prefix) + "*"
    found: dict[str, bytes] = {}
    cursor = 0
    while True:
        [(next_cursor, words)] = client.run(key, ("HSCAN", key, str(cursor), "MATCH", pattern, "COUNT", "1000"))
        found.update(zip((field.decode(errors="replace") for field in words[::2]), words[1::2], strict=True))
        cursor = int(next_cursor)
        if cursor == 0:
            return found
