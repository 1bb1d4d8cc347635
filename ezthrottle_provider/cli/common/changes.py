"""Reads the pauses and limits that are in force, and looks up the customer that a command has named."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.sharing.control_changes import AppFiles, Changes, ChangesFile
from ezthrottle_provider.sharing.customer_lookup import Lookup, ask_workers, is_name_for
from ezthrottle_provider.sharing.recent_customers import is_recent

from .config import SharedRedis
from .redis import ClusterReader, RedisReadError


def followed_files(config: InboundConfig) -> list[ChangesFile] | None:
    """Return the files of the running app that has no Redis; None if it may be one of several apps."""
    files = AppFiles(config)
    if followed := files.followed():
        return followed
    elsewhere = files.followed(in_any_directory=True)
    return elsewhere if len(elsewhere) <= 1 else None


def stored_in(files: list[ChangesFile]) -> Changes:
    """Return the changes of these files together."""
    stored = [file.read() for file in files]
    paused = frozenset(account for changes in stored for account in changes.paused)
    return Changes(paused, {customer: limits for changes in stored for customer, limits in changes.limits.items()})


def describe_limits(limits: Mapping[str, Any]) -> str:
    """Return a text such as ``max_concurrent = 2, rps = 0.5``."""
    return ", ".join(f"{name} = {_format_limit(value)}" for name, value in sorted(limits.items()))


def _format_limit(value: object) -> str:
    if value is None:
        return "none"
    return f"{value:g}" if isinstance(value, int | float) else str(value)


def look_up(config: InboundConfig, shared: SharedRedis | None, account: str) -> Lookup | None:
    """Return what the running app knows about an account; None if it cannot be asked. Takes up to two seconds."""
    if not account.startswith("id:") or account.removeprefix("id:") in config.customers:
        return Lookup(account, is_known=True)
    if shared is None:
        answers = [answer for file in followed_files(config) or () if (answer := ask_workers(file, account))]
        return max(answers, key=lambda answer: (answer.is_known, len(answer.namesakes)), default=None)

    try:
        return _look_up_in_redis(shared, account)
    except RedisReadError:
        return None


def _look_up_in_redis(shared: SharedRedis, account: str) -> Lookup | None:
    with ClusterReader(shared) as redis:
        overview = redis.read_status()
        if not overview.processes:
            return None
        pools = {"default", *(pool.pool for status in overview.statuses.values() for pool in status.pools)}
        # The statuses list only the customers of the last seconds.
        is_listed = account in overview.rejections or any(row.customer == account for row in overview.customers)
        is_known = is_listed or redis.run(lambda client, names: is_recent(client, names, pools, account))

    names = {other: name for status in overview.statuses.values() for other, name in status.names.items()}
    namesakes = frozenset(other for other, name in names.items() if other != account and is_name_for(name, account))
    return Lookup(account, is_known, namesakes)
