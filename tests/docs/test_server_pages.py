"""The pages that start servers. ``test_pages`` runs all others."""

from collections.abc import Callable

import pytest

from .blocks import ROOT, SERVER_PAGES


@pytest.mark.extended
@pytest.mark.parametrize("page", SERVER_PAGES)
def test_every_block_of_a_page_runs(page: str, read_page: Callable[[str, str], None]) -> None:
    read_page(page, (ROOT / page).read_text(encoding="utf-8"))
