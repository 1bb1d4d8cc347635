"""What an operator sees in a browser is what the clients saw, and a button does what it said. Two processes serve."""

import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from urllib.parse import quote

import pytest
from aiohttp import web
from playwright.sync_api import expect

from tests.dashboard import browsers
from testsupport.dashboard.deployments import MARKUP, Deployment, open_jobs
from testsupport.dashboard.serving import TOKEN
from testsupport.helpers import until
from testsupport.outbound.fake_api import api, respond_by_path

NEEDS_BROWSER = pytest.mark.skipif(bool(browsers.skip_reason()), reason=browsers.skip_reason())
# ``slow`` keeps ``make test``, which does not install Playwright, from importing this file.
pytestmark = [pytest.mark.slow, pytest.mark.extended, NEEDS_BROWSER]

expect.set_options(timeout=30_000)


@pytest.fixture(scope="module")
def browser():
    with browsers.browser() as started:
        yield started


@pytest.fixture
def page(browser):
    with browser.new_context() as context:
        page = context.new_page()
        dialogs = []
        page.on("dialog", dialogs.append)
        yield page
        assert not dialogs


@pytest.fixture(params=["two workers", "two containers"])
def redis_url(request):
    return request.getfixturevalue("own_server").url if request.param == "two containers" else ""


@contextmanager
def running(deployment):
    with closing(deployment):
        deployment.start()
        yield deployment
        assert not [server.output for server in deployment.servers if "Traceback" in server.output]


@pytest.fixture
def shop(tmp_path, redis_url):
    with running(Deployment(tmp_path, redis_url)) as deployment:
        yield deployment


@contextmanager
def sending(shop, customers, every_s):
    is_done = threading.Event()

    def send():
        while not is_done.is_set():
            for customer in customers:
                shop.get("/items", customer)
                is_done.wait(every_s / len(customers))

    with ThreadPoolExecutor(1) as threads:
        sender = threads.submit(send)
        try:
            yield
        finally:
            is_done.set()
        sender.result()


def rows_of(page, section):
    rows = page.locator(f"#{section} tbody tr")
    return rows.evaluate_all("rows => rows.map(row => [...row.cells].map(cell => cell.textContent.trim()))")


def fact(page, name):
    return page.locator(f"dt:text-is('{name}') + dd")


def open_customer(page, url, id_):
    browsers.log_in(page, url)
    page.goto(f"{url}customer?name={quote('id:' + id_)}")


def seconds_in(text):
    number, unit = text.split()
    return float(number) / (1000 if unit == "ms" else 1)


def statuses_of(shop, customer):
    return {shop.get("/items", customer).status_code for _ in range(10)}


# -- customers


def test_an_idle_customer_is_found_and_has_the_numbers_that_its_client_saw(shop, page):
    responses = [shop.get("/items", "anna") for _ in range(7)]
    assert [200] * 5 + [429] * 2 == [response.status_code for response in responses]
    for _ in range(200):
        shop.get("/items", "ben")
    shop.restart()

    for url in shop.pages:
        browsers.log_in(page, url)
        page.fill("[role=search] input", "adl")
        page.keyboard.press("Enter")
        page.click("text=Anna Adler")
        expect(fact(page, "tier")).to_have_text("free")
        assert [["5/day", "5", "0"]] == [row[:3] for row in rows_of(page, "quotas")]
        expect(page.locator("#days figcaption")).to_contain_text("5 in all")
        rejections = rows_of(page, "recent-rejections")
        assert [("GET /items", True)] * 2 == [(route, "5/day" in limit) for _, route, limit, _ in rejections]

        open_customer(page, url, "ben")
        expect(fact(page, "limits")).to_have_text("500 requests a second")
        assert [["200", "99,800"]] == [row[1:3] for row in rows_of(page, "quotas")]
        expect(page.locator("#no-rejections")).to_be_visible()

    printed = shop.command("usage", "Anna Adler").stdout
    assert re.search(r"tier +free", printed)
    assert re.search(r"5/day +5 +0 ", printed)
    assert 2 == printed.count("GET /items")


def test_each_listed_customer_has_its_page(shop, page):
    with sending(shop, [f"c{number}" for number in range(200)], every_s=3.0):
        browsers.log_in(page, shop.pages[0])
        page.wait_for_selector("#customers tbody tr:nth-child(50)")
        links = page.locator("#customers tbody a").evaluate_all("links => links.map(link => link.href)")
        for link in links:
            # The connection decides the worker.
            text = page.request.get(link, headers={"connection": "close"}).text()
            assert "<dt>tier</dt><dd>pro</dd>" in text, link


