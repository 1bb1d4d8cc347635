"""Each mistake of wiring gives one message in each framework, and the correct app beside it logs nothing."""

import json
import subprocess
import sys
from dataclasses import asdict, replace
from typing import NamedTuple

import pytest

from testsupport.frameworks import wiring_apps
from testsupport.frameworks.wiring_apps import FRAMEWORKS, Setup
from testsupport.helpers import ROOT

pytestmark = pytest.mark.slow

LOGIN = (("POST", "/api/login", {}),)
HEALTH = (("GET", "/api/v1/health", {}),)
ADD_MIDDLEWARE = {
    "fastapi": "app.add_middleware(FairQueueMiddleware",
    "flask": "FairQueue(app",
    "django": '"django_ezthrottle.middleware.FairQueueMiddleware" to MIDDLEWARE',
}


class Mistake(NamedTuple):
    wrong: Setup
    id: str
    fix: str | dict[str, str]  # a part of the message, or one for each framework
    correction: dict  # the fields of ``wrong`` that are different in the correct app
    frameworks: tuple[str, ...] = FRAMEWORKS


def visitors(header, template="198.51.100.{}", count=5):
    return tuple(("GET", "/api/search", {header: template.format(number)}) for number in range(count))


def guard(path, **keys):
    return {"routes": [{"path": path, "quota": "50/minute", **keys}]}


def trusting(*proxies, **keys):
    return {"config": {"trusted_proxies": proxies, **keys}}


def without_middleware(id="W063", **fields):
    return Mistake(Setup(has_middleware=False, **fields), id, ADD_MIDDLEWARE, {"has_middleware": True})


def wrong_path(path, fix, right="/api/login", **fields):
    return Mistake(Setup(config=guard(path), requests=LOGIN, **fields), "W064", fix, {"config": guard(right)})


def taken_in(place, call, frameworks=FRAMEWORKS):
    config = {"tiers": {"unverified": {"quota": "100 logins/hour"}}} if call == "take_unit" else {}
    setup = Setup(config=config, call=call, call_in=place, requests=LOGIN)
    return Mistake(setup, "E027", "call it in the view", {"call_in": "view"}, frameworks)


