"""Whatever happens to the workers, no waiting request is lost."""

import os
import random
import signal
import ssl
import subprocess
import sys
import threading
import time
from collections import Counter

import psutil
import pytest

from tests.integrations.fair_worker.servers import response_of, statuses
from testsupport.helpers import until, unused_port
from testsupport.redis_servers.certificates import Certificate

PARKED = 12
PLACES = pytest.mark.parametrize("threads", [1, 2], ids=["sync", "threads"])


def with_parked_requests(gunicorn, *arguments, threads=1, **options):
    """Return a server whose only worker is busy, its held connections, and those that wait."""
    server = gunicorn("--threads", threads, *arguments, trust_keys=True, max_wait=60, **options)
    server.get("/work?s=0.3")
    held = server.hold(threads)
    parked = [server.send(f"/work?name={number}", f"customer-{number % 3}") for number in range(PARKED)]
    server.wait_for_waiting(PARKED)
    return server, held, parked


def assert_each_is_served_once(server, parked):
    assert [200] * PARKED == statuses(parked)
    assert list(range(PARKED)) == sorted(map(int, server.lines("served")))


@PLACES
@pytest.mark.parametrize("name", ["SIGHUP", "SIGTTIN"])
def test_a_new_worker_serves_the_waiting_requests(gunicorn, name, threads):
    server, held, parked = with_parked_requests(gunicorn, threads=threads)
    server.master.send_signal(getattr(signal, name))
    assert_each_is_served_once(server, parked)
    server.release()
    assert [200] * threads == statuses(held)


@PLACES
@pytest.mark.parametrize("whom", ["master", "all processes"])
def test_sigterm_serves_the_waiting_requests_and_then_ends_all_processes(gunicorn, whom, threads):
    server, held, parked = with_parked_requests(gunicorn, threads=threads)
    (os.kill if whom == "master" else os.killpg)(server.master.pid, signal.SIGTERM)
    until(lambda: "Handling signal: term" in server.log)
    server.release()
    assert_each_is_served_once(server, parked)
    assert [200] * threads == statuses(held)
    until(lambda: not server.processes())


def test_requests_that_the_graceful_timeout_would_cut_off_get_a_503(gunicorn):
    server, _, parked = with_parked_requests(gunicorn, "--graceful-timeout", 2)
    server.master.terminate()
    assert [503] * PARKED == statuses(parked)


@PLACES
@pytest.mark.parametrize("name", ["SIGINT", "SIGKILL"])
def test_the_dispatcher_ends_with_the_master(gunicorn, name, threads):
    server = gunicorn("--threads", threads, "--timeout", 2)
    server.get()
    server.master.send_signal(getattr(signal, name))
    until(lambda: not server.processes())


@PLACES
def test_a_killed_worker_loses_only_its_running_requests(gunicorn, threads):
    server, held, parked = with_parked_requests(gunicorn, threads=threads)
    os.kill(int(server.lines("holding")[0]), signal.SIGKILL)
    assert [0] * threads == statuses(held)
    assert_each_is_served_once(server, parked)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells that a socket was closed unread")
def test_a_request_that_a_killed_worker_has_not_read_goes_to_the_next(gunicorn):
    server = gunicorn()
    worker = psutil.Process(server.get().json()["pid"])
    worker.suspend()
    until(lambda: psutil.STATUS_STOPPED == worker.status())
    client = server.send()
    [dispatcher] = server.dispatchers()
    until(lambda: any(one.raddr == client.getsockname() for one in dispatcher.net_connections()))
    worker.kill()
    assert 200 == response_of(client).status


def test_the_timeout_ends_only_the_request_that_is_too_long(gunicorn):
    server, held, parked = with_parked_requests(gunicorn, "--timeout", 3)
    assert statuses(held) in ([500], [0])
    assert_each_is_served_once(server, parked)
    assert 1 == server.log.count("WORKER TIMEOUT")


def test_max_requests_replaces_the_worker_after_exactly_so_many(gunicorn):
    server, _, parked = with_parked_requests(gunicorn, "--max-requests", 5, app="wsgi")
    server.release()
    pids = Counter(response_of(client).json()["pid"] for client in parked)
    assert [3, 4, 5] == sorted(pids.values())


def test_max_requests_loses_nothing_with_threads(gunicorn):
    server, _, parked = with_parked_requests(gunicorn, "--max-requests", 5, app="wsgi", threads=2)
    server.release()
    assert_each_is_served_once(server, parked)
    assert server.log.count("Booting worker") >= 2


@PLACES
def test_a_killed_dispatcher_is_replaced(gunicorn, threads):
    server = gunicorn("--workers", 2, "--threads", threads, trust_keys=True)
    server.get()
    [first] = server.dispatchers()
    first.kill()
    until(lambda: [one for one in server.dispatchers() if one != first])
    until(lambda: str(2 * threads) == server.get(key="a").headers["x-ezthrottle-max-concurrent"])
    assert (1, 2) == (len(server.dispatchers()), server.log.count("Booting worker"))


