"""An outbound limit keeps its budget and its pauses in a deploy."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider import EZThrottle
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api
from testsupport.outbound.fixtures import store_config, stores
from testsupport.redis_servers import RedisServer
from testsupport.releases import run

from .programs import TODAY

__all__ = ["store_config"]

pytestmark = pytest.mark.extended
OWNERS = pytest.mark.parametrize(("header", "scope"), [("Authorization", "user"), ("X-Figma-Token", "key")])
TOKEN = "first-4f9c2b7e1d8a6035c4e2"
NEW_TOKEN = "second-4f9c2b7e1d8a6035c4e2"

# It waits until the expected number of its jobs were tried, and then gives the others time to be sent by mistake.
WORKER = """
import json, sys, time
from ezthrottle_provider import EZThrottle
from testsupport.helpers import until
options, url, headers, count, expected = json.loads(sys.argv[1])
with EZThrottle(allow_private=True, **options) as client:
    ids = [client.submit_job(url=url, headers=headers, user_id="anna")["job_id"] for _ in range(count)]
    until(lambda: sum(bool(client.status(one).tries) for one in ids) >= expected)
    time.sleep(0.4)
"""
CALLER = """
import json, sys, time, httpx
from ezthrottle_provider.httpx import EZThrottleTransport
options, url, headers, count, _ = json.loads(sys.argv[1])
with httpx.Client(transport=EZThrottleTransport(answer_429=True, **options), timeout=3) as client:
    for _ in range(count):
        client.get(url, headers=headers, extensions={"ezthrottle_user": "anna"})
    time.sleep(0.4)
"""


@pytest.fixture
def called() -> Iterator[API]:
    with api() as server:
        yield server


class Deploy:
    """Runs one program with one config in several versions."""

    def __init__(self, program: str, called: API, options: dict[str, Any], header: str, **limits: Any) -> None:
        self._program = program
        self._called = called
        self._header = header
        self.options = {**options, "destinations": {"127.0.0.1": {"rps": 1_000, **limits}}}

    def check(self, version: Path, *, asks: int, sends: int, token: str = TOKEN, path: str = "/") -> None:
        before = len(self._called.calls)
        arguments = [self.options, self._called.url + path, {self._header: token}, asks, sends]
        run(version, "-c", self._program, json.dumps(arguments))
        assert sends == len(self._called.calls) - before


@OWNERS
@stores("sqlite", "redis", "cluster")
def test_spending_counts_once(released: Path, called: API, store_config: Any, header: str, scope: str) -> None:
    deploy = Deploy(WORKER, called, store_config, header, key_scope=scope, budget=["6/day"])
    deploy.check(released, asks=2, sends=2)
    deploy.check(TODAY, asks=1, sends=1)
    deploy.check(TODAY, asks=6, sends=3)


@OWNERS
@stores("sqlite", "redis")
def test_old_and_new_jobs_share_a_budget(
    released: Path, called: API, store_config: Any, header: str, scope: str
) -> None:
    limits = {"key_scope": scope, "budget": ["3/day"]}
    Deploy(WORKER, called, {**store_config, "idle": True}, header, **limits).check(released, asks=3, sends=0)
    deploy = Deploy(WORKER, called, store_config, header, **limits)
    with EZThrottle(allow_private=True, **deploy.options):
        until(lambda: len(called.calls) == 3)
    deploy.check(TODAY, asks=3, sends=0)


@OWNERS
@stores("redis")
@pytest.mark.parametrize("program", [WORKER, CALLER], ids=["jobs", "transport"])
def test_both_versions_spend_one_budget(
    released: Path, called: API, store_config: Any, header: str, scope: str, program: str
) -> None:
    options = store_config if program == WORKER else {"redis_url": store_config["store"]}
    deploy = Deploy(program, called, options, header, key_scope=scope, budget=["6/day"])
    deploy.check(TODAY, asks=1, sends=1)
    deploy.check(released, asks=2, sends=2)
    deploy.check(TODAY, asks=2, sends=2)
    deploy.check(released, asks=2, sends=1)
    deploy.check(TODAY, asks=1, sends=0)


@OWNERS
@stores("sqlite", "redis", "cluster")
def test_a_pause_of_jobs_lasts(released: Path, called: API, store_config: Any, header: str, scope: str) -> None:
    check_pause(Deploy(WORKER, called, store_config, header, key_scope=scope), released, called, scope)


@OWNERS
@pytest.mark.timed
def test_a_pause_of_a_transport_lasts(
    released: Path, called: API, store_server: RedisServer, header: str, scope: str
) -> None:
    deploy = Deploy(CALLER, called, {"redis_url": store_server.url}, header, key_scope=scope)
    check_pause(deploy, released, called, scope)


def check_pause(deploy: Deploy, released: Path, called: API, scope: str) -> None:
    called.responses.append(web.Response(status=429, headers={"Retry-After": "3000"}))
    deploy.check(released, asks=1, sends=1)
    deploy.check(TODAY, asks=1, sends=0)
    if scope == "user":
        deploy.check(TODAY, asks=1, sends=0, token=NEW_TOKEN)


@stores("sqlite", "redis")
def test_a_pause_of_one_recipient_lasts(released: Path, called: API, store_config: Any) -> None:
    apis = {"mine": {"hosts": ["127.0.0.1"], "about": "recipient"}}
    deploy = Deploy(WORKER, called, {**store_config, "apis": apis}, "Authorization", key_scope="user")
    called.responses.append(web.Response(status=429, headers={"Retry-After": "3000"}))
    deploy.check(released, asks=1, sends=1, path="/chats/1")
    deploy.check(TODAY, asks=1, sends=0, path="/chats/1")
    deploy.check(TODAY, asks=1, sends=0, path="/chats/1", token=NEW_TOKEN)
    deploy.check(TODAY, asks=1, sends=1, path="/chats/2", token=NEW_TOKEN)


@OWNERS
@stores("sqlite", "redis")
def test_an_inherited_pause_of_jobs_is_lifted(
    released: Path, called: API, store_config: Any, header: str, scope: str
) -> None:
    deploy = Deploy(WORKER, called, store_config, header, key_scope=scope)
    called.responses.append(web.Response(status=429, headers={"Retry-After": "3000"}))
    deploy.check(released, asks=1, sends=1)
    with EZThrottle(allow_private=True, **deploy.options) as client:
        client.submit_job(url=called.url, headers={header: TOKEN}, user_id="anna")
        until(lambda: ["rate_limited"] * 2 == [one.wait_reason for one in client.list()])
        client.resume(called.url)
        until(lambda: 2 == len(client.list("completed")))
    deploy.check(TODAY, asks=1, sends=1)


@OWNERS
@stores("redis")
@pytest.mark.timed
def test_workers_of_both_versions_run_side_by_side_within_one_budget(
    released: Path, called: API, store_config: Any, header: str, scope: str
) -> None:
    deploy = Deploy(WORKER, called, store_config, header, key_scope=scope, budget=["12/day"])
    with EZThrottle(allow_private=True, **deploy.options) as client:
        for _ in range(2):
            client.queue_and_wait(called.url, headers={header: TOKEN}, user_id="anna", timeout=60)
        deploy.check(released, asks=30, sends=10)
