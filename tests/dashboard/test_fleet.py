"""The dashboard and ``ezthrottle status`` report the same for all processes that share a real Redis."""

import asyncio
import json
import threading
import time
from typing import Any

import pytest
from click.testing import CliRunner
from redis import Redis

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.cli import main
from ezthrottle_provider.cli.common.config import require_redis
from ezthrottle_provider.cli.common.redis import FleetReader
from ezthrottle_provider.dashboard import fleet_source
from ezthrottle_provider.dashboard.auth import PageRequest
from ezthrottle_provider.dashboard.fleet_source import FleetOperator, FleetSource
from ezthrottle_provider.dashboard.runtime_source import source_of
from ezthrottle_provider.errors import ConfigError
from ezthrottle_provider.inbound.middleware import limit_checks
from ezthrottle_provider.scheduling import Caller, Limits, State
from ezthrottle_provider.sharing.fleet_status import Overview
from ezthrottle_provider.sharing.process_status import parse_statuses
from testsupport.dashboard.serving import LOGGED_IN
from testsupport.helpers import until
from testsupport.redis_servers import redis_server

pytestmark = pytest.mark.slow

LOCAL = {"host": "localhost", **LOGGED_IN}
SECRET = "0123456789abcdef-secret"


def test_a_flood_in_one_process_shows_on_anothers_dashboard_and_in_status() -> None:
    with redis_server() as server:
        namespace = server.fresh_namespace()
        shared = {"redis_url": server.url, "secret": SECRET, "namespace": namespace, "max_concurrent": 2}
        flooded = Provider(**shared)
        quiet = Provider(**shared)
        gate = flooded.runtime.gate
        policy = flooded.runtime.current.policies["GET", "/", ""]
        caller = Caller("id:scraper-7", "k", True, Limits(), tier="default")
        quiet.runtime.lifecycle.start_blocking()
        flooded.runtime.lifecycle.start_blocking()
        page = quiet.page()

        def shown() -> str:
            return page.respond(PageRequest(method="GET", path="/", client="127.0.0.1", headers=LOCAL)).body.decode()

        batch = Caller("id:batch", "b", True, Limits(max_concurrent=1), tier="default")
        limited = [gate.acquire(gate.clock(), batch, policy) for _ in range(2)]
        until(lambda: "its own limit: 1 at once" in shown(), gate.ticks.tick)
        for ticket in limited:
            gate.release(ticket)
        tickets = [gate.acquire(gate.clock(), caller, policy) for _ in range(60)]

        def serve() -> None:
            for ticket in tickets:
                if ticket.state is State.GRANTED:
                    gate.release(ticket)
                    tickets.append(gate.acquire(gate.clock(), caller, policy))
                    break
            gate.ticks.tick()

        until(lambda: "scraper-7</a> sends " in shown(), serve)
        assert "all processes of the namespace" in shown()
        reported = CliRunner().invoke(main, ["status", "--redis-url", server.url, "--namespace", namespace]).output
        assert "scraper-7 sends " in reported
        assert "others wait less than " in reported

        server.kill()
        until(lambda: "Redis cannot be read" in shown(), lambda: None)
        for provider in (flooded, quiet):
            provider.close()


def test_operator_changes_apply_to_all_processes_that_share_redis() -> None:
    with redis_server() as server:
        shared = {"redis_url": server.url, "secret": SECRET, "namespace": server.fresh_namespace()}
        here = Provider(**shared)
        there = Provider(**shared)
        for provider in (here, there):
            provider.runtime.lifecycle.start_blocking()
        until(lambda: there.sharing() is not None and there.sharing().processes == 2, there.runtime.gate.ticks.tick)
        here.pause("scraper-7")
        here.limit("batch", rps=5)
        until(lambda: there.runtime.current.paused == {"id:scraper-7"}, there.runtime.gate.ticks.tick)
        until(lambda: "batch" in there.config.customers, there.runtime.gate.ticks.tick)
        assert 5 == there.config.customers["batch"].rps

        later = Provider(**shared)
        later.runtime.lifecycle.start_blocking()
        until(lambda: later.runtime.current.paused == {"id:scraper-7"}, later.runtime.gate.ticks.tick)
        until(lambda: "batch" in later.config.customers, later.runtime.gate.ticks.tick)
        later.resume("scraper-7")
        until(
            lambda: not here.runtime.current.paused and not there.runtime.current.paused, here.runtime.gate.ticks.tick
        )
        for provider in (here, there, later):
            provider.close()


