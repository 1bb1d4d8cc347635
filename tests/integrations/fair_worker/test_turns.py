"""Requests that wait for a worker take turns as the middleware's config says."""

import pytest

from tests.integrations.fair_worker.servers import SITE, statuses
from testsupport.helpers import until
from testsupport.marks import extended_except

BY_REQUESTS = {"cost": "requests"}
# A few turns are decided before a place is free.
EARLY = 4


def order_of(server, requests, *, places=1, known=()):
    """Queue (name, headers) pairs behind busy workers, and return the names as they were served."""
    for headers in ({}, *known):
        assert 200 == server.get(**headers).status
    server.hold(places)
    clients = [server.send(f"/work?name={name}", **headers) for name, headers in requests]
    until(lambda: server.lines("waiting") and int(server.lines("waiting")[0]) >= len(requests) - places)
    server.release()
    assert [200] * len(requests) == statuses(clients)
    return server.lines("served")


def flood_then_quiet(flood, quiet):
    return [("flood", flood)] * 20 + [("quiet", quiet)]


@pytest.mark.parametrize("app", extended_except(["flask", "django", "wsgi"], "flask", "django"))
@pytest.mark.parametrize("arguments", [("--workers", 2), ("--threads", 2, "--preload")], ids=["workers", "threads"])
def test_a_quiet_customer_overtakes_a_flood(gunicorn, app, arguments):
    server = gunicorn(*arguments, app=app, trust_keys=True, **BY_REQUESTS)
    order = order_of(server, flood_then_quiet({"key": "flood"}, {"key": "quiet"}), places=2)
    assert order.index("quiet") <= EARLY + 2


def test_control_gunicorns_own_worker_serves_it_last(gunicorn):
    server = gunicorn(worker="sync", trust_keys=True)
    server.hold()
    clients = [server.send(f"/work?name={name}", name) for name in ["flood"] * 20 + ["quiet"]]
    server.release()
    statuses(clients)
    assert "quiet" == server.lines("served")[-1]


WAYS_TO_IDENTIFY = {
    "set_customer": ({"env": {"NAMES": "1"}}, lambda name: {"key": name}),
    "resolve": ({"resolve": f"{SITE}:customer_of"}, lambda name: {"key": name}),
    "function": ({"identify": f"{SITE}:tenant", "trust_keys": True}, lambda name: {"x_tenant": name}),
    "user": ({"app": "django", "identify": "user"}, lambda name: {"cookie": f"sessionid={name}"}),
    "user and resolve": (
        {"app": "django", "identify": "user", "resolve": f"{SITE}:customer_of"},
        lambda name: {"cookie": f"sessionid={name}"},
    ),
    "ProxyFix": ({}, lambda name: {"x_forwarded_for": f"192.0.2.{len(name)}"}),
}


@pytest.mark.parametrize("way", WAYS_TO_IDENTIFY)
def test_turns_follow_the_customers_that_the_middleware_finds(gunicorn, way):
    options, headers_of = WAYS_TO_IDENTIFY[way]
    server = gunicorn(**options, **BY_REQUESTS, tiers={"pro": {}, "free": {}})
    flood, quiet = headers_of("flooder"), headers_of("quiet")
    assert order_of(server, flood_then_quiet(flood, quiet), known=(flood, quiet)).index("quiet") <= EARLY


@pytest.mark.parametrize("way", ["set_customer", "resolve", "user and resolve"])
def test_weights_divide_the_turns(gunicorn, way):
    options, headers_of = WAYS_TO_IDENTIFY[way]
    server = gunicorn(**options, **BY_REQUESTS, tiers={"pro": {"weight": 4}, "free": {"weight": 1}})
    requests = [(name, headers_of(name)) for name in ["free"] * 50 + ["pro"] * 50]
    order = order_of(server, requests, known=(headers_of("free"), headers_of("pro")))
    assert 37 <= order[5:55].count("pro") <= 42


@pytest.mark.parametrize("way", ["set_customer", "resolve"])
def test_invented_keys_share_the_part_of_unverified_callers(gunicorn, way):
    options, _ = WAYS_TO_IDENTIFY[way]
    server = gunicorn(**options, **BY_REQUESTS, tiers={"pro": {}, "free": {}})
    requests = [("invented", {"key": f"invented-{number}"}) for number in range(50)] + [("real", {"key": "real"})] * 50
    order = order_of(server, requests, known=({"key": "real"}, {"key": "invented"}))
    assert 7 <= order[5:55].count("invented") <= 13


