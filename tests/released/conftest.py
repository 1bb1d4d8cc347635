"""What tests of two versions need: the released source, and programs of either."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from .history import EARLY, RELEASES, source_of
from .programs import Programs

__all__: list[str] = []

pytest.register_assert_rewrite(f"{__package__}.traffic")  # it says what was lost


# Deploys take half a minute for each release, so `make promises` tries the later ones.
@pytest.fixture(
    scope="session",
    params=[pytest.param(one, marks=() if one in EARLY else pytest.mark.promise) for one in RELEASES],
)
def released(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source of each released commit. A control needs one: ``parametrize("released", [FIRST], indirect=True)``."""
    return source_of(request.param, tmp_path_factory.mktemp("released") / request.param)


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    """Starts programs in the folder of the test."""
    with Programs(tmp_path) as made:
        yield made