MISTAKES = {
    "take_quota without a key before the queue": taken_in("outer", "take_unit"),
    "take_quota without a key in middleware after the queue's": taken_in("inner", "take_unit", FRAMEWORKS[2:]),
    # Flask tears a request down while it is still in the queue, so the caller is charged.
    "take_quota without a key after the response": taken_in("after", "take_unit", ("fastapi", *FRAMEWORKS[2:])),
    "a proxy that is not trusted": Mistake(
        Setup(requests=visitors("x-forwarded-for")), "W010", 'trusted_proxies = ["127.0.0.1"]', trusting("127.0.0.1")
    ),
    "a second proxy that is not trusted": Mistake(
        Setup(requests=visitors("x-forwarded-for", "198.51.100.{}, 10.0.0.5"), **trusting("127.0.0.1")),
        "W010",
        '"10.0.0.5"]',
        trusting("127.0.0.1", "10.0.0.0/8"),
    ),
    "an untrusted proxy with another header": Mistake(
        Setup(requests=visitors("x-real-ip")),
        "W010",
        'trusted_proxies = ["127.0.0.1"] and client_header = "x-real-ip"',
        trusting("127.0.0.1", client_header="x-real-ip"),
    ),
    "a proxy that sends no header": Mistake(
        Setup(requests=visitors("user-agent", "Browser/{}", 12), **trusting("127.0.0.1")),
        "W010",
        "proxy_set_header X-Forwarded-For $remote_addr;",
        {"requests": visitors("x-forwarded-for")},
    ),
    "a route without its prefix": wrong_path("/login", 'Set path = "/api/login"'),
    "a route without its prefix, in a mounted app": wrong_path(
        "/login", 'Set path = "/api/login"', "/shop/api/login", prefix="/shop"
    ),
    "a route with a prefix too many": wrong_path("/shop/api/login", 'Set path = "/api/login"'),
    "a route with a typo": wrong_path("/api/loginn", 'Set path = "/api/login"'),
    "a wildcard without its prefix": wrong_path("/v1/*", 'Set path = "/api/v1/*"', "/api/v1/*"),
    "a route that is gone": Mistake(Setup(config=guard("/sessions")), "W064", '"/sessions"', {"has_catch_all": True}),
    "a route in a file, which other apps may share": Mistake(
        Setup(file='[[inbound.routes]]\npath = "/login"\ncost = 2'),
        "W064",
        'Set path = "/api/login"',
        {"file": '[[inbound.routes]]\npath = "/invoices"\ncost = 2'},
    ),
    "a method that the view does not take": Mistake(
        Setup(config=guard("/api/login", methods=["PUT"])),
        "W064",
        'Set methods = ["POST"]',
        {"config": guard("/api/login", methods=["POST", "PUT"])},
    ),
    "a method with a typo": Mistake(
        Setup(config=guard("/api/*", methods=["GET", "PSOT"])),
        "W064",
        'Write "POST" instead',
        {"config": guard("/api/*", methods=["GET", "POST"])},
    ),
    "an exempt path without its prefix": Mistake(
        Setup(config={"exempt": ["/search"]}), "W064", 'Write "/api/search"', {"config": {"exempt": ["/static/*"]}}
    ),
    "a rollout path without its prefix": Mistake(
        Setup(config={"enforce": ["/search"]}), "W064", 'Write "/api/search"', {"config": {"enforce": ["/api/search"]}}
    ),
    "a Provider without the middleware": without_middleware(provider="passed"),
    "a policy without the middleware": without_middleware("E027", quota_on="/api/search"),
    "set_customer without the middleware": without_middleware(call="set_customer"),
    "take_quota without the middleware": without_middleware("E027", call="take_quota"),
    "set_cost without the middleware": without_middleware(call="set_cost"),
    "a Provider that the middleware was not given": Mistake(
        Setup(provider="forgotten"), "W063", "provider=provider", {"provider": "passed"}
    ),
    "a decorator behind the plain middleware": Mistake(
        Setup(has_middleware=False, outer_queue="own", quota_on="/api/search"),
        "E027",
        ADD_MIDDLEWARE,
        {"quota_on": "", "config": guard("/api/search")},
        FRAMEWORKS[1:],
    ),
    "a probe that queues": Mistake(
        Setup(requests=HEALTH), "W065", 'exempt = ["/api/v1/health"]', {"config": {"exempt": ["/api/v1/health"]}}
    ),
    "a probe that only its User-Agent gives away": Mistake(
        Setup(requests=(("GET", "/news/health", {"user-agent": "kube-probe/1.31"}),)),
        "W065",
        'exempt = ["/news/health"]',
        {"requests": (("GET", "/news/health", {}),)},
    ),
    "set_customer where addresses are the customers": Mistake(
        Setup(config={"identify": "ip"}, call="set_customer"), "W041", "remove trust_keys or identify", {"config": {}}
    ),
    "set_customer with its arguments swapped": Mistake(
        Setup(call="swapped"), "Type", "set_customer(request, ...)", {"call": "set_customer"}
    ),
}


@pytest.fixture(scope="module", params=FRAMEWORKS)
def framework(request):
    return request.param


@pytest.fixture(scope="module")
def log_of(framework):
    """A function that runs an app in a process of its own, and returns its warnings."""

    def run(setup):
        process.stdin.write(json.dumps(asdict(setup)) + "\n")
        process.stdin.flush()
        return json.loads(process.stdout.readline())

    command = [sys.executable, "-m", wiring_apps.__name__, framework]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield run


@pytest.mark.parametrize(
    "setup",
    [Setup(requests=(("GET", "/ready", {}),)), Setup(config={"enabled": False}, call_in="outer")],
    ids=["exempt", "disabled"],
)
def test_take_quota_is_silent_where_no_limit_is_meant_to_apply(log_of, setup):
    assert log_of(setup) == log_of(replace(setup, call="take_quota"))


@pytest.mark.parametrize("place", ["outer", "inner", "after"])
def test_take_quota_with_a_key_is_no_mistake_in_middleware(log_of, place):
    assert [] == log_of(Setup(call="take_quota", call_in=place, requests=LOGIN))


@pytest.mark.parametrize(
    "setup",
    [Setup(quota_on="/api/search"), Setup(call="plan"), Setup(config=guard("/api/login"), quota_on="/api/search")],
    ids=["of a view", "of a Customer", "of a view and a route"],
)
def test_a_quota_on_several_workers_without_redis_is_no_mistake(log_of, setup):
    assert [] == log_of(replace(setup, workers=4))


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_gives_its_message_once_and_the_correct_app_logs_nothing(log_of, framework, name):
    mistake = MISTAKES[name]
    lines = log_of(mistake.wrong)
    if framework in mistake.frameworks:
        fix = mistake.fix if isinstance(mistake.fix, str) else mistake.fix[framework.removesuffix("-asgi")]
        assert [mistake.id] == [line[:4] for line in lines], lines
        assert fix in lines[0]
    else:
        assert [] == lines
    assert [] == log_of(replace(mistake.wrong, **mistake.correction))