def test_a_limit_changed_before_a_process_first_syncs_applies_there_too() -> None:
    with redis_server() as server:
        shared = {"redis_url": server.url, "secret": SECRET, "namespace": server.fresh_namespace()}
        here = Provider(**shared)
        # A WSGI worker syncs only after its first request.
        idle = Provider(**shared)
        here.limit("batch", rps=5)
        here.runtime.lifecycle.start_blocking()
        with Redis.from_url(server.url) as redis:
            until(lambda: redis.keys("*changes"), here.runtime.gate.ticks.tick)
        idle.runtime.lifecycle.start_blocking()
        until(lambda: "batch" in idle.config.customers, idle.runtime.gate.ticks.tick, within_s=20)
        assert 5 == idle.config.customers["batch"].rps
        for provider in (here, idle):
            provider.close()


def test_the_cluster_operator_pauses_customers_and_validates_limits() -> None:
    with redis_server() as server:
        shared = {"redis_url": server.url, "secret": SECRET, "namespace": server.fresh_namespace()}
        provider = Provider(**shared)
        provider.runtime.lifecycle.start_blocking()
        with FleetReader(
            require_redis(config_path=None, redis_url=server.url, namespace=shared["namespace"])
        ) as reader:
            operator = FleetOperator(reader.names, lambda call: reader.run(lambda client, names: call(client)))
            operator.pause("ip:192.0.2.7")
            assert {"ip:192.0.2.7"} == operator.paused
            other = FleetOperator(reader.names, lambda call: reader.run(lambda client, names: call(client)))
            assert frozenset() == other.paused, "it has not synced yet"
            other.sync()
            assert {"ip:192.0.2.7"} == other.paused
            until(lambda: provider.runtime.current.paused == {"ip:192.0.2.7"}, provider.runtime.gate.ticks.tick)
            with pytest.raises(ConfigError, match="weight"):
                operator.limit("batch", weight=-1)
        provider.close()


def test_the_cluster_view_has_each_customers_pool_and_rejections() -> None:
    with redis_server() as server:
        shared = {"redis_url": server.url, "secret": SECRET, "namespace": server.fresh_namespace()}
        pools = {"max_concurrent": 30, "pools": {"reports": {"max_concurrent": 2}}, "max_queue": 1}
        provider = Provider(**shared, **pools, routes=[{"path": "/reports", "pool": "reports"}])
        provider.runtime.lifecycle.start_blocking()
        gate, policy = provider.runtime.gate, provider.runtime.current.policies["GET", "/reports", ""]
        batch = Caller("id:batch", "b", True, Limits(), tier="default")
        tickets = [gate.acquire(gate.clock(), batch, policy) for _ in range(6)]
        for ticket in tickets[3:]:
            assert "max_queue" == limit_checks.reject_queued(provider.runtime, ticket).reason
        until(lambda: provider.runtime.monitor.summary()[0].total() == 3, gate.ticks.tick)
        overview = provider.runtime.redis.member.read_overview
        assert overview is not None
        until(lambda: overview().rejections and [2] == [row.in_flight for row in overview().customers], gate.ticks.tick)
        source = FleetSource(overview)
        until(lambda: source.view().rejected, gate.ticks.tick)
        [row] = source.view().customers
        assert ("reports", 2, 1, 3) == (row.pool, row.in_flight, row.waiting, row.refused)
        # Both slots of its pool, and not 2 of 32. The use is a mean, whose first sample may be older than the requests.
        until(lambda: [pytest.approx(1.0)] == [row.use for row in source.view().customers], gate.ticks.tick)
        provider.close()


