"""What tests of two versions need: the released source, and programs of either."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from testsupport.releases import LATEST, source_of

from .programs import Programs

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
