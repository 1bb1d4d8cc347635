"""Helpers for the tests of workers on a single Redis server."""

from math import inf

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.stores.redis.shard import Shard
from ezthrottle_provider.outbound.jobs.stores.redis.store import RedisStore
from testsupport.helpers import until

AUTH_HEADERS = {"Authorization": "Bearer one-key"}


def shard_of(client: EZThrottle) -> Shard:
    store = client._backend.store  # type: ignore[union-attr]
    assert isinstance(store, RedisStore)
    return store.shards[0]


def until_resting(*clients: EZThrottle) -> None:
    """Wait until these workers rest in all shards, and plan nothing but their renewals."""
    batchers = [shard.batcher for client in clients for shard in shard_of(client).shards]
    until(lambda: all(one.is_resting and one._heartbeat._watch_ends_at == inf for one in batchers))
