"""Every dashboard of these tests has a known token, unless a test removes it."""

import pytest

from testsupport.dashboard.serving import TOKEN


@pytest.fixture(autouse=True)
def _known_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EZTHROTTLE_PAGE_TOKEN", TOKEN)
