"""Providers with their own sync threads count a flood together. ``test_containers.py`` has the outcomes."""

import asyncio
from contextlib import ExitStack

import pytest

from ezthrottle_provider import ASGIFairQueue
from ezthrottle_provider.scheduling.protection.rules import protection_of
from testsupport.inbound.asgi_calls import Exchange, hello
from testsupport.redis_servers import OwnServer, find_server
from testsupport.sharing.workers import with_long_timeouts

pytestmark = pytest.mark.slow

SERVERS = 3
EXPORTS = 2  # in each of them


def running_in_all(queue):
    floods = protection_of(queue.provider.runtime.gate.scheduler.pools["default"]).floods
    return round(sum(count.running for count in tuple(floods.census.counts.values())))


async def until_each_counts(queues, requests):
    async with asyncio.timeout(30):
        while any(running_in_all(queue) != requests for queue in queues):  # noqa: ASYNC110 - other threads change it
            await asyncio.sleep(0.05)


async def count_and_lose_redis(server):
    ended = asyncio.Event()

    async def app(scope, receive, send):
        await ended.wait()
        await hello(scope, receive, send)

    options = {"redis_url": with_long_timeouts(server.url), "namespace": server.fresh_namespace(), "secret": "s" * 32}
    with ExitStack() as stack:
        queues = [ASGIFairQueue(app, trust_keys=True, **options) for _ in range(SERVERS)]
        for queue in queues:
            stack.callback(queue.provider.close)
        exchanges = [(Exchange("/export", key=b"acme"), queue) for queue in queues for _ in range(EXPORTS)]
        answers = asyncio.gather(*(exchange.through(queue) for exchange, queue in exchanges))

        await until_each_counts(queues, SERVERS * EXPORTS)
        server.kill()
        await until_each_counts(queues, EXPORTS)
        ended.set()
        await answers
    return [exchange.status for exchange, _ in exchanges]


def test_each_server_counts_the_requests_of_all_and_only_its_own_without_redis():
    with OwnServer(find_server()) as server:
        assert [200] * SERVERS * EXPORTS == asyncio.run(count_and_lose_redis(server))
