"""The pages that start servers take as long as all others, so they have a file that runs beside ``test_pages``."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from .blocks import ROOT, SERVER_PAGES


@pytest.mark.slow
@pytest.mark.parametrize("page", SERVER_PAGES)
def test_every_block_of_a_page_runs(page: str, read_page: Callable[[str, str], None]) -> None:
    read_page(page, (ROOT / page).read_text(encoding="utf-8"))
