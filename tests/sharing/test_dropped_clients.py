"""No open socket is left to the garbage collector, whose warning would fail a user's unrelated test."""

import gc
import weakref

from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.redis_client.redis_compat import socket_of


def test_a_dropped_client_closes_its_connections(store_server):
    client = RedisClient(store_server.url, None, names=KeyNames("dropped"), timeout_s=30, connect_timeout_s=30)
    client.server_info()
    # This reference keeps redis-py's own finalizer from running.
    [connection] = [server._connection for server in client._connections.values()]
    assert socket_of(connection) is not None

    client.cycle = client
    reference = weakref.ref(client)
    del client
    gc.collect()
    assert reference() is None
    assert socket_of(connection) is None
