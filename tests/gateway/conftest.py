"""The fixtures of the gateway's tests."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage

from .harness import GatewayHarness


@pytest.fixture
async def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[GatewayHarness]:
    monkeypatch.setenv("EZTHROTTLE_STATE_DIR", str(tmp_path))
    async with AsyncExitStack() as stack:
        yield GatewayHarness(stack)


@pytest.fixture
def keys(tmp_path: Path) -> Keyring:
    return Keyring(FileKeyStorage(tmp_path / "ezthrottle.db.keys"))
