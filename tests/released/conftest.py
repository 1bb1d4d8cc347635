"""What tests of two versions need: the released source, and programs of either."""

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from testsupport.redis_servers import OwnServer, find_server
from testsupport.releases import LATEST, source_of

from .containers import Site
from .programs import TIMEOUT_S, Programs

__all__: list[str] = []

pytest.register_assert_rewrite(f"{__package__}.traffic")  # it says what was lost


@pytest.fixture
def released() -> Path:
    """The source of the latest release."""
    return source_of(LATEST)


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    """Starts programs in the folder of the test."""
    with Programs(tmp_path) as made:
        yield made


@pytest.fixture
def site(programs: Programs, tmp_path: Path) -> Iterator[Site]:
    """Servers with a Redis that persists each change."""
    server = OwnServer(find_server(), options=[("appendonly", "yes"), ("appendfsync", "always")])
    with server, httpx.Client(timeout=TIMEOUT_S, headers={"x-api-key": "pro"}, verify=False) as client:
        yield Site(programs, tmp_path, server, client)
