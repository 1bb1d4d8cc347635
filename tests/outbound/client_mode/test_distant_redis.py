"""A slow Redis is not an absent Redis: a request waits for its answer, and only a failed call begins an outage."""

import logging
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider import Throttle
from ezthrottle_provider.errors import TurnTimeoutError
from testsupport.outbound.callers import KINDS, TOO_LATE, caller
from testsupport.outbound.fake_api import API
from testsupport.redis_servers import Proxy, RedisServer

pytestmark = pytest.mark.slow


@pytest.fixture
def distant(store_server: RedisServer) -> Iterator[Proxy]:
    with Proxy(*store_server.address) as proxy:
        yield proxy


@pytest.fixture(autouse=True)
def _hears_only_own_pacers(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """The pacers of earlier tests are still open, and their threads report that their Redis is gone."""
    # Not their ids: a new thread often gets the id of one that has just ended.
    earlier = set(threading.enumerate()) - {threading.current_thread()}

    def is_own(_: logging.LogRecord) -> bool:
        return threading.current_thread() not in earlier

    caplog.handler.addFilter(is_own)
    yield
    caplog.handler.removeFilter(is_own)


def url_of(proxy: Proxy) -> str:
    return "redis://{}:{}/0".format(*proxy.address)


def near_url_of(server: RedisServer) -> str:
    return "redis://{}:{}/0".format(*server.address)


@pytest.mark.usefixtures("patient_redis")
@pytest.mark.parametrize("kind", KINDS)
def test_a_new_worker_waits_to_hear_of_a_pause(
    destination: API, store_server: RedisServer, distant: Proxy, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    destination.responses.append(web.Response(status=429, headers={"Retry-After": "600"}))
    caller(kind, redis_url=near_url_of(store_server), max_wait=30)(destination.url)

    distant.latency_s = 0.15
    with pytest.raises(TOO_LATE, match="rate limit allows no request"):
        caller(kind, redis_url=url_of(distant), max_wait=30)(destination.url)
    assert 1 == len(destination.calls)
    assert "unavailable" not in caplog.text


@pytest.mark.parametrize(
    "limits",
    [{"rps": 0.01}, {"max_concurrent": 1}, {"budget": ["1/day"]}, {"rps_total": 0.01}, {"max_concurrent_total": 1}],
    ids=str,
)
def test_no_limit_is_broken_when_a_near_redis_becomes_slow(
    destination: API, store_server: RedisServer, distant: Proxy, limits: dict[str, Any]
) -> None:
    options = {"max_wait": 1.5, "destinations": {"127.0.0.1": {"rps": 1_000, **limits}}}
    slow = Throttle(redis_url=url_of(distant), **options)
    # Another destination opens the connection while Redis is near.
    with Throttle(redis_url=url_of(distant), **{**options, "max_wait": 30}).turn("api.example.com"):
        distant.latency_s = 0.6

    near = Throttle(redis_url=near_url_of(store_server), **{**options, "max_wait": 30})
    with near.turn(destination.url), pytest.raises(TurnTimeoutError), slow.turn(destination.url):
        pass


def test_a_request_that_cannot_wait_for_redis_is_told_so(destination: API, distant: Proxy) -> None:
    distant.latency_s = 1.0
    with pytest.raises(TurnTimeoutError, match="Redis is slow"):
        caller("block", redis_url=url_of(distant), max_wait=0.5)(destination.url)


def test_the_outage_begins_with_a_failed_call_and_is_logged(
    destination: API, distant: Proxy, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(_: web.Request) -> web.Response:
        return web.Response(text=caplog.text)

    monkeypatch.setattr("ezthrottle_provider.outbound.limiter.redis_link.REDIS_TIMEOUT_S", 0.6)
    destination.always = respond
    distant.black_hole()
    log_at_arrival = caller("requests", redis_url=url_of(distant), max_wait=30)(destination.url).text
    assert "Redis is unavailable, so this process keeps its share" in log_at_arrival
