"""An incident in a real browser, with two workers and no Redis: from the headline to the pause."""

import re
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.dashboard import browsers
from testsupport.dashboard.clients import Site
from testsupport.dashboard.shop import ask_all_workers, shop

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timed,
    pytest.mark.usefixtures("state_dir"),
    pytest.mark.skipif(bool(browsers.skip_reason()), reason=browsers.skip_reason()),
]

OTHERS = ("anna", "ben", "cleo", "dora")
HOLDS = r"acme holds \d+ of \d+ database connections, on GET {}, for up to [\d.]+ m?s"
# The path and the connections of acme, and the headline.
INCIDENTS = {
    "a flood": ("/search", 150, r"acme sends far more than its share, on GET /search;|" + HOLDS.format("/search")),
    "exports": ("/export", 40, HOLDS.format("/export")),
    "a locked row": ("/items", 6, HOLDS.format("/items")),
}


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with browsers.browser() as started:
        yield started


def headlines_until(page: Any, expected: str, seconds: float) -> list[str]:
    """Return the headlines that the page shows by itself, up to the expected one or the end of the time."""
    deadline = time.monotonic() + seconds
    seen = [page.inner_text("h1")]
    while not re.match(expected, seen[-1]) and time.monotonic() < deadline:
        page.wait_for_timeout(100)
        seen.append(page.inner_text("h1"))
    return seen


@pytest.mark.parametrize("incident", INCIDENTS)
@pytest.mark.parametrize("server", ["uvicorn in gunicorn", "FairWorker"])
def test_the_headline_is_right_within_five_seconds_and_one_click_pauses_the_customer(
    browser: Any, tmp_path: Path, server: str, incident: str
) -> None:
    path, connections, expected = INCIDENTS[incident]
    with (
        shop(server, tmp_path) as (_, port),
        closing(Site(port)) as site,
        closing(browser.new_page(viewport={"width": 1366, "height": 768})) as page,
    ):
        assert {200} == ask_all_workers(port, "acme")
        for name in OTHERS:
            site.call(name, pause_s=0.2, connections=2, path="/items")
        browsers.log_in(page, site.page)
        assert headlines_until(page, "All is well", 15.0)[-1].startswith("All is well")
        assert 0 == page.locator(".remedies").count(), "control: nobody is blamed beforehand"

        if incident == "a locked row":
            (tmp_path / "locked").touch()
        began = time.monotonic()
        site.call("acme", pause_s=0.0, connections=connections, path=path)
        seen = headlines_until(page, expected, 5.0)
        print(f"{server}, {incident}: after {time.monotonic() - began:.1f} s: {seen[-1]}")
        page.screenshot(path=tmp_path / "incident.png")
        assert re.match(expected, seen[-1])
        assert not [text for text in seen for name in OTHERS if re.search(f"{name} (sends|holds|occupies)", text)]
        for table in ("Customers", "SQLAlchemy pool"):
            box = page.locator("section", has=page.locator("h2", has_text=table)).bounding_box()
            assert box["y"] + box["height"] <= 768, table

        page.click(".finding >> text=Pause acme")
        page.wait_for_selector(".paused >> text=is paused")
        (tmp_path / "locked").unlink(missing_ok=True)
        page.wait_for_timeout(1000)
        assert {429} == ask_all_workers(port, "acme")