def test_a_shared_queue_has_one_place_in_line(gunicorn):
    server = gunicorn(resolve=f"{SITE}:customer_of", **BY_REQUESTS, tiers={"pro": {}, "free": {"shared_queue": True}})
    requests = [("free", {"key": f"free-{number % 10}"}) for number in range(40)] + [("pro", {"key": "pro"})] * 40
    assert 17 <= order_of(server, requests)[5:45].count("pro") <= 23


@pytest.mark.parametrize(("app", "path"), [("wsgi", "/free"), ("flask", "/free"), ("django", "/free")])
def test_an_exempt_request_does_not_wait_behind_its_own_customer(gunicorn, app, path):
    server = gunicorn(app=app, trust_keys=True, max_queue=100, exempt=[path] if app == "wsgi" else [])
    for _ in range(2):
        server.get(path, "flood")
    server.hold()
    clients = [server.send("/work?name=flood&s=0.002", "flood") for _ in range(20)]
    clients.append(server.send(f"{path}?name=exempt", "flood"))
    until(lambda: server.lines("waiting") in (["19"], ["20"]))
    server.release()
    statuses(clients)
    assert server.lines("served").index("exempt") <= EARLY


def test_a_flood_of_exempt_requests_does_not_shut_customers_out(gunicorn):
    server = gunicorn(trust_keys=True)
    server.get("/health")
    server.hold(path="/hold")
    clients = [server.send("/health?name=exempt&s=0.05") for _ in range(40)]
    clients.append(server.send("/work?name=quiet", "quiet"))
    server.wait_for_waiting(1)
    server.release()
    statuses(clients)
    assert server.lines("served").index("quiet") < 20


def test_a_customer_at_its_own_limit_holds_no_worker(gunicorn):
    server = gunicorn("--workers", 2, trust_keys=True, tiers={"default": {"max_concurrent": 1}})
    server.get()
    server.hold(key="limited")
    waiting = [server.send("/work?name=limited", "limited") for _ in range(5)]
    server.wait_for_waiting(5)

    assert 200 == server.get("/work?name=other", "other").status
    assert ["other"] == server.lines("served")
    server.release()
    assert [200] * 5 == statuses(waiting)


def test_a_rate_limit_holds_for_a_user_whom_the_dispatcher_does_not_recognise(gunicorn):
    server = gunicorn(app="django", identify="user", max_wait=0, tiers={"default": {"rps": 0.01}})
    responses = [server.get(x_user="anna", authorization=f"Basic {number}") for number in range(6)]
    assert [200, 429] == [responses[0].status, responses[-1].status]


def test_a_quota_is_charged_to_the_real_user_whatever_the_dispatcher_takes_it_for(gunicorn):
    server = gunicorn(app="django", identify="user", tiers={"default": {"quota": "3/day"}})
    victim = {"cookie": "sessionid=victim"}
    assert [200, 200] == [server.get(**victim).status for _ in range(2)]
    assert [200, 200, 200, 429] == [server.get(**victim, x_user="other").status for _ in range(4)]
    assert [200, 429] == [server.get(**victim).status for _ in range(2)]


def test_without_the_middleware_requests_are_served_in_order_and_the_log_says_so(gunicorn):
    server = gunicorn(app="plain")
    server.hold()
    names = [str(number) for number in range(25)]
    clients = [server.send(f"/work?name={name}") for name in names]
    server.release()
    assert ([200] * 25, names) == (statuses(clients), server.lines("served"))
    assert "no request has reached the middleware" in server.log


def test_with_a_redis_client_of_the_app_requests_are_ordered_and_the_log_says_what_is_missing(gunicorn, store_server):
    server = gunicorn(app="own_redis", env={"REDIS": store_server.url}, trust_keys=True, secret="s" * 32, **BY_REQUESTS)
    server.get()
    server.hold()
    clients = [server.send(f"/work?name={name}", name) for name in ["flood"] * 20 + ["quiet"]]
    until(lambda: len(server.dispatchers()[0].net_connections()) > 22)
    server.release()
    statuses(clients)
    assert server.lines("served").index("quiet") <= EARLY
    assert "W055" in server.log