def test_the_waits_at_a_pool_are_those_that_the_clients_saw(shop, page):
    with ThreadPoolExecutor(24) as threads:
        times = list(threads.map(lambda _: shop.get("/export", "ben").elapsed.total_seconds(), range(24)))
    open_customer(page, shop.pages[-1], "ben")
    until(lambda: 24 == sum(int(row[1]) for row in rows_of(page, "the-last-hour")))

    rows = rows_of(page, "the-last-hour")
    assert pytest.approx(0.3, abs=0.1) == max(seconds_in(row[2]) for row in rows)
    assert pytest.approx(max(times) - 0.3, abs=0.4) == max(seconds_in(row[5]) for row in rows)
    waited_s = sum(int(row[1]) * seconds_in(row[4]) for row in rows)
    assert pytest.approx(sum(times) / 24 - 0.3, abs=0.3) == waited_s / 24


def test_a_name_stays_text(shop, page):
    shop.get("/items", "mallory")
    open_customer(page, shop.pages[0], "mallory")
    expect(page.locator("h1")).to_contain_text(MARKUP)
    page.fill("[role=search] input", MARKUP)
    page.keyboard.press("Enter")
    expect(page.locator("#customers")).to_contain_text(MARKUP)
    assert 0 == page.locator("img").count()


# -- statements


def test_a_paused_sender_is_not_blamed_on_the_load_balancer(shop, page):
    with sending(shop, ["ben"], every_s=0.05):
        time.sleep(12)
        open_customer(page, shop.pages[0], "ben")
        page.click("button:text-is('Pause')")
        until(lambda: statuses_of(shop, "ben") == {429})
        expect(page.locator("#changes")).to_contain_text("Ben Brook is paused")
        for _ in range(20):
            assert "load balancer" not in page.inner_text("#status")
            page.wait_for_timeout(1_000)


def test_a_page_that_is_not_updated_says_so(shop, page):
    browsers.log_in(page, shop.pages[0])
    expect(page.locator("#live")).to_have_text("live")
    page.locator("h1").select_text()
    expect(page.locator("#stale")).to_contain_text("text is selected")
    page.evaluate("getSelection().removeAllRanges()")
    expect(page.locator("#live")).to_have_text("live")

    with shop.frozen():
        expect(page.locator("#stale")).to_contain_text("the app does not answer", timeout=6_000)
        expect(page.locator("#live")).to_have_text("stale")
    expect(page.locator("#live")).to_have_text("live")


def test_a_pause_in_an_outage_says_how_far_it_has_reached(tmp_path, own_server, page):
    with running(Deployment(tmp_path, own_server.url)) as shop:
        assert {200} == statuses_of(shop, "ben")
        open_customer(page, shop.pages[0], "ben")
        own_server.kill()
        page.click("button:text-is('Pause')")
        expect(page.locator("main")).to_contain_text("Only this process applies it, because Redis cannot be reached")
        assert {200, 429} == statuses_of(shop, "ben")

        own_server.restart()
        until(lambda: statuses_of(shop, "ben") == {429})


def test_a_pause_keeps_its_time_over_a_restart(shop, page):
    shop.get("/items", "ben")
    began = time.time()
    assert 0 == shop.command("pause", "ben").returncode
    possible = {time.strftime("%H:%M:%S", time.localtime(at)) for at in range(int(began), int(time.time()) + 1)}
    time.sleep(2)
    shop.restart()

    browsers.log_in(page, shop.pages[-1])
    expect(page.locator("#the-last-hour")).to_contain_text("paused")
    [when] = [when for when, what in rows_of(page, "the-last-hour") if "paused" in what]
    assert when[:8] in possible


# -- actions


def test_a_focused_button_resumes_the_same_customer_after_the_list_has_changed(shop, page):
    for customer in ("ben", "abe"):
        shop.get("/items", customer)
    shop.command("pause", "ben")
    browsers.log_in(page, shop.pages[0])
    page.focus("#changes button")
    shop.command("pause", "abe")
    expect(page.locator("#changes li")).to_have_count(2)

    page.keyboard.press("Enter")
    until(lambda: statuses_of(shop, "ben") == {200})
    assert {429} == statuses_of(shop, "abe")


def test_a_limit_is_checked_first_overrides_only_itself_and_can_be_undone(shop, page):
    shop.get("/items", "org:7")
    open_customer(page, shop.pages[0], "org:7")
    page.fill("#max_concurrent", "1.5")
    page.keyboard.press("Enter")
    expect(page.locator("main")).to_contain_text("“requests at once” must be a whole number above 0")

    page.click("text=Back")
    page.fill("#max_concurrent", "2")
    page.keyboard.press("Enter")
    page.click("text=Yes, do it")
    expect(page.locator("#changes li span")).to_have_text("Seven Seas has max_concurrent = 2")
    page.click("text=Undo")
    expect(page.locator("#changes")).to_have_count(0)


