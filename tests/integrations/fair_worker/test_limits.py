"""The limits of the queue, the switches and the reports hold for requests that wait in the dispatcher."""

import re
import select
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from tests.integrations.fair_worker.servers import response_of, statuses
from tests.integrations.fair_worker.site import TOKEN
from testsupport.helpers import until
from testsupport.servers import EZTHROTTLE

BEARER = {"authorization": f"Bearer {TOKEN}"}
# A first request that is not short keeps the dispatcher from deciding turns ahead.
NOT_SHORT = "/work?s=0.3"


def started(gunicorn, *arguments, **options):
    server = gunicorn(*arguments, trust_keys=True, **options)
    assert 200 == server.get(NOT_SHORT, "first").status
    return server


@pytest.mark.parametrize("arguments", [(), ("--threads", 2)], ids=["one place", "threads"])
def test_max_queue_rejects_at_once_even_if_no_worker_is_free(gunicorn, arguments):
    server = started(gunicorn, *arguments, max_queue=3)
    server.hold(2 if arguments else 1)
    waiting = [server.send(key="flood") for _ in range(3)]
    server.wait_for_waiting(3)

    rejected = server.get(key="flood")
    assert (429, "max_queue") == (rejected.status, rejected.json()["limit"])
    assert int(rejected.headers["retry-after"]) >= 1
    server.release()
    assert [200] * 3 == statuses(waiting)
    until(lambda: "rejected 1 request of customer 'key:" in server.log)


@pytest.mark.parametrize("app", ["flask_with_cleanup", "django_with_cleanup"])
@pytest.mark.parametrize(
    ("threads", "limits"),
    [(1, {}), (2, {"max_concurrent": 1}), (2, {"tiers": {"default": {"max_concurrent": 1}}})],
    ids=["no limit", "fixed", "tier"],
)
def test_a_request_waits_for_the_cleanup_of_its_clients_last_one_and_a_further_one_is_rejected(
    gunicorn, app, threads, limits
):
    server = gunicorn("--threads", threads, app=app, trust_keys=True, max_wait=0, **limits)
    assert [200] * 4 == [server.get(path, "anna").status for path in ("/work", "/work", "/work", "/cleanup")]
    both = [server.send(key="anna") for _ in range(2)]
    until(lambda: select.select(both, [], [], 0)[0])
    server.release()
    assert [200, 429] == sorted(statuses(both))


def test_clients_within_their_limits_are_never_rejected_although_nobody_may_wait(gunicorn):
    keys = [f"key-{number}" for number in range(12)]
    server = started(gunicorn, "--threads", len(keys), max_wait=0, tiers={"default": {"max_concurrent": 1}})

    with ThreadPoolExecutor(len(keys)) as clients:
        seen = clients.map(lambda key: {server.get(key=key).status for _ in range(100)}, keys)
        assert [{200}] * len(keys) == list(seen)


def test_the_end_of_a_clients_last_request_is_known_before_its_next_one_is_judged(gunicorn):
    server = started(gunicorn, max_wait=0)
    [last] = server.hold(key="anna")
    [dispatcher] = server.dispatchers()

    # A dispatcher that has had no core finds the connection first, and then the worker's messages.
    dispatcher.suspend()
    until(lambda: psutil.STATUS_STOPPED == dispatcher.status())
    client = server.connect()
    server.release()
    assert 200 == response_of(last).status
    client.sendall(b"GET /work HTTP/1.1\r\nhost: localhost\r\nx-api-key: anna\r\n\r\n")
    dispatcher.resume()
    assert 200 == response_of(client).status


def test_a_free_worker_renders_the_rejection_with_the_apps_handler_and_cors_headers(gunicorn):
    server = started(gunicorn, "--workers", 2, max_wait=0.1, tiers={"default": {"max_concurrent": 1}})
    server.hold(key="limited")
    for _ in range(3):
        response = server.get(key="limited")
        assert (429, b"Sorry: max_wait") == (response.status, response.body)
        assert "*" == response.headers["access-control-allow-origin"]


@pytest.mark.parametrize(
    "holder", [{}, {"routes": [{"path": "/hold", "hold": "none"}]}, {"exempt": ["/hold"]}], ids=str
)
def test_max_wait_holds_whatever_occupies_the_worker(gunicorn, holder):
    server = gunicorn(trust_keys=True, max_wait=0.2, **holder)
    server.get()
    server.hold()
    for response in map(response_of, [server.send(key="waits") for _ in range(2)]):
        assert (429, "max_wait") == (response.status, response.json()["limit"])


def test_past_the_limit_on_descriptors_the_largest_queue_is_rejected(gunicorn):
    server = started(gunicorn, wrapper=["sh", "-c", 'ulimit -n 128 && exec "$@"', "sh"])
    server.hold()
    flood = [server.send(key="flood") for _ in range(200)]
    assert 429 == response_of(flood.pop()).status

    quiet = server.send(key="quiet")
    server.release()
    assert 200 == response_of(quiet).status
    assert {200, 429} == set(statuses(flood))


