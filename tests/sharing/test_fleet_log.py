"""One process writes the log's lines about an incident for all that share a real Redis, and no line is lost."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing

import msgspec
import pytest
from redis import Redis

from ezthrottle_provider import Provider
from ezthrottle_provider.instrumentation import AppPoolSnapshot, CapacityFound, Hinted, LimitEnded, PlacesHeld, Refused
from ezthrottle_provider.monitor.figures import Figures, UnknownKey
from ezthrottle_provider.monitor.samples import Finding, RunningRequests
from ezthrottle_provider.sharing.connection.client import RedisClient
from ezthrottle_provider.sharing.connection.key_names import KeyNames
from ezthrottle_provider.sharing.fleet_log import FleetLog
from ezthrottle_provider.sharing.process_status import FindingStatus, PoolStatus, ProcessStatus
from ezthrottle_provider.testing import FakeClock
from testsupport.helpers import until
from testsupport.redis_servers import RedisServer, redis_server

pytestmark = pytest.mark.slow

ACME = "id:acme"
BALANCER = "ip:10.0.0.1"
CALM = Finding("calm", "calm", "all is well")
LONG = "{} occupies the service with long requests to GET /export ({} running, for up to 5.0 s)"
OCCUPIED = Finding("occupied", "alarm", LONG.format("acme", 3), "Wait.", ACME)
W062 = "the database is slow, and acme uses most of it, on GET /export, so its further requests wait"


class Worker:
    """A provider whose findings and status are made up. ``Fleet.run`` does the work of its threads."""

    def __init__(self, name: str, clock: FakeClock, client: RedisClient, names: KeyNames) -> None:
        self.name = name
        self.client = client
        self.found = [CALM]
        self.is_connected = True
        self.fields = {"figures": Figures(running=[RunningRequests(ACME, "GET /export", 3, 5.0)])}
        self.provider = provider = Provider(clock=clock)
        self.reporter = provider.reporter
        self.log = self.reporter.fleet_log = FleetLog(
            names,
            provider.monitor,
            process=lambda: name if self.is_connected else "",
            clock=clock,
            log=self.reporter.log,
            rejections=self.reporter.rejection_log,
            name_of=provider.name_of,
            connect=None,
        )
        provider.monitor.hand_incidents_to(self.log.take_incident)

    def sample(self, now: float) -> ProcessStatus:
        monitor = self.provider.monitor
        shown = monitor._incidents.update(self.found, now, monitor.wall_time() - now)
        findings = [FindingStatus(one.kind, one.level, one.text, one.advice, one.customer, one.since) for one in shown]
        return ProcessStatus(self.name, 0.0, False, 12, 8, 0, 0, 0, 0, [], [], [], findings=findings, **self.fields)


class Fleet:
    def __init__(self, server: RedisServer, stack: ExitStack, caplog: pytest.LogCaptureFixture) -> None:
        self.clock = FakeClock(1000.0)
        self.names = KeyNames(server.fresh_namespace())
        self.redis = stack.enter_context(Redis.from_url(server.url))
        self._client = stack.enter_context(closing(RedisClient(server.url, None, names=self.names, timeout_s=20.0)))
        self.workers = [Worker(f"web.{number}", self.clock, self._client, self.names) for number in range(12)]
        for worker in self.workers:
            stack.callback(worker.provider.close)
        self._caplog = caplog
        caplog.set_level(logging.INFO, logger="ezthrottle_provider")

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.clock.advance(1.0)
            for worker in self.workers:
                self._client.publish_status(worker.name, msgspec.json.encode(worker.sample(self.clock())), 60.0)
            for worker in self.workers:
                if worker.log.is_busy():
                    worker.log.step(worker.client)
                worker.reporter.rejection_log.on_tick(self.clock())

    def find(self, finding: Finding) -> None:
        for worker in self.workers:
            worker.found = [finding]

    def report(self, event) -> None:
        for worker in self.workers:
            worker.reporter.report(event)

    def reject(self, customer: str = ACME, key: str = "k") -> None:
        fields = {"tier": "", "route": "/", "pool": "default", "retry_after_s": 1.0, "position": None, "enforced": True}
        self.report(Refused(at=self.clock(), customer=customer, key=key, reason="max_wait", **fields))

    def lose_speaker(self) -> None:
        """Kill it, and let its key expire."""
        name = self.redis.getdel(self.names.key("log:speaker")).decode()
        self.workers = [worker for worker in self.workers if worker.name != name]
        self.redis.hdel(self.names.key("status"), name)

    def lines(self, level: int = logging.WARNING) -> list[str]:
        return [record.getMessage() for record in self._caplog.records if record.levelno == level]

    def beginnings(self) -> list[str]:
        return [line.partition(". ")[0] for line in self.lines()]


@pytest.fixture
def fleet(store_server: RedisServer, caplog: pytest.LogCaptureFixture) -> Iterator[Fleet]:
    with ExitStack() as stack:
        yield Fleet(store_server, stack, caplog)


def test_an_alarm_and_its_end_are_logged_once_with_the_figures_of_all(fleet: Fleet) -> None:
    fleet.find(OCCUPIED)
    fleet.run(5)
    assert [LONG.format("acme", 36)] == fleet.beginnings()
    assert "ezthrottle pause acme" in fleet.lines()[0]

    fleet.find(Finding("flood", "alarm", "acme sends far more than its share", "", ACME))
    fleet.run(30)
    fleet.find(CALM)
    fleet.run(30)
    assert [LONG.format("acme", 36), f"resolved: {LONG.format('acme', 36)}"] == fleet.beginnings()
    timeline = [one.kind for worker in fleet.workers for one in worker.provider.monitor.timeline()]
    assert ["alarm", "calm"] == [kind for kind in timeline if kind != "change"]


def test_control_without_redis_each_process_logs_its_own(fleet: Fleet) -> None:
    for worker in fleet.workers:
        worker.is_connected = False
    fleet.find(OCCUPIED)
    fleet.report(Hinted(at=0.0, id="W062", text=W062))
    assert [f"W062: {W062}"] * 12 == fleet.lines()
    fleet.run(5)
    assert [OCCUPIED.text] * 12 == fleet.beginnings()[12:]


def test_a_blocked_event_loop_is_logged_by_its_own_process_alone(fleet: Fleet) -> None:
    fleet.find(OCCUPIED)
    fleet.workers[5].found = [Finding("blocked", "alarm", "the process stalled for 2 s")]
    fleet.run(8)
    assert ["the process stalled for 2 s", LONG.format("acme", 36)] == fleet.beginnings()


def test_a_warning_is_logged_once_a_minute_and_every_hook_gets_its_event(fleet: Fleet) -> None:
    events = []
    for worker in fleet.workers:
        worker.provider.hooks.add(events.append)
    for _ in range(2):
        fleet.report(Hinted(at=fleet.clock(), id="W062", text=W062))
        fleet.run(61)
    assert [f"W062: {W062}"] * 2 == fleet.lines()
    assert 24 == len(events)


def test_warnings_about_the_config_and_about_another_customer_are_not_held_back(fleet: Fleet) -> None:
    fleet.workers[0].reporter.hint("W062", W062)
    fleet.workers[1].reporter.hint("W062", W062.replace("acme", "globex"))
    fleet.workers[1].reporter.hint("W010", "set trusted_proxies")
    assert ["W010: set trusted_proxies"] == fleet.lines()
    fleet.run(3)
    assert 3 == len(fleet.lines())


def test_lines_name_the_customer_that_another_process_knows(fleet: Fleet) -> None:
    knowing, *others = fleet.workers
    running = [RunningRequests(BALANCER, "GET /export", 3, 5.0)]
    knowing.fields = {"figures": Figures(owners={"k": ACME})}
    for worker in others:
        unknown = [UnknownKey("default", BALANCER, "k", lately=9)]
        worker.fields = {"figures": Figures(running=running, unknown_keys=unknown)}
        worker.reporter.hint("W049", LONG.format(BALANCER, 3))
    fleet.run(3)
    fleet.reject(BALANCER)
    fleet.run(3)
    warning, rejection = fleet.lines()
    assert warning.startswith(f"W049: {LONG.format('acme', 33)}. If others suffer, run `ezthrottle pause acme")
    assert " of customer 'id:acme'" in rejection


def test_the_line_about_a_pool_has_the_pools_of_all(fleet: Fleet) -> None:
    holder = PlacesHeld(customer=ACME, route="GET /export", held=15, longest_s=2.0)
    for worker in fleet.workers:
        worker.fields["app_pools"] = [
            AppPoolSnapshot(name="psycopg pool", size=15, in_use=15, waiting=2, holders=(holder,))
        ]
    fleet.report(Hinted(at=0.0, id="W056", text="requests wait for psycopg pool (15 of 15 in use, 2 waiting): acme"))
    fleet.run(3)
    [line] = fleet.lines()
    assert line.startswith("W056: requests wait for psycopg pool (180 of 180 in use, 24 waiting): acme holds 180 on")


def test_a_found_limit_is_that_of_all_and_ends_with_the_last(fleet: Fleet) -> None:
    for worker in fleet.workers:
        worker.fields["pools"] = [PoolStatus("default", 2, 2, 9, "it was slow")]
    fleet.report(CapacityFound(at=0.0, pool="default", slots=2, capacity=2.0, reason="it was slow", customers=(ACME,)))
    fleet.run(3)
    for worker in fleet.workers:
        [found] = fleet.lines(logging.INFO)
        worker.fields["pools"] = []
        worker.reporter.report(LimitEnded(at=0.0, pool="default", limited_s=9.0))
        fleet.run(1)
    assert "limited to about 24 requests" in found
    assert "was lifted" in fleet.lines(logging.INFO)[1]
    fleet.run(5)
    assert 2 == len(fleet.lines(logging.INFO))


def counted(fleet: Fleet) -> list[int]:
    return [int(line.split()[1]) for line in fleet.lines() if line.startswith("rejected ")]


def test_rejections_have_a_first_line_and_one_total_a_minute(fleet: Fleet) -> None:
    for _ in range(10):
        fleet.reject()
        fleet.run(1)
    fleet.run(60)
    assert 2 == len(counted(fleet))
    assert 120 == sum(counted(fleet))


def test_rejections_beyond_the_bound_of_the_notes_are_counted_too(fleet: Fleet) -> None:
    fleet.workers = fleet.workers[:1]
    for number in range(300):
        fleet.reject(f"id:{number}")
    fleet.run(70)
    assert 300 == sum(counted(fleet))


def test_a_successor_tells_what_a_dead_speaker_has_not(fleet: Fleet) -> None:
    fleet.workers[0].reporter.hint("W060", "the speaker's line")
    fleet.run(1)
    fleet.workers[1].reporter.hint("W062", W062)
    fleet.run(1)
    fleet.lose_speaker()
    fleet.run(3)
    assert ["W060: the speaker's line", f"W062: {W062}"] == fleet.lines()


def test_a_process_logs_its_notes_itself_if_the_speaker_never_does(fleet: Fleet) -> None:
    fleet.redis.set(fleet.names.key("log:speaker"), "a process that hangs", ex=60)
    fleet.workers[1].reporter.hint("W062", W062)
    fleet.run(19)
    assert [] == fleet.lines()
    fleet.run(3)
    assert [f"W062: {W062}"] == fleet.lines()


def test_no_line_is_lost_if_redis_fails(fleet: Fleet) -> None:
    with redis_server() as dead, closing(RedisClient(dead.url, None, names=fleet.names)) as client:
        dead.kill()
        for worker in fleet.workers:
            worker.client = client
        fleet.find(OCCUPIED)
        fleet.report(Hinted(at=0.0, id="W062", text=W062))
        fleet.reject()
        fleet.run(5)
    assert 12 == fleet.lines().count(f"W062: {W062}") == fleet.beginnings().count(OCCUPIED.text) == sum(counted(fleet))


def test_a_process_that_ends_logs_what_it_has_not_passed_on(fleet: Fleet) -> None:
    fleet.reject()
    fleet.workers[3].provider.close()
    assert [1] == counted(fleet)


def test_damaged_notes_are_skipped(fleet: Fleet) -> None:
    fleet.redis.rpush(fleet.names.key("log:notes"), b"\xff", b'{"process": 1}', b"[" * 5000)
    fleet.report(Hinted(at=0.0, id="W062", text=W062))
    fleet.run(3)
    assert [f"W062: {W062}"] == fleet.lines()


def test_details_are_asked_for_only_while_there_is_news_and_nothing_goes_on_afterwards(fleet: Fleet) -> None:
    watched = fleet.names.key("watched")
    fleet.run(5)
    assert [] == fleet.redis.keys(fleet.names.key("log:*"))

    fleet.find(OCCUPIED)
    fleet.run(6)
    assert 1 == fleet.redis.delete(watched)
    fleet.run(30)
    assert not fleet.redis.exists(watched)

    fleet.find(CALM)
    fleet.run(40)
    assert not any(worker.log.is_busy() for worker in fleet.workers)
    assert not fleet.redis.exists(fleet.names.key("log:speaker"), fleet.names.key("log:notes"))


@pytest.mark.usefixtures("patient_sync")
@pytest.mark.parametrize("has_dispatcher", [True, False])
def test_a_process_passes_its_lines_on_only_if_it_has_company(store_server: RedisServer, has_dispatcher: bool) -> None:
    shared = {"redis_url": store_server.url, "secret": "s" * 32, "namespace": store_server.fresh_namespace()}
    with closing(Provider(**shared)) as provider:
        provider.start_blocking()
        provider.dispatcher = object() if has_dispatcher else None
        assert has_dispatcher == provider.reporter.fleet_log.take_event(Hinted(at=0.0, id="W062", text=W062))
        provider.dispatcher = None


@pytest.mark.usefixtures("patient_sync")
def test_real_providers_log_a_warning_once_and_leave_no_thread(
    store_server: RedisServer, caplog: pytest.LogCaptureFixture
) -> None:
    shared = {"redis_url": store_server.url, "secret": "s" * 32, "namespace": store_server.fresh_namespace()}
    with ExitStack() as stack:
        providers = [stack.enter_context(closing(Provider(**shared))) for _ in range(3)]
        for provider in providers:
            provider.start_blocking()
        until(lambda: all(provider.sync_thread.state.processes == 3 for provider in providers))
        for provider in providers:
            provider.reporter.hint("W062", W062)
        logs = [provider.reporter.fleet_log for provider in providers]
        until(lambda: W062 in caplog.text and not any(log._events or log._sent for log in logs))
    until(lambda: all(thread.name != "ezthrottle-log" for thread in threading.enumerate()))
    assert 1 == caplog.text.count(W062)
