"""Processes that are stopped, forked or closed: their slots move to the others, and no limit is exceeded."""

import asyncio
import os
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Iterator

import pytest

from ezthrottle_provider import Provider
from testsupport.helpers import ROOT, until
from testsupport.redis_servers import OwnServer
from testsupport.sharing.apps import options_of, request_once
from testsupport.sharing.workers import Worker, Workers, leases_by_process, with_long_timeouts

pytestmark = pytest.mark.slow

CAP = 5
LEASE_S = 1.5
NAMESPACE = "crashes"


@pytest.fixture(scope="module")
def _four_workers(server: OwnServer) -> Iterator[Workers]:
    with Workers(4, url=server.url, namespace=NAMESPACE) as workers:
        yield workers


@pytest.fixture
def sharing(_four_workers: Workers) -> Iterator[Workers]:
    """Four processes; those that a test ended are replaced before the next."""
    while len(_four_workers.alive) < 4:
        _four_workers.start()
    _four_workers.await_start()
    yield _four_workers
    _four_workers.stop()


# -- SIGSTOP ----------------------------------------------------------------------------------------------------------


def paused(workers: Workers, customer: int, tier: str = "free") -> tuple[Worker, float, int]:
    """Pause a busy process until its lease expires; return it, when it resumed, and its running requests."""
    workers.clients(f"{tier}-{customer}", 6, service_us=20_000)
    workers.run(0.5)
    paused_worker = workers.alive[1]
    started = time.monotonic()
    while True:
        assert time.monotonic() - started < 10.0, "it never runs anything"
        paused_worker.pause()
        if interrupted := workers.observer.gone(paused_worker.number):
            break
        paused_worker.resume()
        workers.run(0.005)
    workers.run(LEASE_S + 0.7)
    resumed = time.monotonic()
    assert workers.observer.used(customer, resumed - 0.2, resumed) > CAP - 0.9, "others use what it held"
    paused_worker.resume()
    workers.run(0.7)
    return paused_worker, resumed, interrupted


@pytest.mark.timed
@pytest.mark.parametrize(("tier", "total"), [("capped", 0), ("free", CAP)], ids=["plan", "total"])
def test_resumed_process_starts_no_request_on_an_expired_lease(server: OwnServer, tier: str, total: int) -> None:
    def measure() -> tuple[int, int, bool]:
        customer = workers.customer()
        paused_worker, resumed, interrupted = paused(workers, customer, tier)
        workers.stop()
        spans = workers.observer.spans[customer]
        is_served_again = any(span.worker == paused_worker.number and span.start > resumed for span in spans)
        return workers.observer.most[customer], interrupted, is_served_again

    options = {"max_concurrent_total": total, "reserve": False}
    with Workers(4, url=server.url, namespace=server.fresh_namespace(), **options) as workers:
        most, interrupted, is_served_again = workers.undisturbed(measure)
    assert interrupted >= 1
    assert (CAP, True) == (most, is_served_again)


@pytest.mark.timed
def test_control_resumed_process_exceeds_the_limit_if_leases_never_expire(server: OwnServer) -> None:
    options = {"mutant": "leases do not end", "max_concurrent_total": CAP, "reserve": False}
    with Workers(2, url=server.url, namespace=server.fresh_namespace(), **options) as mutants:
        for _ in range(10):  # on a busy machine what it ran may end while it is stopped
            customer = mutants.customer()
            paused(mutants, customer)
            mutants.stop()
            if mutants.observer.most[customer] > CAP:
                return
    pytest.fail("no limit was broken")


# -- fork -------------------------------------------------------------------------------------------------------------