def test_connections_that_send_nothing_cannot_use_up_the_descriptors(gunicorn):
    server = started(gunicorn, wrapper=["sh", "-c", 'ulimit -n 128 && exec "$@"', "sh"])
    for _ in range(200):
        server.connect()
    assert 200 == server.get(key="quiet").status


def test_a_client_that_sends_its_headers_slowly_blocks_nobody(gunicorn):
    server = started(gunicorn)
    slow = server.connect()
    slow.sendall(b"GET /work HTTP/1.1\r\nhost: localhost\r\n")
    for number in range(20):
        slow.sendall(b"x-%d: %b\r\n" % (number, b"x" * 8000))
        assert 200 == server.get(key="quick").status
    slow.sendall(b"\r\n")
    assert 200 == response_of(slow).status


@pytest.mark.parametrize("family", ["tcp", "unix"])
def test_a_client_that_has_left_is_not_served_but_one_that_has_only_stopped_sending_is(gunicorn, family):
    server = started(gunicorn, "--bind", "unix:app.sock")
    address = str(server.folder / "app.sock") if family == "unix" else None
    server.hold()
    left, listening = (server.send(f"/work?name={name}", name, address=address) for name in ("left", "listening"))
    server.wait_for_waiting(2)
    listening.shutdown(socket.SHUT_WR)
    left.close()

    server.wait_for_waiting(1)
    server.release()
    assert (200, ["listening"]) == (response_of(listening).status, server.lines("served"))


@pytest.mark.parametrize("options", [{"enforce": False}, {"enforce": ["/other"]}, {"enabled": False}], ids=str)
def test_limits_that_are_not_enforced_leave_the_order_and_reject_nothing(gunicorn, options):
    server = started(gunicorn, max_queue=1, max_wait=0, **options)
    server.hold()
    names = ["flood"] * 10 + ["quiet"]
    clients = [server.send(f"/work?name={name}", name) for name in names]
    until(lambda: options != {"enforce": False} or "would have rejected" in server.log)
    server.release()
    assert [200] * 11 == statuses(clients)
    # A fair turn would be among the first two. Connections that arrive together may be read in another order.
    assert server.lines("served").index("quiet") > 5


def test_ezthrottle_off_lets_waiting_requests_through_and_on_limits_again(gunicorn):
    server = started(gunicorn, "--workers", 2, max_queue=1, max_wait=60, tiers={"default": {"max_concurrent": 1}})
    (server.folder / "ezthrottle.toml").write_text(f'[inbound]\nstate_dir = "{server.folder}"\n')
    server.hold(key="limited")
    waiting = server.send(key="limited")
    server.wait_for_waiting(1)

    subprocess.run([*EZTHROTTLE, "off"], cwd=server.folder, check=True, capture_output=True)
    assert 200 == response_of(waiting).status
    subprocess.run([*EZTHROTTLE, "on"], cwd=server.folder, check=True, capture_output=True)
    until(lambda: server.send(key="limited") and ["1"] == server.lines("waiting"))


def test_headers_divide_the_whole_server_among_the_customers(gunicorn):
    server = started(gunicorn, "--workers", 4)
    until(lambda: "4" == server.get(key="first").headers["x-ezthrottle-max-concurrent"])
    server.hold(key="other")
    until(lambda: "2" == server.get(key="first").headers["x-ezthrottle-max-concurrent"])


def metric(server, name):
    text = server.get("/metrics", **BEARER).body.decode()
    return sum(map(float, re.findall(rf"^ezthrottle_inbound_{re.escape(name)}\S* (\S+)$", text, re.MULTILINE)))


@pytest.mark.parametrize("has_redis", [False, True], ids=["alone", "with Redis"])
def test_metrics_and_dashboard_count_each_request_once(gunicorn, store_server, has_redis):
    shared = (
        {"redis_url": store_server.url, "secret": "s" * 32, "namespace": store_server.fresh_namespace()}
        if has_redis
        else {}
    )
    server = started(
        gunicorn, "--workers", 3, max_queue=7, max_wait=60, tiers={"default": {"max_concurrent": 1}}, **shared
    )
    server.hold(key="limited")
    waiting = [server.send(key="limited") for _ in range(7)]
    server.wait_for_waiting(7)
    assert 429 == server.get(key="limited").status

    until(lambda: (7, 1, 1) == tuple(metric(server, name) for name in ("waiting{", "in_flight{", "refused_total{")))

    def dashboard():
        return re.sub(r"\s+", " ", re.sub(r"<[^>]*>", " ", server.get("/-/queue/", **BEARER).body.decode()))

    until(lambda: re.search("waiting 7 running 1 of 3 longest wait .* rejected in the last minute 1 ", dashboard()))
    server.release()
    assert [200] * 7 == statuses(waiting)
    until(lambda: 9 == metric(server, 'requests_total{outcome="served"'))
    assert metric(server, "wait_seconds_sum") > 0.1
