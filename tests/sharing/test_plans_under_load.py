"""On real servers, a plan's rate and concurrency hold from the first request, whether or not its token is new."""

import http.client
import os
import resource
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import count
from statistics import quantiles

import pytest
import redis

from tests.sharing.plan_servers import (
    FAIR_WORKER,
    GEVENT,
    SITE,
    THREADS,
    TRIO,
    UVICORN,
    Servers,
    has_response,
    status_of,
)
from testsupport.helpers import until
from testsupport.marks import extended_except

pytestmark = pytest.mark.slow

SERVERS = {
    "uvicorn": ("fastapi", UVICORN),
    "Trio": ("fastapi", TRIO),
    "threads": ("django", THREADS),
    "gevent": ("flask", GEVENT),
    "FairWorker": ("flask", FAIR_WORKER),
}
TIERS = {"capped": {"max_concurrent": 3}, "paced": {"rps": 20}, "pro": {"weight": 4}, "free": {"weight": 1}}
RESOLVED = {"resolve": f"{SITE}:customer_of"}
_tokens = count()


@pytest.fixture(params=["four workers", "six containers"])
def layout(request):
    if request.param == "four workers":
        return {"workers": 4}
    return {"servers": 6, "redis": request.getfixturevalue("server")}


def launch(folder, name, **options):
    app, command = SERVERS[name]
    return Servers(folder, command, app=app, **{"tiers": TIERS, "max_wait": 60, **options})


def load(servers, seconds, *clients, path="/work", uses_of_token=1):
    """Each client is (customer, seconds of work, pause). Return for each the statuses and times of its requests."""
    ends_at = time.monotonic() + seconds

    def send(customer, work_s, pause_s):
        results = []
        while (began := time.monotonic()) < ends_at:
            token = next(_tokens)
            with closing(http.client.HTTPConnection("127.0.0.1", servers.ports[token % len(servers.ports)])) as link:
                key = f"{customer}-{token // uses_of_token}"
                link.request("GET", f"{path}?seconds={work_s}", headers={"authorization": key})
                results.append((status_of(link), time.monotonic() - began))
            time.sleep(pause_s)
        return results

    with ThreadPoolExecutor(len(clients)) as pool:
        return list(pool.map(send, *zip(*clients, strict=True)))


def statuses_in(results):
    return {status for client in results for status, _ in client}


def most_at_once(spans):
    return max(sum(start <= at < end for start, end in spans) for at, _ in spans)


def used_s(spans, since, until_at):
    return sum(max(0.0, min(end, until_at) - max(start, since)) for start, end in spans)


@pytest.mark.parametrize("name", extended_except(SERVERS, "uvicorn", "FairWorker"))
def test_no_more_than_max_concurrent_run(tmp_path, layout, name):
    with launch(tmp_path, name, **layout) as servers:
        assert {200} == statuses_in(load(servers, 1.5, *[("capped-acme", 0.1, 0)] * 12))
        assert 3 == most_at_once(servers.spans("acme"))


@pytest.mark.parametrize("name", extended_except(SERVERS, "uvicorn", "threads"))
def test_no_more_run_under_a_whole_plan_whose_tokens_the_workers_are_learning(tmp_path, layout, name):
    plan = {"max_concurrent": 3, "rps": 200, "burst": 20, "quota": "9999/day;999 tokens/month", "max_streams": 2}
    with launch(tmp_path, name, **layout, tiers={"whole": plan}) as servers:
        for path in ("/in-thread", "/work"):
            results = load(servers, 1.5, *[("whole-acme", 0.05, 0)] * 12, path=path, uses_of_token=20)
            assert {200} == statuses_in(results)
        assert 3 == most_at_once(servers.spans("acme"))


@pytest.mark.timed
@pytest.mark.parametrize("name", SERVERS)
def test_a_backlog_uses_its_plan_in_full(tmp_path, layout, name):
    with launch(tmp_path, name, **layout) as servers:
        servers.connect_to_each(pins_workers=name != "FairWorker")
        results = load(servers, 6, *[("capped-acme", 0.1, 0)] * 12) + load(
            servers, 6, *[("paced-globex", 0.01, 0)] * 12
        )
        capped = servers.spans("acme")
        starts = [start for start, _ in servers.spans("globex")]

    used = used_s(capped, capped[0][0], capped[0][0] + 6) / (3 * 6)
    rps = (len(starts) - 1) / (starts[-1] - starts[0])
    print(f"{most_at_once(capped)} at once, {used:.3f} in use, {rps:.2f} a second")
    assert ({200}, 3) == (statuses_in(results), most_at_once(capped))
    assert used >= 0.9
    assert pytest.approx(20, rel=0.03) == rps


# -- a total on one machine


@pytest.mark.timed
@pytest.mark.parametrize("name", SERVERS)
def test_a_machines_total_is_shared_by_weight(tmp_path, name):
    with launch(tmp_path, name, workers=4, max_concurrent_total=5, **RESOLVED) as servers:
        load(servers, 9, *[("pro-acme", 0.05, 0), ("free-globex", 0.05, 0)] * 16)
        pro, free = servers.spans("acme"), servers.spans("globex")

    span = pro[0][0] + 1, pro[0][0] + 8
    ratio = used_s(pro, *span) / used_s(free, *span)
    print(f"{ratio:.2f} to 1, {used_s(pro + free, *span) / (5 * 7):.3f} in use")
    assert 5 == most_at_once(pro + free)
    assert pytest.approx(4, rel=0.05) == ratio