def test_each_of_many_pauses_can_be_ended(shop, page):
    browsers.log_in(page, shop.pages[0])
    form = {"token": page.locator("[name=token]").first.get_attribute("value")}
    for number in range(10, 33):
        headers = {"sec-fetch-site": "same-origin"}
        assert page.request.post(
            f"{shop.pages[0]}actions/pause", form=form | {"customer": f"id:c{number}"}, headers=headers
        ).ok

    page.click("text=and 3 more")
    page.locator("button:text-is('Resume')").last.click()
    until(lambda: statuses_of(shop, "c32") == {200})
    assert {429} == statuses_of(shop, "c31")


def test_the_command_pauses_nobody_by_name_and_says_so(shop):
    shop.get("/items", "ben")
    until(lambda: shop.command("usage", "Ben Brook").returncode == 0)
    result = shop.command("pause", "Ben Brook")
    assert (2, "") == (result.returncode, result.stdout)
    assert "ezthrottle pause ben" in result.stderr
    assert {200} == statuses_of(shop, "ben")


def test_a_login_returns_to_the_page_that_was_asked_for_and_a_logout_ends_it(shop, page):
    shop.get("/items", "ben")
    page.goto(f"{shop.pages[0]}customer?name=id%3Aben")
    page.fill("[name=key]", TOKEN)
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_have_text("Ben Brook")

    page.click("text=Log out")
    page.goto(f"{shop.pages[0]}customer?name=id%3Aben")
    expect(page.locator("h1")).to_have_text("The dashboard needs its token")


# -- jobs


@pytest.fixture
def jobs(tmp_path, redis_url, page):
    """A client of the shop's jobs. The browser shows the overview."""
    store = redis_url or f"sqlite:///{tmp_path}/jobs.db"
    with (
        running(Deployment(tmp_path, redis_url, SHOP_JOBS=store)) as shop,
        open_jobs(store) as client,
    ):
        browsers.log_in(page, shop.pages[0])
        yield client


def ended(jobs, **job):
    job_id = jobs.submit_job(**job)["job_id"]
    jobs.wait(job_id, timeout=60)
    return job_id


def test_a_jobs_page_has_its_attempts_and_its_response_as_text_without_secrets(jobs, page):
    with api() as one:
        one.responses.extend(web.Response(status=500, text=f"{MARKUP} for hunter2hunter") for _ in range(2))
        job_id = ended(jobs, url=one.url, headers={"x-api-key": "hunter2hunter"}, max_retries=1)
    page.click(f"#j-{job_id}")
    assert [("1", "500"), ("2", "500")] == [(row[0], row[2][-3:]) for row in rows_of(page, "attempts")]
    assert all(re.search(r"\d\d:\d\d:\d\d", row[1]) for row in rows_of(page, "attempts"))
    expect(page.locator("#Response")).to_contain_text(f"{MARKUP} for ***")


def test_refused_jobs_and_tls_errors_are_told_apart(jobs, page, closed_url):
    with api() as one:
        one.always = respond_by_path(gone=404)
        refused = ended(jobs, url=f"{one.url}/gone")
        no_tls = ended(jobs, url=one.url.replace("http", "https"), max_retries=0)
    closed = ended(jobs, url=closed_url, max_retries=0)

    expect(page.locator(f"#refused-jobs #row-{refused}")).to_contain_text("response 404")
    expect(page.locator(f"#failed-jobs #row-{no_tls}")).to_contain_text("tls failed")
    expect(page.locator(f"#failed-jobs #row-{closed}")).to_contain_text("connection refused")


def test_a_focused_retry_asks_first_and_sends_the_same_job_after_the_list_has_changed(jobs, page):
    with api() as one:
        one.always = respond_by_path(first=500, second=500)
        first = ended(jobs, url=f"{one.url}/first", method="POST")
        page.focus(f"#row-{first} button")
        second = ended(jobs, url=f"{one.url}/second", method="POST")
        page.wait_for_selector(f"#row-{second}")

        page.keyboard.press("Enter")
        expect(page.locator("h1")).to_contain_text(f"POST {one.url}/first")
        assert 2 == len(one.paths)
        page.click("text=Yes, do it")
        until(lambda: len(one.paths) == 3)
        assert ["/first", "/second", "/first"] == one.paths


def test_a_blocked_job_names_its_blocker_and_can_be_released(jobs, page):
    with api() as one:
        one.always = respond_by_path(first=500)
        ended(jobs, url=f"{one.url}/first", method="POST", order_key="order-7", order_stops=True)
        behind = jobs.submit_job(url=f"{one.url}/behind", order_key="order-7")["job_id"]
        page.goto(f"{page.url}job?id={behind}")
        expect(page.locator("#blocker")).to_contain_text(f"POST {one.url}/first")

        page.click("text=Release the jobs behind it")
        page.click("text=Yes, do it")
        assert jobs.wait(behind, timeout=60).ok
