"""Which streams get a place, in virtual time."""

import pytest

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.scheduling import Caller, Limits
from gunicorn_ezthrottle.dispatcher.streams import Streams

pytestmark = pytest.mark.unit

PLAN = Limits(max_concurrent=1, rps=0.1)


def streams_of(places, **options):
    streams = Streams()
    streams.configure(InboundConfig(**options), threads=places, max_waiting=1000)
    return streams


def open_all(streams, now, customers, route="GET /events"):
    """Return the streams that get a place at once."""
    for number, name in enumerate(customers):
        streams.submit(now, (now, number, name), Caller(name, name, True, PLAN), route)
    return [stream for stream, reason, _ in streams.decide(now) if not reason]


def users(count):
    return [f"user{number}" for number in range(count)]


def end_soon(streams, count):
    for second in range(count):
        [stream] = open_all(streams, second, ["brief"])
        streams.remove(second + 0.9, stream, was_served=True)


@pytest.mark.parametrize(("places", "expected"), [(1, 1), (3, 3), (4, 3), (8, 7), (100, 90)])
def test_all_streams_together_leave_a_tenth_of_the_places(places, expected):
    assert expected == len(open_all(streams_of(places), 0.0, users(120)))


def test_control_without_the_reserve_they_take_all():
    assert 8 == len(open_all(streams_of(8, reserve=False), 0.0, users(12)))


def test_a_customer_leaves_places_to_the_streams_of_others():
    streams = streams_of(16)
    assert 11 == len(open_all(streams, 0.0, ["tabs"] * 30))
    assert 2 == len(open_all(streams, 1.0, users(2)))


def test_a_place_that_comes_back_goes_to_a_waiting_stream():
    streams = streams_of(4)
    first, *_ = open_all(streams, 0.0, users(4))
    streams.remove(6.0, first, was_served=True)
    assert [((0.0, 3, "user3"), "", 0.0)] == streams.decide(6.0)


def test_a_stream_waits_for_max_wait():
    streams = streams_of(4, max_wait=2)
    open_all(streams, 0.0, users(4))
    assert [] == streams.decide(1.9)
    assert ["max_wait"] == [verdict.reason for verdict in streams.decide(2.0)]


@pytest.mark.parametrize(("route", "expected"), [("GET /events", 8), ("GET /other", 7)])
def test_streams_of_a_route_on_which_they_end_soon_may_take_every_place(route, expected):
    streams = streams_of(8)
    end_soon(streams, 8)
    assert expected == len(open_all(streams, 10.0, users(12), route))


def test_one_stream_that_lasts_brings_the_tenth_back():
    streams = streams_of(8)
    end_soon(streams, 8)
    open_all(streams, 10.0, ["tab"])
    assert 6 == len(open_all(streams, 20.0, users(12)))