def test_redis_is_polled_only_while_viewed_and_a_slow_poll_does_not_block_the_view(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    may_respond = threading.Event()
    reads: list[Overview] = []
    before = set(threading.enumerate())

    with (
        redis_server() as server,
        FleetReader(require_redis(config_path=None, redis_url=server.url, namespace="shop")) as reader,
    ):

        def read_status() -> Overview:
            assert may_respond.wait(60.0)
            reads.append(reader.read_status())
            return reads[-1]

        source = FleetSource(read_status, idle_timeout_s=0.0)
        with monkeypatch.context() as patch:
            patch.setattr(fleet_source, "_FIRST_POLL_TIMEOUT_S", 0.0)
            assert "the dashboard is loading" in source.view().findings[0].text
        may_respond.set()
        until(lambda: "no process is connected" in source.view().findings[0].text, lambda: None)
        until(lambda: set(threading.enumerate()) <= before, lambda: None)  # its thread has ended
        known = len(reads)
        assert "no process is connected" in source.view().findings[0].text, "the first page of the next visit"
        assert len(reads) > known


def test_a_standalone_dashboard_sums_up_all_workers_and_its_actions_reach_them(own_server: Any) -> None:
    shared = {"redis_url": own_server.url, "secret": SECRET, "max_concurrent": 4}
    *workers, standalone = (Provider(**shared) for _ in range(3))
    workers[0].runtime.identity.directory.remember(Customer("7", name="[b]Acme"))
    for worker in workers:
        caller = Caller("id:7", "k", True, Limits(), tier="default")
        policy = worker.runtime.current.policies["GET", "/", ""]
        for _ in range(5):
            worker.runtime.gate.acquire(worker.runtime.gate.clock(), caller, policy)
        worker.runtime.monitor.take_sample()
        # Started earlier, its thread might take the first sample amid the five requests.
        worker.runtime.lifecycle.start_blocking()

    def tick() -> None:
        for worker in workers:
            worker.runtime.gate.ticks.tick()

    until(lambda: [8] == [row.in_flight for row in standalone.runtime.redis.member.read_overview().customers], tick)
    source = FleetSource(standalone.runtime.redis.member.read_overview, local=source_of(workers[1].runtime))
    view = source.view()
    details = source.customer("id:7")
    assert [(4, 1), (4, 1)] == [(chart[0].running, chart[0].waiting) for chart in view.charts]
    assert (8, 2, 8) == (view.running, view.waiting, view.slots)
    [row] = details.pools
    assert (8, 2) == (row.in_flight, row.waiting)
    # The load is a mean, and includes the time before the requests if a worker has taken a second sample.
    assert 0 < row.use == pytest.approx(row.load / 8)
    assert "[b]Acme" == source.name_of("id:7")
    assert "[b]Acme (id:7)" in CliRunner().invoke(main, ["status", "--redis-url", own_server.url]).output

    page = standalone.page(actions=True)
    form = {"customer": "id:7", "token": page.access.csrf_token()}
    page.respond(PageRequest(method="POST", path="/actions/pause", client="127.0.0.1", headers=LOCAL, form=form))
    until(lambda: workers[0].runtime.current.paused == {"id:7"}, tick)
    for provider in (*workers, standalone):
        provider.close()


def test_process_statuses_of_older_and_newer_versions_are_parsed() -> None:
    older = {
        "process": "old",
        "at": 1.0,
        "alone": False,
        "processes": 1,
        "slots": 8,
        "in_flight": 3,
        "waiting": 0,
        "exchanges": 1,
        "calls": 1,
        "customers": [],
        "limits": [],
        "paces": [],
    }
    newer = {**older, "process": "new", "pools": [{"pool": "a", "slots": 4, "in_flight": 1, "waiting": 0, "x": 1}]}
    rows = {one["process"]: json.dumps({**one, "unheard-of": [1]}).encode() for one in (older, newer)}
    assert [("new", 1), ("old", 0)] == [(status.process, len(status.pools)) for status in parse_statuses(rows)]


def test_cluster_status_shows_a_blocked_event_loop_although_the_process_syncs(own_server: Any) -> None:
    provider = Provider(redis_url=own_server.url, secret="s" * 32, trust_keys=True)
    seen = []

    def poll_until(state: str) -> None:
        deadline = time.monotonic() + 30.0
        while [state] != [
            row.state for row in provider.runtime.redis.member.read_overview().processes
        ] and time.monotonic() < deadline:
            time.sleep(0.1)
        seen.append(provider.runtime.redis.member.read_overview().works)

    async def serve() -> None:
        provider.runtime.lifecycle.start()
        await asyncio.to_thread(poll_until, "sharing")
        provider.runtime.lifecycle.start()
        poll_until("hangs")  # it blocks the loop
        await asyncio.to_thread(poll_until, "sharing")

    asyncio.run(serve())
    provider.close()
    assert [True, False, True] == seen