def test_a_reload_applies_a_new_config_to_the_waiting_requests(gunicorn, tmp_path):
    config = tmp_path / "ezthrottle.toml"
    config.write_text('[inbound]\nnamespace = "before"\n')
    server, _, parked = with_parked_requests(gunicorn, config=str(config))
    config.write_text('[inbound]\nnamespace = "after"\nheaders = []\n')
    server.master.send_signal(signal.SIGHUP)
    assert_each_is_served_once(server, parked)
    assert "x-ezthrottle-rps" not in server.get().headers


@pytest.mark.parametrize("arguments", [(), ("--reuse-port",)], ids=["shared", "reuse-port"])
def test_several_binds_share_one_queue(gunicorn, arguments):
    port = unused_port()
    unix = () if arguments else ("--bind", "unix:app.sock")
    server = gunicorn("--workers", 2, "--bind", f"127.0.0.1:{port}", *unix, *arguments, trust_keys=True)
    until(lambda: psutil.Process(server.master.pid).children() and _accepts(server))
    server.get("/work?s=0.3")
    server.hold(2)
    addresses = [("127.0.0.1", server.port), ("127.0.0.1", port), *([str(server.folder / "app.sock")] if unix else [])]
    clients = [server.send(key="a", address=address) for address in addresses]
    server.wait_for_waiting(len(addresses))
    server.release()
    ports = [response_of(client).json()["port"] for client in clients]
    assert [str(server.port), str(port), "80"][: len(addresses)] == ports


def _accepts(server):
    try:
        server.connect().close()
    except ConnectionRefusedError:
        return False
    return True


@PLACES
def test_without_threads_the_app_runs_in_the_main_thread(gunicorn, threads):
    facts = gunicorn("--threads", threads).get().json()
    assert (threads == 1, threads > 1) == (facts["is_main"], facts["multithread"])


@PLACES
def test_behind_gunicorns_tls_it_says_so_and_works_as_the_plain_worker(gunicorn, tmp_path, threads):
    made = Certificate.make(tmp_path)
    server = gunicorn("--threads", threads, "--keyfile", made.key, "--certfile", made.certificate)

    client = ssl.create_default_context(cafile=made.certificate).wrap_socket(
        server.connect(), server_hostname="localhost"
    )
    client.sendall(b"GET /work HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
    assert (threads > 1) == response_of(client).json()["multithread"]
    assert ([], 1) == (server.dispatchers(), server.log.count("cannot read a request behind gunicorn's own TLS"))


def test_if_the_dispatcher_cannot_start_it_says_so_and_serves(gunicorn, tmp_path):
    (tmp_path / "broken.py").write_text("import sys\nsys.executable = '/bin/false'\n")
    server = gunicorn("--config", tmp_path / "broken.py")
    assert 200 == server.get().status
    assert "FairWorker cannot run its dispatcher" in server.log


def test_the_app_is_the_first_to_import_what_tells_apps_apart():
    code = "import sys, gunicorn_ezthrottle, ezthrottle_provider.inbound.servers.dispatcher; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "gunicorn_ezthrottle.worker" in modules and "ezthrottle_provider.internal.app_identity" not in modules


@pytest.mark.extended
@PLACES
def test_in_100_reloads_and_kills_under_load_only_running_requests_of_killed_workers_fail(gunicorn, threads):
    server = gunicorn("--workers", 2, "--threads", threads, app="wsgi", trust_keys=True, max_wait=60)
    server.get()
    answered, failed = [], []  # the name and the worker's pid; the start and the end
    is_over = threading.Event()

    def client(customer):
        while not is_over.is_set():
            name, sent_at = f"{customer}-{time.monotonic_ns()}", time.monotonic()
            response = server.get(f"/work?name={name}&s=0.01", f"customer-{customer % 3}")
            if response.status == 200 and response.body:
                answered.append((name, response.json()["pid"]))
            else:
                failed.append((sent_at, time.monotonic()))

    def workers():
        return {child.pid for child in psutil.Process(server.master.pid).children()}

    def wait_for_new_workers(old):
        until(lambda: 2 == len(workers() - old) and workers().isdisjoint(old))
        until(lambda: workers() <= {pid for _, pid in answered[-50:]})

    clients = [threading.Thread(target=client, args=(number,)) for number in range(16)]
    for thread in clients:
        thread.start()
    chance = random.Random(1)
    kills = []
    try:
        wait_for_new_workers(set())
        for _ in range(100):
            old = workers()
            if chance.random() < 0.5:
                server.master.send_signal(signal.SIGHUP)
            else:
                old = {chance.choice(sorted(old))}
                os.kill(*old, signal.SIGKILL)
                kills.append(time.monotonic())
            wait_for_new_workers(old)
    finally:
        is_over.set()
        for thread in clients:
            thread.join()

    # A failure belongs to the first kill during its request. The clock was read a moment after that.
    causes = Counter(next((at for at in kills if start <= at <= end + 0.1), None) for start, end in failed)
    print(f"{len(answered)} answered and {len(failed)} failed in {len(kills)} kills and {100 - len(kills)} reloads")
    assert None not in causes and max(causes.values()) <= threads
    served = Counter(server.lines("served"))
    assert {1} == set(served.values())
    assert {name for name, _ in answered} <= served.keys()
