"""Checks that a server keeps accepted jobs after a crash, or a failover."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from ezthrottle_provider.sharing.connection.errors import RedisUnavailableError

from .connections import store_unavailable

if TYPE_CHECKING:
    from ezthrottle_provider.sharing.connection.client import RedisClient

    from .connections import Connections

__all__ = ["durability_warnings"]


def durability_warnings(connections: Connections) -> list[str]:
    """Return sentences about settings with which the servers of a store may lose jobs. Raises ``StoreError``."""
    client = connections.open()
    try:
        found = [warning for encoding in connections.encodings for warning in _warnings(client, encoding.keys[0])]
    except RedisUnavailableError as down:
        raise store_unavailable(down) from None
    finally:
        client.close()
    return list(dict.fromkeys(found))


def _warnings(client: RedisClient, key: str) -> Iterator[str]:
    info = client.server_info(key)
    if info.hidden:
        yield (
            "the Redis of the outbound store does not allow INFO, so it is not known whether it keeps jobs after a "
            "restart: it needs `appendonly yes` and `maxmemory-policy noeviction`; add +info to the ACL"
        )
        return
    if info.evicts:
        yield (
            "the Redis of the outbound store deletes keys when its memory is full, and jobs with them: set "
            "`maxmemory-policy noeviction`"
        )
    if info.replicas:
        yield (
            "the Redis of the outbound store has replicas, which get each job a little later: a failover may lose jobs "
            "that were accepted just before, and repeat calls that had just ended"
        )
    if not info.persists:
        yield (
            "the Redis of the outbound store keeps jobs in memory only, and loses all of them when it restarts: set "
            "`appendonly yes` and `appendfsync always`"
        )
    elif client.setting("appendfsync", key) in ("everysec", "no"):  # a managed server may not show it
        yield (
            "the Redis of the outbound store may lose the jobs of the last second when its machine fails: set "
            "`appendfsync always`"
        )
