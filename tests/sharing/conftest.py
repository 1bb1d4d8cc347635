"""A Redis for each file of tests."""

from collections.abc import Iterator

import pytest

from testsupport.redis_servers import OwnServer, find_server


@pytest.fixture(scope="module")
def server() -> Iterator[OwnServer]:
    """A Redis for the tests of one file, which leave it running."""
    with OwnServer(find_server()) as server:
        yield server
