"""The page in a real browser: with and without JavaScript, wide and narrow, by keyboard only."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.dashboard import browsers
from testsupport.dashboard.serving import TOKEN, served
from testsupport.dashboard.simulation import MonitorSimulation

pytestmark = [pytest.mark.extended, pytest.mark.skipif(bool(browsers.skip_reason()), reason=browsers.skip_reason())]


@pytest.fixture(scope="module")
def simulation() -> MonitorSimulation:
    simulation = MonitorSimulation()
    for name in ("anna", "ben", "cleo"):
        simulation.client(name, pause_s=0.2)
    simulation.client("scraper-7", pause_s=0.0, connections=80, route="/search")
    simulation.run(30.0)
    return simulation


@pytest.fixture(scope="module")
def url(simulation: MonitorSimulation) -> Iterator[str]:
    with served(simulation.provider.page(actions=True, token=TOKEN)) as url:
        yield url


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with browsers.browser() as started:
        yield started


@pytest.mark.parametrize(("width", "script"), [(400, True), (1400, False)])
def test_the_overview_names_the_flooder_and_fits_the_viewport(browser: Any, url: str, width: int, script: bool) -> None:
    context = browser.new_context(java_script_enabled=script, viewport={"width": width, "height": 900})
    page = context.new_page()
    browsers.log_in(page, url)
    assert page.inner_text("h1").startswith("scraper-7 sends ")
    assert page.locator("h1").bounding_box()["y"] < 300
    if script:
        assert width == page.evaluate("document.documentElement.scrollWidth"), "nothing is wider than the screen"
    context.close()


def test_the_overview_updates_itself_and_keeps_the_focus(browser: Any, url: str, simulation: MonitorSimulation) -> None:
    page = browser.new_page()
    problems: list[str] = []
    page.on("console", lambda message: problems.append(message.text))
    browsers.log_in(page, url)
    page.focus("text=ben")
    simulation.client("late-8", pause_s=0.01, connections=3)
    simulation.run(3.0)
    page.wait_for_selector("text=late-8")
    assert "ben" == page.evaluate("document.activeElement.textContent")
    assert [] == problems, "the policy for scripts and styles allows all that the page has"
    page.close()


def tab_to(page: Any, text_or_name: str) -> None:
    for _ in range(6):
        page.keyboard.press("Tab")
        if text_or_name == page.evaluate("document.activeElement.name || document.activeElement.textContent"):
            return
    pytest.fail(f"{text_or_name} is not among the first controls")


def test_a_limit_can_be_changed_by_keyboard_only(browser: Any, url: str, simulation: MonitorSimulation) -> None:
    page = browser.new_page()
    browsers.log_in(page, url)
    tab_to(page, "scraper-7")
    page.keyboard.press("Enter")
    page.wait_for_selector("text=Change")
    tab_to(page, "rps")
    page.keyboard.type("5")
    page.keyboard.press("Enter")
    page.wait_for_selector("text=Yes, do it")
    tab_to(page, "Yes, do it")
    page.keyboard.press("Enter")
    page.wait_for_selector("text=Customers")
    assert 5 == simulation.provider.config.customers["scraper-7"].rps
    page.close()