@pytest.mark.extended
def test_limit_holds_across_early_and_late_forks(server: OwnServer) -> None:
    """``early``: the provider is made before the fork, as gunicorn's preload does; ``late``: it already shares."""
    with Workers(0, url=with_long_timeouts(server.url), namespace=server.fresh_namespace()) as workers:
        workers.start(fork="early")
        workers.start(fork="late")
        workers.await_start()
        assert len({state["process"] for state in workers.states()}) == 4
        customer = workers.customer()
        workers.clients(f"capped-{customer}", 6, service_us=50_000)
        spans = workers.observer.spans[customer]
        until(lambda: workers.observer.running(customer) == CAP, lambda: workers.run(0.01))
        until(lambda: {0, 100, 1, 101} == {span.worker for span in spans}, lambda: workers.run(0.1))
        assert {200} == {status for client in workers.stop() for status in client.statuses}
        assert CAP == workers.observer.most[customer]


@pytest.mark.skipif(not hasattr(os, "register_at_fork"), reason="there is no fork here")
def test_fork_during_a_sync_does_not_deadlock_the_child(server: OwnServer) -> None:
    """The thread of the parent, which may hold the gate's lock at that moment, is not there in the child."""
    provider = Provider(**options_of(with_long_timeouts(server.url), namespace="forks"))
    asyncio.run(request_once(provider))
    stop = threading.Event()

    def hold() -> None:
        while not stop.is_set():
            with provider.runtime.gate.lock:
                time.sleep(0.001)

    holder = threading.Thread(target=hold)
    holder.start()
    try:
        for _ in range(5):
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # Python warns where there are threads
                child = os.fork()
            if not child:
                provider.runtime.gate.poll()  # would wait forever for a lock whose owner is gone
                os._exit(0)
            deadline = time.monotonic() + 60.0
            while not (ended := os.waitpid(child, os.WNOHANG))[0]:
                if time.monotonic() > deadline:
                    os.kill(child, 9)
                    os.waitpid(child, 0)
                    pytest.fail("the child waits for a lock that nobody holds")
                time.sleep(0.002)
            assert 0 == ended[1]
    finally:
        stop.set()
        holder.join()
        provider.close()


IN_THREADS = """
import sys
if sys.argv[2] == "greenlets":
    from gevent import monkey
    monkey.patch_all()
import threading, time
from ezthrottle_provider import Provider
from ezthrottle_provider.scheduling import Caller, State, Limits
from testsupport.sharing.apps import options_of

provider = Provider(**options_of(sys.argv[1], namespace=sys.argv[2]), max_concurrent_total=2)
gate, policy = provider.runtime.gate, provider.runtime.current.policies["GET", "/"]
caller = Caller("acme", "key", True, Limits())
running, most, served = 0, 0, 0

def ask():
    global running, most, served
    for _ in range(5):
        ticket = gate.acquire(gate.clock(), caller, policy)
        provider.runtime.redis.thread.wake()
        if ticket.state is State.WAITING:
            gate.wait_blocking(ticket)
        running, most, served = running + 1, max(most, running + 1), served + (ticket.state is State.GRANTED)
        time.sleep(0.005)
        running -= 1
        gate.release(ticket)

threads = [threading.Thread(target=ask) for _ in range(6)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
provider.close()
print(served, most, provider.runtime.redis.thread.state.alone)
"""


@pytest.mark.parametrize("in_what", ["threads", pytest.param("greenlets", marks=pytest.mark.extended)])
def test_threads_wait_for_leases_too(server: OwnServer, in_what: str) -> None:
    if in_what == "greenlets":
        pytest.importorskip("gevent", reason="gevent is not installed, so its threads are not tried")
    done = subprocess.run(
        [sys.executable, "-c", IN_THREADS, with_long_timeouts(server.url), in_what],
        cwd=ROOT,
        timeout=60.0,
        capture_output=True,
        text=True,
    )
    assert "30 2 False\n" == done.stdout, done.stderr


# -- close ------------------------------------------------------------------------------------------------------------


