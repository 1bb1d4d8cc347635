"""Staged incidents on a real server, with real clients: the page names the cause in a browser within five seconds.

``tests/monitor/test_situations.py`` plays many more in virtual time.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from tests.dashboard import browsers
from testsupport.dashboard.clients import Site, site
from testsupport.redis_servers import redis_server

pytestmark = [
    pytest.mark.timed,
    pytest.mark.skipif(bool(browsers.skip_reason()), reason=browsers.skip_reason()),
]

REPORTED_WITHIN_S = 5.0
CALM_S = 3.0


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with browsers.browser() as started:
        yield started


@pytest.fixture
def served(free_port: int) -> Iterator[Site]:
    with site(free_port) as running:
        running.start_normal_traffic()
        time.sleep(CALM_S)
        yield running


def wait_for_status(browser: Any, served: Site, text: str, within_s: float = REPORTED_WITHIN_S) -> str:
    """Wait until the dashboard's status message contains a text, and return the whole message."""
    page = browser.new_page()
    browsers.log_in(page, served.page)
    try:
        page.wait_for_function(
            "text => document.querySelector('.finding').innerText.includes(text)", arg=text, timeout=1000 * within_s
        )
    finally:
        reported = page.inner_text(".finding")
        page.close()
    return str(reported)


def test_the_dashboard_reports_a_flood(browser: Any, served: Site) -> None:
    served.call("scraper-7", pause_s=0.0, connections=60, path="/search")
    assert "others wait less than " in wait_for_status(browser, served, "scraper-7 sends ")


def test_the_dashboard_reports_slow_uploads(browser: Any, served: Site) -> None:
    served.upload_slowly("dial-up", 12)  # 8 of them lend their slots
    assert "send their requests slowly" in wait_for_status(browser, served, "The clients of dial-up")


def test_the_dashboard_reports_a_blocked_event_loop(browser: Any, served: Site) -> None:
    served.stage(hang=1)
    wait_for_status(browser, served, "The process stalled for ")


def test_the_dashboard_reports_an_unreachable_destination(
    browser: Any, free_port: int, closed_url: str, tmp_path: Any
) -> None:
    with site(free_port, STORE=f"sqlite:///{tmp_path}/jobs.db") as served:
        served.start_normal_traffic()
        time.sleep(2.0)
        served.stage(jobs=[f"{closed_url}/{number}" for number in range(5)])
        assert "does not respond" in wait_for_status(browser, served, f"{closed_url} ")


def test_the_dashboard_reports_a_redis_outage(browser: Any, free_port: int) -> None:
    with ExitStack() as stack:
        server = stack.enter_context(redis_server())
        served = stack.enter_context(site(free_port, REDIS=server.url))
        served.start_normal_traffic()
        time.sleep(3.0)
        wait_for_status(browser, served, "All is well", within_s=10.0)
        server.kill()
        wait_for_status(browser, served, "Redis cannot be read")
