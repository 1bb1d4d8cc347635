"""``bursts.lua`` and ``census.lua`` on a real server. Their sums are those of the latest live messages."""

from collections import Counter
from math import inf, nan
from zlib import crc32

import pytest
import redis
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec import msgpack

from ezthrottle_provider.redis_client.errors import BadReplyError
from ezthrottle_provider.scheduling.protection.floods.customers import MAX_REPORTED
from ezthrottle_provider.scheduling.protection.floods.slowdown import SAMPLES_PER_CUSTOMER
from ezthrottle_provider.sharing.exchange.census_messages import (
    BurstSize,
    BurstsRequest,
    CensusRequest,
    CustomerPart,
    CustomerTotals,
    Totals,
    WorkersReport,
    WorkersSample,
    WorkersUnanswered,
)
from ezthrottle_provider.sharing.scripts import BURSTS, CENSUS, source_of
from testsupport.sharing.script_replay import NAMES, START_US, Replay, changed, parts

NO_SUMS = (0.0,) * 8
WITH_SERVER = settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])


@pytest.fixture
def client(server):
    with redis.Redis.from_url(server.url, protocol=2) as connected:
        yield connected


def customer(tag, running, *, held=0, route=(0, 0, 0), unanswered=()):
    return CustomerPart(tag, CustomerTotals(1, running, held), 1.0, route, list(unanswered))


def report_of(*customers, now=0.0, window=0, samples=(), sums=NO_SUMS, futile_at=-inf):
    totals = Totals(workers=1, windows=int(window > 0), window=window)
    return WorkersReport(now, now + 1.0, totals, list(customers), list(samples), sums, futile_at)


class Calls:
    def __init__(self, client, census=CENSUS):
        self.now_ms = 0
        self._census = census
        self._replay = Replay(client, BURSTS, census)

    def burst(self, worker, tag, size, ttl_ms=200):
        """Return its size in the other workers."""
        [elsewhere] = self._send(BURSTS, BurstsRequest("default", worker, (BurstSize(tag, size, ttl_ms),)))
        return elsewhere

    def report(self, worker, *customers, **more):
        return self._send(self._census, CensusRequest("default", worker, report_of(*customers, **more)))

    def _send(self, script, message):
        reply, _ = self._replay.run(START_US + 1000 * self.now_ms, script, message)
        return message.parse_reply(reply)


def running_in(reply):
    return {part.tag: part.totals.running for part in reply.customers}


def size_of(client):
    lengths = {b"hash": client.hlen, b"zset": client.zcard}
    return sum(lengths[client.type(key)](key) for key in client.scan_iter("ez:*"))


# -- bursts

STEP_MS = st.sampled_from([0, 7, 90, 430, 1_300])
WORKER = st.integers(0, 3)
TAG = st.sampled_from([0, 1, 2**32 - 1])


@WITH_SERVER
@given(st.lists(st.tuples(STEP_MS, WORKER, TAG, st.integers(0, 9_000)), max_size=20))
def test_a_burst_is_the_sum_of_the_latest_sizes_in_the_other_workers(client, history):
    calls = Calls(client)
    latest = {}
    for step_ms, worker, tag, size in history:
        calls.now_ms += step_ms
        latest[worker, tag] = (size, calls.now_ms + 200)
        others = [one for (who, what), one in latest.items() if who != worker and what == tag]
        assert sum(size for size, until in others if until > calls.now_ms) == calls.burst(worker, tag, size)


def test_expired_bursts_leave_nothing_behind(client):
    calls = Calls(client)
    for tag in range(50):
        calls.burst(tag % 7, tag, 1_000)
    calls.now_ms += 200
    calls.burst(1, 1, 0)
    assert 1 == size_of(client)


# -- reports

REPORTS = st.lists(st.tuples(STEP_MS, WORKER, st.dictionaries(TAG, st.integers(0, 9_000))), max_size=20)


def check_sums(calls, history):
    latest = {}
    for step_ms, worker, running in history:
        calls.now_ms += step_ms
        latest[worker] = (running, calls.now_ms + 1_000)
        alive = [running for running, until in latest.values() if until > calls.now_ms]
        expected = Counter()
        for one in alive:
            expected.update(one)

        reply = calls.report(worker, *(customer(*pair) for pair in running.items()), window=500)
        assert dict(expected) == running_in(reply)
        assert Totals(len(alive), len(alive), 500 * len(alive)) == reply.totals


@WITH_SERVER
@given(REPORTS)
def test_the_sums_are_those_of_the_latest_reports(client, history):
    check_sums(Calls(client), history)


def test_control_a_report_that_is_not_taken_out_again(client):
    calls = Calls(client, changed(CENSUS, "add(customer[COUNTS], part[COUNTS], -1)", ""))
    with pytest.raises(AssertionError):
        check_sums(calls, [(0, 1, {7: 1_000}), (90, 1, {7: 1_000})])


def test_a_reply_has_the_largest_customers_and_the_workers_own_however_many_workers_there_are(client):
    calls = Calls(client)
    for worker in range(1, 201):
        unanswered = [WorkersUnanswered(worker, 0.0, 0.0, inf, 5)]
        samples = [WorkersSample(worker, 0.0, 0.0, 0.1, 0.1, worker)]
        calls.report(worker, customer(worker, worker), customer(999, 1, held=9, unanswered=unanswered), samples=samples)

    reply = calls.report(1, customer(1, 1))
    assert {1, 999, *range(202 - MAX_REPORTED, 201)} == set(running_in(reply))
    assert 0 < max(len(part.unanswered) for part in reply.customers) <= MAX_REPORTED
    assert len(reply.samples) <= 2 * MAX_REPORTED


