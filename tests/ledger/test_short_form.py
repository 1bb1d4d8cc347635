"""The short form of a step in Redis is small, and as exact as the full one."""

import asyncio
from collections import Counter
from contextlib import closing

import pytest

from ezthrottle_provider import ASGIFairQueue, Customer, Provider
from testsupport.helpers import soon
from testsupport.inbound.asgi_calls import Exchange, hello
from testsupport.redis_servers import Proxy

from .named_requests import get

pytestmark = pytest.mark.usefixtures("patient_sync")

ACME = Customer("acme")


def worker_of(url, quota="1000/hour", **more):
    return closing(Provider(tiers={"default": {"quota": quota}}, redis_url=url, secret="s" * 32, **more))


def commands_of(server):
    stats = server.info("commandstats")
    return Counter({name.removeprefix("cmdstat_"): int(one[6:].partition(",")[0]) for name, one in stats.items()})


def stored(worker):
    worker.runtime.accounting.quotas.ledger.flush()
    return worker.usage(ACME)[0].used, sum(row.requests for row in worker.report())


@pytest.mark.parametrize("quota", ["1000/hour", "1000/month"])
def test_the_usual_step_takes_five_commands(own_server, quota):
    with worker_of(own_server.url, quota) as worker:
        for _ in range(3):
            get(worker, ACME)
        before = commands_of(own_server)
        for _ in range(80):
            get(worker, ACME)
        usual = {name for name, calls in (commands_of(own_server) - before).items() if calls >= 80}
    assert {"evalsha", "hmget", "mget", "hsetnx", "incr", "hset"} == usual


def test_receipts_are_deleted_and_keep_their_expiry(own_server):
    with worker_of(own_server.url) as worker:
        for _ in range(450):
            get(worker, ACME)
        [key] = own_server.ask("KEYS", "*receipts:*")
        assert own_server.ask("HLEN", key) <= 105
        assert own_server.ask("TTL", key) > 0
        assert (450, 450) == stored(worker)


def test_a_server_that_evicts_keeps_the_counts_of_the_short_form(own_server):
    own_server.ask("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    with worker_of(own_server.url) as worker:
        for _ in range(3):
            get(worker, ACME)
        [key] = own_server.ask("KEYS", "*acme/1 hour")
        [kept] = own_server.ask("KEYS", "*:kept")
        # The window ends, also as the worker has seen it.
        own_server.ask("ZADD", kept, "1", key)
        worker.runtime.accounting.quotas.ledger._last.forget(lambda account: True)
        for prepared in worker.runtime.accounting.quotas._preparation._tables[False].values():
            prepared.step.counts[0].ends = 0

        before = commands_of(own_server)
        assert [[("quota", "999")], [("quota", "998")]] == [get(worker, ACME)[1] for _ in range(2)]
        assert 2 == (commands_of(own_server) - before)["hsetnx"]
        assert -1 == own_server.ask("TTL", key)


async def test_a_request_that_is_cancelled_while_its_step_is_on_its_way_is_not_charged(own_server):
    with (
        Proxy(*own_server.address) as proxy,
        worker_of("redis://{}:{}".format(*proxy.address), resolve=Customer) as worker,
    ):
        queue = ASGIFairQueue(hello, provider=worker)
        for _ in range(3):
            await Exchange(key=b"acme").through(queue)

        proxy.latency_s = 5.0
        cancelled = Exchange(key=b"acme").start(queue)
        [key] = own_server.ask("KEYS", "*acme/1 hour")
        await soon(lambda: own_server.ask("GET", key) == "4")
        cancelled.cancel()
        await asyncio.wait([cancelled])
        proxy.latency_s = 0.0
        assert (3, 3) == stored(worker)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["lost reply", "lost scripts"])
def test_a_hundred_faults_lose_and_double_nothing(own_server, fault):
    with worker_of(own_server.url) as worker:
        get(worker, ACME)
        store = worker.runtime.accounting.quotas.ledger.store
        send_short = store.send_short
        faults = 0

        def fail(*arguments):
            nonlocal faults
            if fault == "lost scripts":
                own_server.ask("SCRIPT", "FLUSH")
            sent = send_short(*arguments)
            if sent is not None:
                faults += 1
                sent.reply.block()
                sent.reply.line = None
                sent.reply.pipeline.close()
            return sent

        store.send_short = fail
        served = 1
        while faults < 100:
            served += get(worker, ACME)[0] == 200
            worker.runtime.accounting.quotas.ledger.flush()
        assert (served, served) == stored(worker)
