"""The record of a request's waits, and what the log and ``Server-Timing`` make of it."""

import logging

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider import Provider
from ezthrottle_provider.inbound.middleware import wait_reports
from ezthrottle_provider.inbound.middleware.admission import Admission
from ezthrottle_provider.inbound.wait_record import WaitRecord
from ezthrottle_provider.instrumentation import Wait
from ezthrottle_provider.scheduling import Caller, Limits, Scheduler, State

pytestmark = pytest.mark.unit

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"


@given(st.lists(st.tuples(st.integers(0, 40), st.integers(1, 10)), max_size=16))
def test_waits_that_overlap_count_once(periods):
    record = WaitRecord()
    for began_at, seconds in periods:
        record.add(Wait(place="pool", cause="app pool", wait_s=seconds), began_at + seconds)
    delayed = {second for began_at, seconds in periods for second in range(began_at, began_at + seconds)}
    assert len(delayed) == sum(wait.wait_s for wait in record.waits)


def test_a_request_that_waits_at_ever_new_pools_keeps_a_short_record_with_the_whole_delay():
    record = WaitRecord()
    for number in range(1000):
        record.add(Wait(place=f"pool {number}", cause="app pool", wait_s=1.0), 2.0 * number)
    assert (17, 1000.0) == (len(record.waits), sum(wait.wait_s for wait in record.waits))


def test_a_wait_is_divided_among_its_causes():
    scheduler = Scheduler(slots=1)
    anna = Caller("id:anna", "anna", True, Limits(rps=1.0))
    scheduler.finish(0.0, scheduler.submit(0.0, anna))
    ticket = scheduler.submit(0.0, anna)
    holder = scheduler.submit(0.5, Caller("id:acme", "acme", True, Limits()))
    scheduler.dispatch(1.0)
    scheduler.review_causes(1.0)
    scheduler.finish(4.0, holder)
    scheduler.dispatch(4.0)
    assert State.GRANTED is ticket.state
    assert {"rps": 1.0, "turn": 3.0} == ticket.wait.seconds_by_cause(ticket.granted_at)


def delayed_request(headers=(), **options):
    request = Admission(
        Provider(**options).runtime, {"type": "http", "method": "GET", "path": "/items", "headers": headers}
    )
    wait_reports.note_waits(request, "pool of acme", {"reserve": 1.5}, ended_at=10.0)
    return request


@pytest.mark.parametrize(
    ("headers", "shown"),
    [
        ([(b"x-request-id", b"abc-123")], "abc-123"),
        ([(b"x-request-id", b"a\r\nERROR \xff%s")], "a??ERROR???s"),
        ([(b"x-request-id", b"x" * 5000)], "x" * 64),
        ([(b"traceparent", f"00-{TRACE_ID}-00f067aa0ba902b7-01".encode())], TRACE_ID),
        ([(b"traceparent", b"forged\n")], "-"),
    ],
)
def test_a_delayed_request_is_logged_once_with_a_clean_id(headers, shown, caplog):
    caplog.set_level(logging.DEBUG, "ezthrottle_provider.waits")
    request = delayed_request(headers)
    request.release()
    request.release()
    assert [f"request {shown} on 'GET /items' waited 1.500 s: 1.500 s at 'pool of acme' (reserve)"] == caplog.messages


def test_server_timing_is_off_by_default_and_names_no_pool():
    assert [] == wait_reports.server_timing(delayed_request())
    expected = [(b"server-timing", b'ezthrottle-pool;dur=1500.0;desc="reserve"')]
    assert expected == wait_reports.server_timing(delayed_request(config={"headers": ["server-timing"]}))
