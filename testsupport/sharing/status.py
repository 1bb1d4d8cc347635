"""Providers that publish their status to Redis, and helpers that read it."""

import asyncio
from contextlib import closing
from typing import Any

from click.testing import CliRunner, Result

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.cli import main
from ezthrottle_provider.inbound.concurrency.plan_entry import PlanEntry
from ezthrottle_provider.ledger.patience import Patience
from ezthrottle_provider.ledger.steps import Step
from ezthrottle_provider.loops.steps import run_blocking
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.scheduling import State
from ezthrottle_provider.sharing.fleet_status import Overview, read_overview
from testsupport.redis_servers import RedisServer

SECRET = "0123456789abcdef-secret"
TIERS: dict[str, dict[str, Any]] = {
    "capped": {"weight": 3, "max_concurrent": 3, "quota": "1000/day"},
    "paced": {"rps": 0.5},
    "pooled": {"shared_queue": True, "max_concurrent_total": 3},
    "free": {},
}


def run(*arguments: str) -> Result:
    result = CliRunner().invoke(main, list(arguments), prog_name="ezthrottle")
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


def overview_of(server: RedisServer, namespace: str) -> Overview:
    names = KeyNames(namespace)
    with closing(RedisClient(server.url, None, names=names, timeout_s=1.0)) as client:
        return read_overview(client, names)


class Process:
    """A provider that stands for one process. Its requests keep their slots, unless ``stay`` is false."""

    def __init__(self, server: RedisServer, namespace: str, **options: Any) -> None:
        plain = {"redis_url": server.url, "max_concurrent": 4, "tiers": TIERS, "resolve": _customer}
        self.provider = Provider(secret=SECRET, namespace=namespace, **(plain | options))
        sync_thread = self.provider.runtime.redis.thread
        assert sync_thread is not None
        self.state = sync_thread.state
        self.name = self.state.process

    def request(self, key: str, *, stay: bool = True) -> None:
        provider = self.provider
        gate = self.provider.runtime.gate
        scope = {"type": "http", "headers": [(b"x-api-key", key.encode())], "client": ("10.1.1.1", 1)}
        quotas = provider.runtime.accounting.quotas
        caller = asyncio.run(provider.runtime.identity.resolve(scope))
        policy = provider.runtime.current.policies["GET", "/"]
        ticket = provider.runtime.queueing.submit(gate.clock(), caller, policy, scope)
        if ticket.state is State.GRANTED and provider.runtime.queueing.asks_ledger(ticket):
            plan = PlanEntry(gate, ticket)
            plan.note_outcome(run_blocking(quotas.ledger.apply(Step((), claim=plan.claim()), Patience())))
        assert not run_blocking(quotas.charge(quotas.find(caller, None, policy), Patience())).wait_s
        if not stay:
            gate.release(ticket)

    def __enter__(self) -> Process:
        assert self.provider.runtime.redis.thread is not None
        self.provider.runtime.redis.thread.wake()
        return self

    def __exit__(self, *details: object) -> None:
        self.provider.close()


def _customer(key: str) -> Customer:
    return Customer(key, tier=key.partition("-")[0])
