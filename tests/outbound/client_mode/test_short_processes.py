"""A process that makes one call and ends leaves Redis as a lasting one would. The next starts from what Redis knows."""

import subprocess
import sys
from collections.abc import Iterator

import pytest
import redis
from aiohttp import web

from ezthrottle_provider import Throttle
from ezthrottle_provider.errors import TurnTimeoutError
from testsupport.outbound.callers import KINDS
from testsupport.outbound.fake_api import API
from testsupport.redis_servers import Proxy, RedisServer, redis_server

pytestmark = pytest.mark.slow

# Each kind of client calls its own path in a child process, which ends as soon as it can.
CHILDREN = """
import multiprocessing, os, sys
import requests
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.outbound.callers import KINDS, caller

url, redis_url, how = sys.argv[1:]
limits = {"rps": 100, "max_concurrent": 1, "limits_per": ["path"]}
options = {"redis_url": redis_url, "max_wait": 20, "destinations": {"127.0.0.1": limits}}

def call_and_vanish(kind):
    caller(kind, **options)(f"{url}/{kind.replace(' ', '-')}")
    os._exit(0)

def leave_a_stream_open():
    global response
    session = requests.Session()
    session.mount("http://", EZThrottleAdapter(**options))
    response = session.get(url, stream=True)

if how == "open at exit":
    leave_a_stream_open()
else:
    tasks = [(leave_a_stream_open, ())] if how == "open in a child" else [(call_and_vanish, (one,)) for one in KINDS]
    children = [multiprocessing.get_context("fork").Process(target=task, args=args) for task, args in tasks]
    for child in children:
        child.start()
    for child in children:
        child.join()
        assert not child.exitcode
"""


@pytest.fixture
def server() -> Iterator[RedisServer]:
    with redis_server() as server:
        yield server


def run_children(destination: API, server: RedisServer, how: str) -> None:
    # At this distance, no background thread is done before its process ends.
    with Proxy(*server.address, latency_s=0.03) as proxy:
        redis_url = "redis://{}:{}/0".format(*proxy.address)
        subprocess.run([sys.executable, "-c", CHILDREN, destination.url, redis_url, how], check=True)


@pytest.mark.parametrize("how", ["os._exit", "open in a child", "open at exit"])
def test_a_process_that_has_ended_holds_no_slot(destination: API, server: RedisServer, how: str) -> None:
    async def download(_: web.Request) -> web.Response:
        return web.Response(body=b"x" * 10_000)

    destination.always = download
    run_children(destination, server, how)

    with redis.Redis(*server.address) as client:
        assert destination.calls
        assert [] == client.keys("*slots:*:claims")


def test_a_pause_outlasts_the_process_that_was_told_of_it(destination: API, server: RedisServer) -> None:
    destination.responses.extend(web.Response(status=429, headers={"Retry-After": "600"}) for _ in KINDS)
    run_children(destination, server, "os._exit")

    throttle = Throttle(redis_url=server.url, destinations={"127.0.0.1": {"limits_per": ["path"]}})
    assert len(KINDS) == len(destination.calls)
    for path in destination.paths:
        with pytest.raises(TurnTimeoutError), throttle.turn(destination.url + path, key="one-key-for-all"):
            pass


@pytest.mark.parametrize("rps", [0.5, 50.0])
def test_a_new_process_books_its_first_request_at_the_announced_rate(server: RedisServer, rps: float) -> None:
    # Each spelling of the URL has its own state, as a process has.
    with Throttle(redis_url=server.url).turn("api.example.com") as turn:
        turn.report(200, {"X-EZTHROTTLE-RPS": rps})

    with redis.Redis(*server.address) as client:
        [name] = client.keys("*pace:*")
        client.delete(name)
        before = redis_now_s(client)
        with Throttle(redis_url=f"{server.url}?client_name=new").turn("api.example.com"):
            booked_until = int(client.get(name)) / 1e6
            # An idle limit may have saved up one short interval.
            assert before + 1 / rps - 0.05 <= booked_until <= redis_now_s(client) + 1 / rps


def redis_now_s(client: redis.Redis) -> float:
    seconds, microseconds = client.time()
    return seconds + microseconds / 1e6
