"""A stream gives its slot back, but its thread is counted for as long as it is taken."""

import socket

import pytest

from tests.integrations.fair_worker.servers import statuses
from testsupport.helpers import until

THREADS = ("--threads", 8)
STREAM = "/events"


def start(gunicorn, *arguments, hold="first-byte", route=None, **options):
    routes = [{"path": "/events", "hold": hold, **(route or {})}]
    server = gunicorn(*(arguments or THREADS), **{"trust_keys": True, "max_wait": 60, "routes": routes, **options})
    assert 200 == server.get("/free").status
    return server


def open_streams(server, keys, *, running):
    clients = [server.send(STREAM, key) for key in keys]
    until(lambda: len(server.lines("holding")) >= running)
    return clients


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"hold": "none"},
        {"app": "django"},
        {"max_concurrent": 2},
        {"route": {"pool": "events"}, "pools": {"events": {"max_concurrent": 2}}},
    ],
    ids=str,
)
def test_the_streams_of_one_customer_leave_threads_to_all_other_requests(gunicorn, options):
    server = start(gunicorn, **options)
    clients = open_streams(server, ["tabs"] * 12, running=5)

    assert [200, 200] == [server.get(key=key).status for key in ("quiet", "tabs")]
    clients.append(server.send(STREAM, "quiet"))
    assert b"HTTP/1.1 200" == clients[-1].recv(12, socket.MSG_PEEK | socket.MSG_WAITALL)
    server.release()
    assert [200] * 13 == statuses(clients)


def test_the_streams_of_many_customers_leave_a_thread(gunicorn):
    server = start(gunicorn, "--workers", 2, "--threads", 4)
    clients = open_streams(server, [f"user{number}" for number in range(12)], running=7)

    assert 200 == server.get(key="quiet").status
    assert 7 == len(server.lines("holding"))
    server.release()
    assert [200] * 12 == statuses(clients)


def test_control_without_the_reserve_streams_take_every_thread(gunicorn):
    open_streams(start(gunicorn, reserve=False), ["tabs"] * 12, running=8)


def test_a_dry_run_holds_no_stream_back(gunicorn):
    open_streams(start(gunicorn, enforce=False), ["tabs"] * 12, running=8)


def test_a_stream_that_gets_no_thread_is_rejected_by_the_app(gunicorn):
    server = start(gunicorn, max_wait=0.3)
    open_streams(server, [f"user{number}" for number in range(7)], running=7)

    response = server.get(STREAM, "late")
    assert (429, b"Sorry: max_wait") == (response.status, response.body)


def test_the_reserve_is_kept_of_the_threads_that_streams_leave(gunicorn):
    server = start(gunicorn)
    clients = open_streams(server, ["tabs"] * 5, running=5)
    clients += [server.send("/hold", "tabs") for _ in range(10)]
    until(lambda: len(server.lines("holding")) >= 7)

    assert 200 == server.get(key="quiet").status
    server.release()
    assert [200] * 15 == statuses(clients)


def test_the_slots_return_when_the_streams_end(gunicorn):
    server = start(gunicorn, reserve=False)
    clients = open_streams(server, ["tabs"] * 6, running=6)
    server.release()
    assert [200] * 6 == statuses(clients)

    server.hold(8)


def test_the_plan_does_not_count_streams_but_max_streams_does(gunicorn):
    server = start(gunicorn, max_streams=3, tiers={"default": {"max_concurrent": 1}})
    open_streams(server, ["tabs"] * 3, running=3)

    assert 200 == server.get(key="tabs").status
    assert b"Sorry: max_streams" == server.get(STREAM, "tabs").body


@pytest.mark.parametrize(
    "options",
    [{"exempt": ["/events"]}, {"pools": {"events": {"max_concurrent": 8}}, "route": {"pool": "events"}}],
    ids=str,
)
def test_the_reserve_is_kept_of_the_threads_that_long_requests_elsewhere_leave(gunicorn, options):
    server = start(gunicorn, hold="body", **options)
    clients = open_streams(server, ["tabs"] * 4, running=4)
    assert 200 == server.get("/work?s=0.8", "other").status
    clients += [server.send("/hold", "heavy") for _ in range(10)]
    until(lambda: len(server.lines("holding")) >= 7)

    assert 200 == server.get(key="quiet").status
    server.release()
    assert [200] * 14 == statuses(clients)
