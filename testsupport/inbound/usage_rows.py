"""The usage report of a provider or of a file, in short rows."""

import re
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from ezthrottle_provider.inbound.quotas.enforcement import Quotas
from ezthrottle_provider.inbound.quotas.report import UsageRow, read_report
from ezthrottle_provider.ledger import usage
from ezthrottle_provider.ledger.file_report import open_history
from ezthrottle_provider.ledger.redis_report import RedisHistory
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames


class Row(NamedTuple):
    month: str
    customer: str
    tier: str
    requests: int
    over_quota: int = 0
    tokens: int = 0


def usage_of(quotas: Quotas) -> list[Row]:
    """Return all rows, whatever the store. This process sends its backlog first."""
    quotas.ledger.flush()
    with quotas.ledger.store.history() as history:
        return _short(read_report(history, {}, None, 0, by_day=False).rows)


def read_file(path: str | Path) -> list[Row]:
    with open_history(path) as history:
        return _short(read_report(history, {}, None, 0, by_day=False).rows)


def read_redis(client: RedisClient, names: KeyNames) -> list[Row]:
    return _short(read_report(RedisHistory(client, names), {}, None, 0, by_day=False).rows)


def without_source(stderr: str) -> str:
    """Return what ``ezthrottle usage`` has said besides the line that names its store."""
    return re.sub(r"(?m)^read .*, which has recorded .*\n", "", stderr)


def ledger_row(
    customer: str, used: float, *, unit: str = "requests", at: float | None = None, over: float = 0, **terms: object
) -> usage.Row:
    """Return a row for a step, in UTC."""
    second = int(time.time() if at is None else at)
    day = second - second % 86_400
    encoded = usage.encode_terms(usage.Terms(**{"tier": "pro", **terms}))  # type: ignore[arg-type]
    return usage.Row(customer, unit, second, day, day + 86_400, *encoded, used, over)


def _short(rows: Iterable[UsageRow]) -> list[Row]:
    return [Row(*(getattr(row, name) for name in Row._fields)) for row in rows]
