"""``strategy = "moving-window"`` in apps: on a tier, a route and a view, in memory and over three workers."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from ezthrottle_provider.loops import is_in_loop
from ezthrottle_provider.redis_client.client import RedisClient
from testsupport.frameworks.deployments import ADDRESS, Deployment, in_process, in_servers
from testsupport.helpers import until
from testsupport.marks import extended_except

pytestmark = pytest.mark.slow

MOVING = {"quota": "10/minute", "strategy": "moving-window"}
QUOTA_LEVELS = {
    "tier": ("/work", {"tiers": {"default": MOVING}}),
    "route": ("/work", {"routes": [{"path": "/work", **MOVING}]}),
    "view": ("/view", {}),
}
FASTAPI = ["fastapi/named/asgi", "fastapi/named-async/asgi"]
FLASK = "flask/named/wsgi"
OTHERS = [FLASK, "drf/named/wsgi", "drf/found/asgi", "ninja/found/wsgi", "ninja/named/asgi"]
IN_LOOP = ["fastapi/named-in-loop/asgi", "ninja/found/asgi"]  # they name the customer where nothing may block
CASES = [(app, level) for app in (*FASTAPI, *OTHERS, *IN_LOOP) for level in QUOTA_LEVELS]


@pytest.fixture(scope="module")
def local():
    with in_process() as hosts:
        yield hosts


@pytest.fixture(params=["in memory", "in Redis"])
def redis(request):
    return request.getfixturevalue("store_server") if request.param == "in Redis" else None


def send(deployment, number, url="/work", *, kind="bearer token", user=1, method="GET"):
    return [deployment.send(url, deployment.credential(kind, user), method).status_code for _ in range(number)]


def served_at(deployment, url, gaps_s):
    """Send a request after each gap; return the times of those that are served."""
    clock, times = deployment.workers[0].clock, []
    for gap_s in gaps_s:
        clock.advance(gap_s)
        response = deployment.send(url, deployment.credential("new token", 1))
        if response.status_code == 200:
            times.append(clock())
        else:
            assert (429, True) == (response.status_code, 1 <= int(response.headers["retry-after"]) <= 61)
    assert len(times) == deployment.runs
    return times


def most_in_a_minute(times):
    return max(sum(start <= time < start + 60 for time in times) for start in times)


AROUND_THE_EDGE = [0, 59, *[0] * 11, 1.1, *[0] * 11]


@pytest.mark.parametrize("case", extended_except(CASES, *CASES[::7]), ids=", ".join)
def test_moving_window_admits_at_most_ten_requests_in_any_minute(local, case):
    app, level = case
    url, options = QUOTA_LEVELS[level]
    gaps_s = [*AROUND_THE_EDGE, *random.Random(47).choices([0, 0.1, 1, 7, 20], k=25)]
    with Deployment(local, app, has_fake_clock=True, **options) as deployment:
        times = served_at(deployment, url, gaps_s)
    assert (10, True) == (most_in_a_minute(times), len(times) > 20)


def test_control_fixed_window_admits_nineteen_around_its_edge(local):
    with Deployment(local, FASTAPI[0], has_fake_clock=True, tiers={"default": {"quota": "10/minute"}}) as deployment:
        assert 19 == most_in_a_minute(served_at(deployment, "/work", AROUND_THE_EDGE))


@pytest.mark.parametrize("strategy", ["moving-window", "sliding-window-counter"])
@pytest.mark.parametrize("after_s", [0, 30.5, 59.9999, 60])
def test_retry_after_is_never_zero_and_long_enough(local, strategy, after_s):
    with Deployment(
        local, FASTAPI[0], has_fake_clock=True, tiers={"default": {**MOVING, "strategy": strategy}}
    ) as deployment:
        assert [200] * 10 == send(deployment, 10)
        deployment.workers[0].clock.advance(after_s)
        responses = (deployment.send("/work", deployment.credential("bearer token", 1)) for _ in range(11))
        wait_s = int(next(one for one in responses if one.status_code == 429).headers["retry-after"])
        deployment.workers[0].clock.advance(wait_s)
        assert (True, [200]) == (wait_s >= 1, send(deployment, 1))


def assert_ten_of_a_burst_are_served(hosts, redis, app, level):
    url, options = QUOTA_LEVELS[level]
    with Deployment(hosts, app, redis, **options) as deployment, ThreadPoolExecutor(8) as pool:
        bursts = [pool.submit(send, deployment, 5, url, kind="new token", method="POST") for _ in range(8)]
        statuses = sorted(status for burst in bursts for status in burst.result())
        assert [200] * 10 + [429] * 30 == statuses, (app, level)
        assert 10 == deployment.runs


@pytest.mark.parametrize("app", [FASTAPI[0], IN_LOOP[0]])
def test_three_workers_serve_exactly_ten_of_a_burst(local, store_server, app):
    assert_ten_of_a_burst_are_served(local, store_server, app, "tier")


@pytest.mark.extended
def test_three_real_servers_serve_exactly_ten_of_a_burst(store_server):
    with in_servers() as hosts:  # one test for all apps: each process that runs tests would start its own servers
        for app, level in CASES[::4]:
            assert_ten_of_a_burst_are_served(hosts, store_server, app, level)


@pytest.mark.parametrize("app", extended_except([*FASTAPI, IN_LOOP[0], FLASK], FASTAPI[1]))
def test_no_request_fails_when_redis_is_killed_and_each_worker_keeps_the_quota(local, own_server, app):
    with Deployment(local, app, own_server, tiers={"default": MOVING}) as deployment:
        assert [200] * 6 == send(deployment, 6)
        own_server.kill()
        statuses = send(deployment, 36)
        assert ({200, 429}, True) == (set(statuses), 4 <= statuses.count(200) <= 10 * deployment.size - 6)
        assert [200] == send(deployment, 1, user=2)


@pytest.mark.parametrize("app", extended_except([*FASTAPI, *IN_LOOP], IN_LOOP[0]))
def test_safe_method_never_blocks_the_event_loop_when_redis_hangs(local, own_server, monkeypatch, app):
    waits = []  # for each call to Redis: whether it is made in the event loop
    original = RedisClient.call
    monkeypatch.setattr(RedisClient, "call", lambda *args, **kw: waits.append(is_in_loop()) or original(*args, **kw))
    with Deployment(local, app, own_server, tiers={"default": MOVING}) as deployment:
        assert [200] * 3 == send(deployment, 3)
        own_server.pause()
        try:
            with ThreadPoolExecutor(6) as pool:
                assert [[200]] * 6 == list(pool.map(lambda user: send(deployment, 1, user=user), range(1, 7)))
        finally:
            own_server.resume()
    assert {False} == set(waits)


@pytest.mark.parametrize("app", extended_except([FASTAPI[0], FLASK, "drf/found/wsgi"], FLASK))
def test_only_responses_with_one_of_the_quota_statuses_count(local, redis, app):
    routes = [{"path": "/work", **MOVING, "quota_statuses": [401]}]
    with Deployment(local, app, redis, routes=routes) as deployment:
        assert [200] * 15 == send(deployment, 15, kind="new token", method="POST")
        if redis is not None:  # hits are taken back in the background
            until(lambda: not hits_in(redis), within_s=5)
        assert [401] * 10 + [429] * 5 == [deployment.send("/work", method="POST").status_code for _ in range(15)]


def hits_in(redis):
    return sum(redis.ask("LLEN", text(key)) for key in redis.ask("KEYS", "*moving-window"))


def text(reply):
    return reply.decode() if isinstance(reply, bytes) else reply


@pytest.mark.parametrize("app", extended_except([FASTAPI[0], FLASK], FASTAPI[0]))
def test_customers_do_not_use_the_moving_window_of_their_address(local, redis, app):
    with Deployment(local, app, redis, tiers={"unverified": {**MOVING, "quota": "2/minute"}}) as deployment:
        with ThreadPoolExecutor(10) as pool:
            assert [[200]] * 20 == list(pool.map(lambda user: send(deployment, 1, user=user), range(1, 21)))
        until(
            lambda: [[0]] * deployment.size == [state["used"] for state in deployment.control(account=ADDRESS)],
            within_s=5,
        )
        assert [200, 200, 429, 429] == [deployment.send("/public").status_code for _ in range(4)]


@pytest.mark.parametrize("app", extended_except([FASTAPI[0], FLASK], FASTAPI[0]))
def test_a_new_customer_is_served_after_anonymous_callers_have_filled_the_window(local, redis, app):
    with Deployment(local, app, redis, tiers={"unverified": {**MOVING, "quota": "2/minute"}}) as deployment:
        assert [200, 200, 429] == [deployment.send("/public").status_code for _ in range(3)]
        assert [200] * 4 == send(deployment, 4, kind="new token")
        invented = [deployment.credential("new token", 2, is_valid=False) for _ in range(6)]
        assert [429] * 6 == [deployment.send("/public", headers).status_code for headers in invented]


@pytest.mark.parametrize("app", ["drf/found/wsgi", "ninja/found/wsgi"])
def test_a_worker_does_no_work_for_a_user_who_has_filled_the_window_elsewhere(local, store_server, app):
    with Deployment(local, app, store_server, tiers={"default": {**MOVING, "quota": "2/minute"}}) as deployment:
        assert ([200, 200, 429], 2) == (send(deployment, 3, method="POST"), deployment.runs)


def test_usage_credit_and_reset_apply_to_all_workers(local, redis):
    with Deployment(local, FASTAPI[0], redis, tiers={"default": MOVING}) as deployment:
        provider = deployment.workers[0].provider
        assert [200] * 10 + [429] * 3 == send(deployment, 13)
        [usage] = provider.usage(1)
        assert (10, 10, 0, True) == (usage.amount, usage.used, usage.left, 0 < usage.reset_s <= 61)
        provider.credit("1", 3)
        assert [3] == [usage.left for usage in provider.usage(1)]
        assert [200] * 3 + [429] * 3 == send(deployment, 6)
        for worker in deployment.workers:
            worker.provider.reset_quotas()
        assert [0] == [usage.used for usage in provider.usage(1)]
        assert [200] * 10 + [429] == send(deployment, 11)
