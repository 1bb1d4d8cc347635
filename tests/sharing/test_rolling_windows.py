"""Quotas with a strategy of ``limits``, in memory and in Redis."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
import redis
from hypothesis import given
from hypothesis import strategies as st
from werkzeug.test import Client

from ezthrottle_provider import Provider, WSGIFairQueue, take_quota
from ezthrottle_provider.inbound.quotas.strategies import Rate, RollingWindows
from ezthrottle_provider.sharing.connection.client import RedisClient
from ezthrottle_provider.sharing.connection.key_names import KeyNames
from ezthrottle_provider.sharing.quota_admin import forget_counts, reset_counts
from ezthrottle_provider.testing import OwnServer, Proxy, RedisServer
from testsupport.helpers import until

pytestmark = pytest.mark.slow

STRATEGIES = ("moving-window", "sliding-window-counter")
ACL = "~ez:{shop}* +@read +@write +@scripting +@pubsub +@connection -@dangerous +info +time"


def shared(url: str, namespace: str, timeout_s: float | None = 5.0) -> RollingWindows:
    names = KeyNames(namespace)
    return RollingWindows(time.time, lambda: RedisClient(url, None, names=names, timeout_s=timeout_s), names)


@pytest.fixture(params=STRATEGIES)
def rate(request: pytest.FixtureRequest) -> Rate:
    return Rate(request.param, 3, 60, "m")


@pytest.fixture(params=["memory", "redis", pytest.param("cluster", marks=pytest.mark.extended), "acl"])
def windows(request: pytest.FixtureRequest, server: OwnServer) -> Iterator[RollingWindows]:
    if request.param == "memory":
        yield RollingWindows(time.time)
        return
    node: RedisServer = request.getfixturevalue("store_cluster") if request.param == "cluster" else server
    url = node.url
    namespace = node.fresh_namespace()
    if request.param == "acl":
        with redis.Redis.from_url(url) as admin:
            admin.execute_command("ACL", "SETUSER", "shop", "on", ">pw", *ACL.replace("shop", namespace).split())
        url = url.replace("//", "//shop:pw@")
    with closing(shared(url, namespace)) as windows:
        yield windows
        assert windows.may_block


def test_hits_count_peeks_do_not_and_a_release_is_seen_at_once(windows: RollingWindows, rate: Rate) -> None:
    windows.release("id:a", rate)  # nothing to take back
    assert (True, 3, 60, 0, 0) == windows.peek("id:a", rate)
    assert [(True, 2), (True, 1), (True, 0), (False, 0)] == [windows.hit("id:a", rate)[:2] for _ in range(4)]
    for _ in range(50):
        windows.release("id:a", rate)
        assert [True, False] == [windows.hit("id:a", rate).allowed for _ in range(2)]
    assert 30 < windows.peek("id:a", rate).reset_s < 60.01
    assert (True, 1) == windows.hit("id:a", rate._replace(amount=5))[:2]
    assert (False, 0) == windows.hit("id:a", rate._replace(amount=1))[:2]
    assert (False, 0, 60, 0, 0) == windows.hit("id:\ud800", rate._replace(amount=0))


@given(st.sampled_from(STRATEGIES), st.integers(1, 6), st.lists(st.sampled_from([0, 0, 0, 0.1, 1, 3.3, 10, 25])))
def test_a_request_is_admitted_at_the_reset_time_and_not_before(strategy: str, amount: int, gaps: list[float]) -> None:
    now = 1.8e9
    rate = Rate(strategy, amount, 10, "m")
    admitted = []
    windows = RollingWindows(lambda: now)
    for gap in gaps:
        now += gap
        standing = windows.hit("id:a", rate)
        if standing.allowed:
            admitted.append(now)
        assert standing.reset_s > 0
        if not standing.allowed:
            now += max(0, standing.reset_s - 0.003)
            assert not windows.peek("id:a", rate).allowed
            now += min(standing.reset_s, 0.003)
            assert windows.hit("id:a", rate).allowed
            admitted.append(now)
    if strategy == "moving-window":
        assert all(late - early >= 10 for early, late in zip(admitted, admitted[amount:], strict=False))


def test_redis_admits_a_request_at_the_reset_time(server: OwnServer, rate: Rate) -> None:
    rate = rate._replace(length_s=1)
    with closing(shared(server.url, server.fresh_namespace())) as windows:
        for _ in range(2):
            while (standing := windows.hit("id:a", rate)).allowed:
                pass
            time.sleep(standing.reset_s)
            assert windows.hit("id:a", rate).allowed


def test_random_addresses_evict_only_addresses(rate: Rate) -> None:
    windows = RollingWindows(lambda: 0.0)
    for account in ("id:a", "ip:first", *(f"ip:{number}" for number in range(10_000))):
        windows.hit(account, rate)
    assert [2, 3] == [windows.peek(account, rate).remaining for account in ("id:a", "ip:first")]
    windows.forget("id:a".__eq__)
    assert 3 == windows.peek("id:a", rate).remaining


@pytest.mark.parametrize(("namespaces", "admitted"), [("aaa", 10), ("bcd", 30)], ids=["shared", "control"])
def test_three_clients_admit_ten_in_all(server: OwnServer, rate: Rate, namespaces: str, admitted: int) -> None:
    rate = rate._replace(amount=10, length_s=3_600)
    with ExitStack() as stack, ThreadPoolExecutor(12) as threads:
        clients = [stack.enter_context(closing(shared(server.url, namespace))) for namespace in namespaces]
        assert admitted == sum(threads.map(lambda windows: windows.hit("id:a", rate).allowed, clients * 40))


def test_other_processes_see_a_release_and_forget_and_reset_delete_windows(server: OwnServer, rate: Rate) -> None:
    names = KeyNames(server.fresh_namespace())
    with (
        closing(shared(server.url, names.namespace)) as one,
        closing(shared(server.url, names.namespace)) as other,
        closing(RedisClient(server.url, None, names=names, timeout_s=5)) as client,
    ):
        for account in ("id:a", "id:a", "id:b"):
            one.hit(account, rate)
        one.release("id:a", rate)
        until(lambda: 2 == other.peek("id:a", rate).remaining)
        assert 1 == forget_counts(client, names, "id:a")
        assert [3, 2] == [one.peek(account, rate).remaining for account in ("id:a", "id:b")]
        reset_counts(client, names)
        reset_counts(client, names)  # with nothing to delete
        assert 3 == one.peek("id:b", rate).remaining


def test_memory_takes_over_while_redis_is_killed(own_server: OwnServer, rate: Rate) -> None:
    with closing(shared(own_server.url, "shop")) as windows:
        windows.hit("id:a", rate)
        own_server.kill()
        assert [True, True, False] == [windows.hit("id:a", rate).allowed for _ in range(3)]
        assert not windows.may_block
        own_server.restart()
        until(lambda: windows.may_block)
        windows.hit("id:b", rate)
        with closing(shared(own_server.url, "shop")) as other:
            assert 2 == other.peek("id:b", rate).remaining


@pytest.mark.timed
def test_many_threads_wait_for_one_timeout_when_redis_hangs(server: OwnServer, rate: Rate) -> None:
    with Proxy(*server.address) as proxy, ThreadPoolExecutor(40) as threads:
        url = "redis://{}:{}".format(*proxy.address)
        with closing(shared(url, server.fresh_namespace(), None)) as windows:
            windows.hit("id:a", rate)
            proxy.black_hole()
            started = time.monotonic()
            assert 2 == sum(threads.map(lambda _: windows.hit("id:a", rate).allowed, range(400)))
            assert time.monotonic() - started < 1
            proxy.pass_through()
            until(lambda: windows.may_block)


def test_threads_share_one_connection_and_each_gets_its_own_reply(own_server: OwnServer, rate: Rate) -> None:
    def remainders(account: int) -> list[int]:
        return [windows.hit(f"id:{account}", rate._replace(amount=account + 20)).remaining for _ in range(20)]

    with closing(shared(own_server.url, "shop")) as windows, ThreadPoolExecutor(16) as threads:
        assert [list(range(n + 19, n - 1, -1)) for n in range(16)] == list(threads.map(remainders, range(16)))
        with redis.Redis.from_url(own_server.url) as watcher:
            assert 2 == len(watcher.client_list())


def test_a_worker_has_at_most_four_connections(own_server: OwnServer, patient_sync: None) -> None:
    def app(environ, start_response):
        take_quota(environ, {"logins": 1}, key=environ["HTTP_X_API_KEY"], quota="5/hour")
        start_response("200 OK", [])
        return [b""]

    def use_everything(number: int) -> None:
        assert 200 == Client(queue).get("/", headers={"x-api-key": f"key{number}"}, buffered=True).status_code
        provider.usage(f"customer{number}")
        provider.read_cluster_status()

    tiers = {"default": {"quota": "100/hour", "strategy": "moving-window", "max_concurrent": 2}}
    options = {"redis_url": own_server.url, "secret": "s" * 32, "trust_keys": True, "tiers": tiers}
    with closing(Provider(**options)) as provider, redis.Redis.from_url(own_server.url) as watcher:
        queue = WSGIFairQueue(app, provider=provider)
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(use_everything, range(24)))
        assert 4 == len(watcher.client_list()) - 1
