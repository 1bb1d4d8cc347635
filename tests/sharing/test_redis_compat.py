"""The private attributes of redis-py exist in the installed version, and the fallbacks work without them."""

from types import SimpleNamespace

import pytest
import redis

from ezthrottle_provider.redis_client.redis_compat import socket_of
from testsupport.redis_servers import OwnServer


@pytest.mark.parametrize("attribute", ["_sock", "_renamed"])
def test_socket_is_found_only_while_the_connection_is_open(server: OwnServer, attribute: str) -> None:
    connection = redis.Connection(*server.address)

    def find_socket():
        attributes = dict(vars(connection))
        attributes[attribute] = attributes.pop("_sock")
        return socket_of(SimpleNamespace(**attributes))

    connection.connect()
    try:
        assert server.address == find_socket().getpeername()
    finally:
        connection.disconnect()
    assert find_socket() is None
