"""The parts of the dispatcher that need no server."""

import os
import socket
from collections import Counter
from enum import Enum, IntEnum

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gunicorn_ezthrottle.channel import Channel
from gunicorn_ezthrottle.dispatcher.fair_queue import Capacity, slots_of_server
from gunicorn_ezthrottle.dispatcher.heads import HeadParser
from gunicorn_ezthrottle.dispatcher.lines import Lines
from gunicorn_ezthrottle.worker import _is_asgi

pytestmark = pytest.mark.unit

PEER = ("192.0.2.1", 4000)
HEAD = b"GET /a%20b?x=1 HTTP/1.1\r\nHost: h\r\nX-Api-Key: a\r\nx-api-key: b\r\nContent-Type: text/plain\r\n\r\n"


@pytest.fixture
def channels():
    ends = [Channel(end) for end in socket.socketpair()]
    yield ends
    for end in ends:
        end.close()


def test_a_message_that_is_larger_than_the_buffer_arrives_whole_with_its_descriptor(channels, tmp_path):
    sender, receiver = channels
    for end in channels:
        end.socket.setblocking(False)
    (tmp_path / "file").write_text("content")
    with (tmp_path / "file").open() as file:
        sender.send(b"x" * 2_000_000, file.fileno())
    sender.send("next")

    received = []
    while len(received) < 2:
        try:
            received.append(receiver.receive())
        except BlockingIOError:
            sender.flush()
    (large, descriptor), second = received
    with os.fdopen(descriptor) as file:
        assert (2_000_000, "content", ("next", None)) == (len(large), file.read(), second)


def test_enums_of_the_app_arrive_as_plain_values(channels):
    plan = Enum("Plan", {"PRO": "pro"}, type=str)
    channels[0].send([plan.PRO, IntEnum("Priority", {"HIGH": 9}).HIGH, True])
    assert [(str, "pro"), (int, 9), (bool, True)] == [(type(one), one) for one in channels[1].receive()[0]]


def test_a_head_becomes_the_environ_that_a_worker_has():
    environ = HeadParser({}).parse(HEAD + b"body", PEER)
    keys = ("PATH_INFO", "QUERY_STRING", "HTTP_X_API_KEY", "CONTENT_TYPE", "REMOTE_ADDR")
    assert ["/a b", "x=1", "a,b", "text/plain", "192.0.2.1"] == [environ[key] for key in keys]


def test_no_part_of_a_head_counts_as_complete_or_malformed():
    parser = HeadParser({})
    assert [None] * len(HEAD) == [parser.parse(HEAD[:end], PEER) for end in range(len(HEAD))]


@given(st.integers(0, len(HEAD) - 4), st.binary(max_size=20))
def test_any_head_that_has_ended_is_decided(at, noise):
    assert HeadParser({}).parse(HEAD[:at] + noise + HEAD[at:], PEER) is not None


def test_gunicorns_settings_apply():
    assert {} == HeadParser({"limit_request_fields": 2}).parse(HEAD, PEER)


@given(st.tuples(*[st.floats(0.001, 0.1)] * 3))
def test_busy_lines_share_the_time_by_weight_whatever_their_requests_take(seconds):
    lines = Lines()
    seconds_of = dict(zip((lines.granted, lines.unqueued, lines.rejected), seconds, strict=True))
    for line in seconds_of:
        lines.add(line, line)

    now, used = 0.0, Counter()
    while now < 20:
        line = lines.take(now)
        lines.add(line, line)
        now += seconds_of[line]
        lines.finish(now, line)
        used[line] += seconds_of[line]
    assert [used[lines.granted] * line.weight for line in seconds_of] == pytest.approx(
        [used[one] for one in seconds_of], abs=0.25
    )


def test_a_line_saves_up_no_time_while_it_is_empty():
    lines = Lines()
    for now in range(100):
        lines.add(lines.granted, "alone")
        lines.finish(now + 1.0, lines.take(now))
    for number in range(10):
        lines.add(lines.unqueued, ("exempt", number))
        lines.add(lines.granted, ("customer", number))

    kinds = []
    for now in range(100, 106):
        request = lines.take(now)
        lines.finish(now + 1.0, request)
        kinds.append(request[0])
    assert 3 == kinds.count("customer")


@pytest.mark.parametrize(
    ("setting", "workers", "places", "slots"),
    [(None, 8, 8, 8), (4, 8, 8, 8), (3, 2, 16, 6), ("auto", 2, 16, "1-16"), ("2-6", 2, 16, "4-12"), (None, 0, 0, 1)],
)
def test_max_concurrent_stays_a_limit_for_each_worker(setting, workers, places, slots):
    assert slots == slots_of_server(setting, Capacity(workers, places, 100))


def test_an_app_may_have_annotations_that_only_a_type_checker_imports():
    def wsgi(environ: WSGIEnvironment, start_response): ...  # noqa: F821

    def asgi(scope: Scope, receive, send): ...  # noqa: F821

    assert (False, True) == (_is_asgi(wsgi), _is_asgi(asgi))
