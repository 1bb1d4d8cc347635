"""Staged incidents on a real server, with real clients: the page names the cause in a browser within five seconds."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from ezthrottle_provider.testing import redis_server
from tests.page import browsers
from tests.page.crowds import Site, site

pytestmark = [
    pytest.mark.promise,
    pytest.mark.skipif(bool(browsers.why_not()), reason=browsers.why_not()),
]

NAMED_WITHIN_S = 5.0
CALM_S = 12.0


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with browsers.browser() as started:
        yield started


@pytest.fixture
def served(request: pytest.FixtureRequest, free_port: int) -> Iterator[Site]:
    with site(free_port, **getattr(request, "param", {})) as running:
        running.everyday()
        time.sleep(CALM_S)
        yield running


def named(browser: Any, served: Site, text: str, within_s: float = NAMED_WITHIN_S) -> str:
    """Wait until the page says it, as somebody who looks at it; return the whole sentence."""
    page = browser.new_page()
    page.goto(served.page)
    try:
        page.wait_for_function(
            "text => document.querySelector('.finding').innerText.includes(text)", arg=text, timeout=1000 * within_s
        )
    finally:
        said = page.inner_text(".finding")
        page.close()
    return str(said)


def test_a_quiet_service_is_never_alarming(browser: Any, served: Site) -> None:
    page = browser.new_page()
    page.goto(served.page)
    said = set()
    for _ in range(20):
        page.wait_for_timeout(1000)
        said.add(page.locator(".finding").get_attribute("class"))
    assert {"finding calm"} == said


def test_a_flood(browser: Any, served: Site) -> None:
    served.call("scraper-7", pause_s=0.0, connections=60, path="/search")
    assert "others wait less than " in named(browser, served, "scraper-7 sends ")


def test_slow_uploads(browser: Any, served: Site) -> None:
    served.upload_slowly("dial-up", 12)  # 8 of them lend their slots
    assert "send their requests slowly" in named(browser, served, "The clients of dial-up")


def test_a_slow_database(browser: Any, served: Site) -> None:
    served.stage(orders=0.4, reports=0.6)
    assert "GET /orders takes " in named(browser, served, "as long as before, GET /reports")


@pytest.mark.parametrize("served", [{"SLOTS": "2"}], indirect=True)
def test_too_few_slots(browser: Any, served: Site) -> None:
    for place in range(40):
        served.call(f"customer-{place}", pause_s=0.05)
    named(browser, served, "all 2 slots are busy")


@pytest.mark.parametrize("served", [{"SLOTS": "100"}], indirect=True)
def test_too_many_slots(browser: Any, served: Site) -> None:
    served.stage(share=4)
    for place in range(20):
        served.call(f"customer-{place}", pause_s=0.02, connections=4)
    named(browser, served, "as long as before")


def test_one_slow_route(browser: Any, served: Site) -> None:
    served.stage(reports=0.8)
    named(browser, served, "GET /reports takes ")


def test_a_customer_out_of_quota(browser: Any, served: Site) -> None:
    served.call("acme", pause_s=0.001, connections=3)
    named(browser, served, "acme has used up its quota")


def test_a_process_that_hangs(browser: Any, served: Site) -> None:
    served.stage(hang=1)
    named(browser, served, "The process stalled for ")


def test_an_upstream_api_that_is_down(browser: Any, free_port: int, closed_url: str, tmp_path: Any) -> None:
    with site(free_port, STORE=f"sqlite:///{tmp_path}/jobs.db") as served:
        served.everyday()
        time.sleep(2.0)
        served.stage(jobs=[f"{closed_url}/{number}" for number in range(5)])
        assert "does not respond" in named(browser, served, f"{closed_url} ")


def test_a_redis_that_is_gone(browser: Any, free_port: int) -> None:
    with ExitStack() as stack:
        server = stack.enter_context(redis_server())
        served = stack.enter_context(site(free_port, REDIS=server.url))
        served.everyday()
        time.sleep(3.0)
        named(browser, served, "All is well", within_s=10.0)
        server.kill()
        named(browser, served, "Redis cannot be read")