def test_times_are_ages_whatever_a_workers_clock_shows(client):
    calls = Calls(client)
    for worker, now in ((1, 5.0), (2, 9_000.0)):
        unanswered = [WorkersUnanswered(worker, now - 0.5, now - 0.25, inf, 5)]
        samples = [WorkersSample(worker, now - 0.5, now - 1.0, 0.1, 0.1, worker)]
        reply = calls.report(worker, customer(7, 1, unanswered=unanswered), now=now, samples=samples, futile_at=now - 2)

    assert pytest.approx([0.5, 0.5], abs=1e-3) == [reply.now - sample.seen_at for sample in reply.samples]
    assert pytest.approx([0.25, 0.25], abs=1e-3) == [reply.now - one.began_at for one in reply.customers[0].unanswered]
    assert pytest.approx(2.0, abs=1e-3) == reply.now - reply.futile_at


def test_one_customers_samples_do_not_displace_the_others(client):
    calls = Calls(client)
    calls.report(0, samples=[WorkersSample(0, 0.0, 0.0, 0.1, 0.1, 8)])
    for worker in range(1, 60):
        calls.now_ms += 1
        reply = calls.report(worker, samples=[WorkersSample(worker, 0.0, 0.0, 0.1, 0.1, 7)])
    assert [(59, 7), (58, 7), (57, 7), (0, 8)] == [(sample.worker, sample.tag) for sample in reply.samples]


def test_a_worker_gets_each_observation_of_the_others_once_and_never_its_own(client):
    calls = Calls(client)
    calls.report(1, sums=(1.0,) * 8)
    calls.report(2, sums=(2.0,) * 8)
    calls.report(3, sums=(4.0,) * 8)
    assert [(6.0,) * 8, NO_SUMS] == [calls.report(1, sums=(8.0,) * 8).sums for _ in range(2)]


def test_the_worker_with_most_requests_of_a_customer_names_its_route(client):
    calls = Calls(client)
    routes = []
    for worker, route, demand in ((1, 11, 9), (2, 22, 1), (1, 33, 1), (2, 22, 2)):
        routes += [
            part.route[0] for part in calls.report(worker, customer(7, 1, route=(route, worker, demand))).customers
        ]
    assert [11, 11, 33, 22] == routes


def test_nothing_lingers_after_the_servers_clock_is_set_back(client):
    calls = Calls(client)
    calls.report(1, customer(7, 1), samples=[WorkersSample(1, 0.0, 0.0, 0.1, 0.1, 7)])
    calls.burst(1, 7, 5_000)
    calls.now_ms -= 3_600_000
    reply = calls.report(2)
    assert ([], [], 0) == (reply.customers, reply.samples, calls.burst(2, 7, 0))


def test_the_script_has_the_bounds_of_the_rules():
    source = source_of("census")
    assert f"MAX_REPORTED = {MAX_REPORTED} " in source
    assert f"SAMPLES_PER_CUSTOMER = {SAMPLES_PER_CUSTOMER} " in source


# -- bad messages


@pytest.mark.parametrize(
    "report",
    [
        b"",
        b"\xc1",
        msgpack.encode(3),
        msgpack.encode(report_of()[:-1]),
        msgpack.encode(report_of(now=nan)),
        msgpack.encode(report_of(sums=(inf,) * 8)),
        msgpack.encode(report_of(customer(7, "many"))),
        msgpack.encode(report_of(customer(7, 1, unanswered=[(1, 2)]))),
        msgpack.encode(report_of(*(customer(tag, 1) for tag in range(MAX_REPORTED + 1)))),
        msgpack.encode(report_of(samples=[(1, nan, 0.0, 0.0, 0.0, 7)])),
    ],
    ids=lambda report: f"{crc32(report):08x}",
)
def test_an_invalid_report_changes_nothing(client, report):
    client.flushall()
    keys, _ = parts(CensusRequest("default", 1, report_of()))
    with pytest.raises(redis.ResponseError, match=r"^census: invalid report$"):
        client.eval(CENSUS.source, len(keys), *keys, 1, report)
    assert [] == client.keys()


@pytest.mark.parametrize(
    "arguments", [[1], [1, 7, 1], ["x", 7, 1, 1], [1, 7, -1, 1], [1, 7, 1, 1, 8, 1, 5_000]], ids=str
)
def test_an_invalid_burst_changes_nothing(client, arguments):
    client.flushall()
    keys = BurstsRequest("default", 1, ()).keys(NAMES)
    with pytest.raises(redis.ResponseError, match=r"^bursts: invalid "):
        client.eval(BURSTS.source, len(keys), *keys, *arguments)
    assert [] == client.keys()


@pytest.mark.parametrize("reply", [None, [], [1, 2], [b"\x90", b"\x90"], [b"\xc1", b""]], ids=str)
def test_a_malformed_reply_is_refused(reply):
    with pytest.raises(BadReplyError):
        CensusRequest("default", 1, report_of()).parse_reply(reply)
