"""Fixtures for the job server: the server with its keys, a fake API, and a webhook receiver."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import pytest

from ezthrottle_provider.job_server.app import make_app
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage
from testsupport.outbound.fake_api import API, api
from testsupport.outbound.fixtures import pytest_generate_tests, short_backoff, store_config
from testsupport.outbound.job_server import OPERATOR_KEY, Servers, serving

__all__ = ["pytest_generate_tests", "short_backoff", "store_config"]


@pytest.fixture
def destination() -> Iterator[API]:
    """An API on loopback."""
    with api() as server:
        yield server


@pytest.fixture
def receiver() -> Iterator[API]:
    """A webhook receiver on loopback."""
    with api() as server:
        yield server


@pytest.fixture
def keyring(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Keyring:
    """The keys of the server, which sees each change at once."""
    monkeypatch.setattr("ezthrottle_provider.keys.keyring._REFRESH_INTERVAL_S", 0.0)
    return Keyring(FileKeyStorage(tmp_path / "jobs.db.keys"), own=OPERATOR_KEY)


@pytest.fixture
def servers(
    store_config: dict[str, Any], destination: API, receiver: API, keyring: Keyring, short_backoff: None
) -> Iterator[Servers]:
    """A factory that starts a server, and returns an HTTP client for it that authenticates with ``key``."""
    with ExitStack() as stack:

        def start(
            key: str = OPERATOR_KEY, *, inbound: Any = None, headers: Sequence[tuple[str, str]] = (), **options: Any
        ) -> httpx.Client:
            defaults = {**store_config, "allow_private": True, "rps": 10_000, "grace": 2}
            url = stack.enter_context(serving(make_app(keyring, inbound=inbound, **{**defaults, **options})))
            authorization = [("authorization", f"Bearer {key}")] if key else []
            return stack.enter_context(httpx.Client(base_url=url, headers=[*authorization, *headers], timeout=30))

        yield start