# This needs its own process, because any other thread may open a file between the two counts.
COUNT_OPEN_FILES = """
import asyncio, gc, os, sys, threading
from ezthrottle_provider import Provider
from testsupport.sharing.apps import options_of, request_once

before = len(os.listdir("/dev/fd"))
provider = Provider(**options_of(sys.argv[1], namespace="open-files"))
asyncio.run(request_once(provider))
print(len(os.listdir("/dev/fd")) > before)

provider.close()
asyncio.run(request_once(provider, "free-0"))
for thread in threading.enumerate():
    if thread.name in ("ezthrottle-sharing", "ezthrottle-monitor"):
        thread.join()
gc.collect()
print(len(os.listdir("/dev/fd")) - before)
"""


def test_close_leaves_no_file_open(server: OwnServer) -> None:
    command = [sys.executable, "-c", COUNT_OPEN_FILES, with_long_timeouts(server.url)]
    done = subprocess.run(command, cwd=ROOT, timeout=60.0, capture_output=True, text=True)
    assert ["True", "0"] == done.stdout.split(), done.stderr


def test_close_releases_leases_reports_charges_and_ends_its_thread(server: OwnServer) -> None:
    threads = set(threading.enumerate())
    provider = Provider(
        **options_of(with_long_timeouts(server.url), namespace=NAMESPACE)
    )  # customer 0 is nobody else's
    asyncio.run(request_once(provider))
    until(lambda: provider.runtime.redis.thread.state.processes)
    asyncio.run(request_once(provider))
    [(_, flow)] = provider.runtime.gate.scheduler.customers()
    assert flow.virtual_service > 0.0
    provider.close()
    assert {} == leases_by_process(server, NAMESPACE, 0), "others need not wait until they end"
    assert float(str(server.ask("HGET", f"ez:{{{NAMESPACE}/default}}:tags", "c/id:capped-0"))) == flow.virtual_service
    asyncio.run(request_once(provider))
    new = {thread.name for thread in threading.enumerate() if thread not in threads}
    assert "ezthrottle-sharing" not in new, "nothing that comes afterwards begins to share again"
    provider.close()


@pytest.mark.extended
def test_graceful_shutdown_releases_slots_to_other_processes(sharing: Workers, server: OwnServer) -> None:
    customer = sharing.customer()
    leaving, *others = sharing.alive
    process = leaving.state()["process"]
    sharing.clients(f"capped-{customer}", 2, workers=[leaving])
    until(lambda: process in leases_by_process(server, NAMESPACE, customer), lambda: sharing.run(0.01))
    sharing.stop()
    sharing.clients(f"capped-{customer}", 6, workers=others, service_us=50_000)
    leaving.end()
    assert process not in leases_by_process(server, NAMESPACE, customer)
    until(lambda: sharing.observer.running(customer) == CAP, lambda: sharing.run(0.01))


@pytest.mark.parametrize("redis_is", [pytest.param("there", marks=pytest.mark.extended), "gone"])
def test_interpreter_exits_with_an_unclosed_provider(server: OwnServer, redis_is: str) -> None:
    url = server.url if redis_is == "there" else "redis://127.0.0.1:1/0"
    code = (
        "import asyncio, sys, time\n"
        "from ezthrottle_provider import Provider\n"
        "from testsupport.sharing.apps import request_once, options_of\n"
        "provider = Provider(**options_of(sys.argv[1]))\n"
        "asyncio.run(request_once(provider))\n"
        "time.sleep(0.1)\n"
        "print('end')\n"
    )
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", code, url], cwd=ROOT, timeout=60.0, capture_output=True, text=True
    )
    assert (0, "end\n") == (done.returncode, done.stdout), done.stderr


@pytest.mark.skipif(not hasattr(os, "register_at_fork"), reason="there is no fork here")
def test_forked_child_uses_updated_limits(server: OwnServer) -> None:
    provider = Provider(**options_of(server.url, namespace=server.fresh_namespace()), max_concurrent_total=8)
    provider.update(max_concurrent_total=3)
    sync_thread = provider.runtime.redis.thread
    assert sync_thread is not None
    sync_thread.before_fork()
    sync_thread.after_fork_in_child()
    assert 3 == sync_thread.state.shares.pool_leases["default"].limit
