"""A real browser: Debian's Chromium, or the one that EZTHROTTLE_TEST_CHROMIUM names."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from testsupport.dashboard.serving import TOKEN

__all__ = ["browser", "log_in", "skip_reason"]

# The browser requests nothing but the page itself.
ARGUMENTS = (
    "--disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update "
    "--disable-sync"
).split()


def _find() -> str | None:
    return os.environ.get("EZTHROTTLE_TEST_CHROMIUM") or shutil.which("chromium") or shutil.which("chromium-browser")


def skip_reason() -> str:
    """Return why no browser can be used here; empty if one can."""
    if _find() is None:
        return "there is no chromium on PATH: install it, or name one in EZTHROTTLE_TEST_CHROMIUM"
    return ""


@contextmanager
def browser() -> Iterator[Any]:
    """Start a browser without a window."""
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        started = playwright.chromium.launch(executable_path=_find(), args=ARGUMENTS)
        try:
            yield started
        finally:
            started.close()


def log_in(page: Any, url: str, token: str = TOKEN) -> None:
    """Open the dashboard at this URL with a session cookie."""
    page.request.post(f"{url}login", form={"key": token})
    page.goto(url)
