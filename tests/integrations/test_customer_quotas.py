"""An app names its customers, or its framework does: quotas hold with any framework, credential and worker count."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from testsupport.frameworks.deployments import CREDENTIALS, STABLE, Deployment, in_process
from testsupport.helpers import until

pytestmark = pytest.mark.slow

APPS = [
    "fastapi/named/asgi",
    "fastapi/named-in-loop/asgi",
    "flask/named/wsgi",
    *(f"{name}/{how}/{on}" for name in ("drf", "ninja") for how in ("named", "found") for on in ("wsgi", "asgi")),
    "django/found/wsgi",  # Django's own users have sessions, and so only cookies
    "django/found/asgi",
]
PAIRS = [(app, kind) for app in APPS for kind in CREDENTIALS if "cookie" in kind or not app.startswith("django/")]
# Slices that have every framework and every credential, and no pair twice.
CASES = [
    pytest.param((app, kind, where), id=f"{app}, {kind}, {where}", marks=marks)
    for where, pairs, marks in [
        ("one worker", PAIRS[2::8], ()),
        ("one worker", PAIRS[::4], pytest.mark.extended),
        ("three providers", PAIRS[1::6], pytest.mark.extended),
    ]
    for app, kind in pairs
]
TIERS = {"default": {"quota": "5/hour"}, "unverified": {"quota": "2/hour"}}


@pytest.fixture(scope="module")
def local():
    with in_process() as hosts:
        yield hosts


@pytest.fixture(params=CASES)
def case(request):
    return request.param


@pytest.fixture
def kind(case):
    return case[1]


@pytest.fixture
def deploy(case, local, request):
    app, _, where = case
    return partial(Deployment, local, app, None if where == "one worker" else request.getfixturevalue("store_server"))


def send_in_turn(site, requests):
    return [site.send(*request).status_code for request in requests]


def assert_holds(quota, statuses, status=200):
    assert [status] * quota + [429] * (len(statuses) - quota) == statuses


def test_requests_above_the_quota_do_not_run_the_handler(deploy, kind):
    with deploy(tiers=TIERS) as site:
        statuses = send_in_turn(site, [("/work", site.credential(kind, 1)) for _ in range(15)])
        assert_holds(5, statuses)
        assert statuses.count(200) == site.runs
        assert 200 == site.send("/work", site.credential(kind, 2)).status_code


def test_customers_are_independent_of_their_addresses_anonymous_quota(deploy, kind):
    with deploy(tiers=TIERS) as site, ThreadPoolExecutor(10) as pool:
        slow = [
            pool.submit(site.send, "/work", {**site.credential(kind, user), "x-hold": "1"}) for user in range(1, 11)
        ]
        try:
            until(lambda: site.runs == 10 or any(one.done() for one in slow), within_s=10)
        finally:
            site.control("release")
        assert [200] * 10 == [one.result().status_code for one in slow]
        assert [200] * 6 == [site.send("/work", site.credential(kind, user)).status_code for user in range(8, 14)]
        statuses = send_in_turn(site, [("/public",)] * 10)
        assert_holds(2, statuses)


@pytest.mark.parametrize(("url", "status"), [("/work", 401), ("/public", 200)])
def test_invalid_credentials_get_only_the_anonymous_quota(deploy, kind, url, status):
    with deploy(tiers=TIERS) as site:
        invented = [(url, site.credential(kind, user, is_valid=False)) for user in range(1, 13)]
        statuses = send_in_turn(site, invented)
        assert_holds(2, statuses, status)
        assert site.runs <= (statuses.count(200) + site.size if status == 200 else 0)  # one trial for each worker


def test_repeated_requests_queue_as_their_account_or_warn_once(deploy, case, kind):
    with deploy(tiers={"default": {"quota": "100/hour"}}) as site:
        assert {200} == {site.send("/work", site.credential(kind, 1)).status_code for _ in range(20 * site.size)}
        for state in site.control():
            causes = [text for id_, text in state["warnings"] if id_ == "W038"]
            if kind in STABLE:
                account = "user:1" if "/found/" in case[0] else "id:1"
                assert ([account] * 19, []) == (state["queued_as"][1:], causes)
            else:
                assert [True] == [("no key" if kind == "own header" else "changes") in cause for cause in causes]
