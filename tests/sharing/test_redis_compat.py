"""The private attributes of redis-py exist in the installed version, and the fallbacks work without them."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from ezthrottle_provider.redis_client.redis_compat import retries_of, socket_of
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


@pytest.mark.parametrize("retries", [0, 3])
def test_retries_are_read_from_the_client(server: OwnServer, retries: int) -> None:
    with redis.Redis(*server.address, retry=Retry(NoBackoff(), retries)) as client:
        assert retries == retries_of(client)


@pytest.mark.parametrize(("retry", "expected"), [(SimpleNamespace(_retries=2), 2), (object(), 0), (None, 0)])
def test_retries_fall_back_to_the_private_attribute_and_then_to_zero(retry: object, expected: int) -> None:
    assert expected == retries_of(SimpleNamespace(get_retry=lambda: retry))