@pytest.mark.timed
def test_beside_a_flood_four_workers_serve_the_others_as_soon_as_one(tmp_path):
    def p95_s(workers):
        folder = tmp_path / str(workers)
        folder.mkdir()
        quiet = [(f"free-quiet{number}", 0.05, 0.3) for number in range(6)]
        with launch(folder, "uvicorn", workers=workers, max_concurrent_total=8, **RESOLVED) as servers:
            load(servers, 2, *quiet)
            results = load(servers, 8, *quiet, *[("free-acme", 0.2, 0)] * 48)
        return quantiles([seconds for client in results[:6] for _, seconds in client], n=20)[-1]

    one, four = p95_s(1), p95_s(4)
    print(f"p95: {1000 * one:.0f} ms on one worker, {1000 * four:.0f} ms on four")
    assert four <= 1.5 * one


# -- faults


@pytest.mark.timed
@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
@pytest.mark.parametrize("store", ["file", "Redis"])
@pytest.mark.parametrize(
    ("key", "options"), [("capped-acme", {}), ("free-acme", {"max_concurrent_total": 3})], ids=["plan", "total"]
)
def test_a_silent_workers_slots_are_back_within_two_seconds(tmp_path, server, store, stop, key, options):
    redis_server = server if store == "Redis" else None
    with launch(tmp_path, "uvicorn", workers=2, redis=redis_server, reserve=False, **RESOLVED, **options) as servers:
        links = [servers.connect_to_workers() for _ in range(4)]
        silent, other = links[0]
        assert all(servers.is_admitted(one[silent], "/work", key) for one in links[:3])
        servers.send(links[3][other], "/work", key)
        time.sleep(2.5)
        assert 3 == servers.started

        os.kill(silent, stop)
        stopped_at = time.monotonic()
        until(lambda: servers.started == 4)
        waited_s = time.monotonic() - stopped_at
        if stop == signal.SIGSTOP:
            os.kill(silent, signal.SIGKILL)
    print(f"back after {waited_s:.2f} s")
    assert waited_s <= 2.0


@pytest.mark.parametrize("max_wait", [0, 10])
def test_while_redis_is_down_a_customer_within_its_plan_is_served(tmp_path, own_server, max_wait):
    tiers = {"pro": {"rps": 20, "burst": 5, "max_concurrent": 3, "quota": "100000/day"}}
    with launch(tmp_path, "uvicorn", servers=2, redis=own_server, tiers=tiers, max_wait=max_wait) as servers:
        clients = [("pro-acme", 0.05, 0.2)] * 2
        before = load(servers, 1, *clients)
        own_server.pause()
        during = load(servers, 3, *clients)
        own_server.resume()
        assert {200} == statuses_in(before + during + load(servers, 1.5, *clients))


# -- cost


def test_a_calm_request_with_a_whole_plan_takes_at_most_30_commands(tmp_path, own_server):
    tiers = {"pro": {"rps": 1000, "burst": 100, "max_concurrent": 50, "quota": "100000/day"}}
    with (
        launch(tmp_path, "uvicorn", redis=own_server, tiers=tiers, **RESOLVED) as servers,
        redis.Redis.from_url(own_server.url) as client,
    ):
        [link] = servers.connect_to_each()

        def send(requests):
            for number in range(requests):
                servers.send(link, "/work", f"pro-customer{number % 20}", is_held=False)
                assert 200 == status_of(link)
            return client.info()["total_commands_processed"]

        before = send(40)
        commands = (send(400) - before) / 400
    print(f"{commands:.1f} commands")
    assert commands <= 30


@pytest.mark.extended
@pytest.mark.parametrize("store", ["file", "Redis"])
def test_5000_open_requests_of_one_worker_keep_their_slots(tmp_path, server, store):
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    options = {"redis": server if store == "Redis" else None, "max_concurrent": 6000, "max_streams": 6000, **RESOLVED}
    with launch(tmp_path, "uvicorn", workers=2, **options) as servers, ExitStack() as stack:
        seconds = [servers.connect_to_workers() for _ in range(10)]
        full, other = seconds[0]
        # The other worker accepts no connection meanwhile.
        os.kill(other, signal.SIGSTOP)
        try:
            for first in range(0, 5000, 100):
                links = [
                    stack.enter_context(socket.create_connection(("127.0.0.1", servers.ports[0]))) for _ in range(100)
                ]
                for number, link in enumerate(links, first):
                    link.sendall(b"GET /chat HTTP/1.1\r\nhost: api\r\nauthorization: free-c%d\r\n\r\n" % number)
                assert all(link.recv(100).startswith(b"HTTP/1.1 200") for link in links)
        finally:
            os.kill(other, signal.SIGCONT)

        for number, links in enumerate(seconds):
            servers.send(links[other], "/chat", f"free-c{500 * number}", is_held=False)
        time.sleep(4)
        assert not any(has_response(links[other]) for links in seconds)
        os.kill(full, signal.SIGKILL)
        until(lambda: all(has_response(links[other]) for links in seconds))
        os.kill(other, signal.SIGKILL)
