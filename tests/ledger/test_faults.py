"""A store that fails neither fails a request nor delays it for long, and later has exactly what was served."""

import asyncio
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
import trio

from ezthrottle_provider import ASGIFairQueue, Customer, Provider, WSGIFairQueue
from ezthrottle_provider.ledger.errors import StoreError
from testsupport.helpers import ROOT, until
from testsupport.inbound.asgi_calls import Exchange, hello
from testsupport.inbound.usage_rows import read_file, usage_of
from testsupport.redis_servers import Proxy

pytestmark = [pytest.mark.slow, pytest.mark.outage]


def answer(environ, start_response):
    start_response("200 OK", [])
    return [b""]


class Worker:
    def __init__(self, quota="10/year", **options):
        self.provider = Provider(resolve=Customer, tiers={"default": {"quota": quota}}, secret="s" * 32, **options)
        self.longest_s = 0.0

    def get(self, count=1, key="acme", *, is_async=False):
        """Return how many of the requests are served. Those in an event loop are sent at once."""
        statuses = asyncio.run(self._get_async(count, key)) if is_async else [self._get(key) for _ in range(count)]
        assert set(statuses) <= {200, 429}
        return statuses.count(200)

    def _get(self, key):
        started = []
        environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_X_API_KEY": key, "REMOTE_ADDR": "192.0.2.1"}
        with self._timed():
            body = WSGIFairQueue(answer, provider=self.provider)(environ, lambda status, _: started.append(status))
            getattr(body, "close", lambda: None)()
        return int(started[0][:3])

    async def _get_async(self, count, key):
        queue = ASGIFairQueue(hello, provider=self.provider)
        with self._timed():
            exchanges = await asyncio.gather(*(Exchange(key=key.encode()).through(queue) for _ in range(count)))
        return [exchange.status for exchange in exchanges]

    @contextmanager
    def _timed(self):
        began = time.monotonic()
        yield
        self.longest_s = max(self.longest_s, time.monotonic() - began)

    def stored(self):
        """Return the count and the usage of acme, once the store can be used."""
        quotas = self.provider.runtime.accounting.quotas
        found = []

        def read():
            with suppress(StoreError):
                quotas.ledger.flush()
                rows = [row.requests for row in usage_of(quotas) if row.customer == "id:acme"]
                found.append((self.provider.usage("acme")[0].used, sum(rows)))

        until(lambda: found, meanwhile=read)
        return found[0]


@pytest.fixture
def workers():
    with ExitStack() as stack:

        def start(*arguments, **options):
            worker = Worker(*arguments, **options)
            stack.callback(worker.provider.close)
            return worker

        yield start


@pytest.fixture
def proxy(own_server):
    with Proxy(*own_server.address) as proxy:
        proxy.url = "redis://{}:{}".format(*proxy.address)
        yield proxy


@pytest.fixture(params=["refused", "black hole", "slow", "frozen", "full", "locked file"])
def fault(request, tmp_path):
    """The options of a worker, and the functions that begin and end the fault."""
    options = {"usage_db": str(tmp_path / "usage.db")}
    if request.param == "locked file":
        with closing(sqlite3.connect(options["usage_db"], isolation_level=None)) as other:
            yield options, lambda: other.execute("BEGIN IMMEDIATE"), lambda: other.execute("COMMIT")
        return

    server, proxy = request.getfixturevalue("own_server"), request.getfixturevalue("proxy")
    begin, end = {
        "refused": (proxy.refuse, proxy.pass_through),
        "black hole": (proxy.black_hole, proxy.pass_through),
        # Redis applies the step, and its reply comes too late.
        "slow": (lambda: setattr(proxy, "latency_s", 2.0), lambda: setattr(proxy, "latency_s", 0.0)),
        "frozen": (server.pause, server.resume),
        "full": (
            lambda: server.ask("CONFIG", "SET", "maxmemory", "1"),
            lambda: server.ask("CONFIG", "SET", "maxmemory", "0"),
        ),
    }[request.param]
    yield options | {"redis_url": proxy.url}, begin, end


@pytest.mark.parametrize("is_async", [False, True], ids=["threads", "event loop"])
def test_a_worker_goes_on_from_its_last_count_and_adds_the_rest_once(workers, fault, is_async):
    options, begin, end = fault
    worker = workers(**options)
    assert 4 == worker.get(4, is_async=is_async)
    assert (4, 4) == worker.stored()

    begin()
    assert 6 == worker.get(9, is_async=is_async)
    end()

    assert (10, 10) == worker.stored()
    assert 0 == worker.get(1)


@pytest.mark.timed
@pytest.mark.extended
@pytest.mark.parametrize("is_async", [False, True], ids=["threads", "event loop"])
def test_no_request_waits_for_more_than_half_a_second(workers, fault, is_async):
    options, begin, end = fault
    worker = workers(**options)
    worker.get(is_async=is_async)
    worker.longest_s = 0.0
    begin()
    worker.get(20, is_async=is_async)
    end()
    assert worker.longest_s < 0.5


def test_on_trio_it_does_so_too(workers, proxy):
    worker = workers(redis_url=proxy.url)
    queue = ASGIFairQueue(hello, provider=worker.provider)

    async def served(count):
        statuses = []

        async def send(message):
            statuses.append(message.get("status"))

        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(queue, Exchange(key=b"acme").scope, trio.sleep_forever, send)
        return statuses.count(200)

    assert 4 == trio.run(served, 4)
    assert (4, 4) == worker.stored()
    proxy.black_hole()
    assert 6 == trio.run(served, 9)
    proxy.pass_through()
    assert (10, 10) == worker.stored()


def test_what_a_worker_could_not_send_before_its_end_is_sent_by_the_next(workers, proxy, tmp_path):
    options = {"redis_url": proxy.url, "usage_db": str(tmp_path / "usage.db")}
    first = workers(**options)
    first.get(2)
    proxy.refuse()
    assert 3 == first.get(3)
    first.provider.close()

    proxy.pass_through()
    assert (5, 5) == workers(**options).stored()


@pytest.mark.usefixtures("patient_sync")
def test_a_count_that_redis_has_lost_is_restored_by_a_worker_that_has_seen_it(workers, own_server):
    worker = workers(redis_url=own_server.url)
    worker.get(7)
    own_server.restart()
    assert 3 == worker.get(9)


def test_a_report_waits_longer_for_redis_than_a_request(workers, proxy, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.sharing.connect._PATIENCE_S", 20.0)
    worker = workers(redis_url=proxy.url)
    worker.get(3)
    assert (3, 3) == worker.stored()

    store = worker.provider.runtime.accounting.quotas.ledger.store
    proxy.latency_s = 0.5
    with store.history() as history:
        customers, _ = history.survey(history.months())
    assert ["id:acme"] == list(customers)


@pytest.mark.usefixtures("patient_sync")
@pytest.mark.parametrize(("quota", "most"), [("1/year", 20), (None, 20), ("1000/year", None)])
def test_only_a_request_that_may_be_served_under_a_quota_asks_redis(
    workers, own_server, tmp_path, monkeypatch, quota, most
):
    worker = workers(quota, redis_url=own_server.url, usage_db=str(tmp_path / "usage.db"))
    worker.get()
    ledger = worker.provider.runtime.accounting.quotas.ledger
    ledger.flush()
    pipeline = ledger.store._pipeline
    steps = []
    monkeypatch.setattr(pipeline, "send", lambda *arguments, send=pipeline.send: steps.append(1) or send(*arguments))

    worker.get(200)
    assert len(steps) == 200 if most is None else len(steps) <= most


FULL_DISK = """
import resource, signal, sys
from tests.ledger.test_faults import Worker

signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
worker = Worker("300/year", usage_db=sys.argv[1])
served = worker.get(5)
limits = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (1, limits[1]))
served += worker.get(400)
resource.setrlimit(resource.RLIMIT_FSIZE, limits)
print(served, *worker.stored())
"""


def test_a_full_disk_fails_no_request_and_loses_no_count(tmp_path):
    command = [sys.executable, "-c", FULL_DISK, tmp_path / "usage.db"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)

    assert "300 300 300\n" == done.stdout
    assert 1 == done.stderr.count("so this worker applies quotas and limits by itself")


def missing_folder(path):
    path.parent.rmdir()
    return path.parent.mkdir


def not_a_database(path):
    path.write_bytes(b"no database, but long enough that it might be one " * 100)
    return path.unlink


@pytest.mark.parametrize("spoil", [missing_folder, not_a_database])
def test_a_file_that_is_repaired_gets_all_that_was_served(workers, tmp_path, caplog, spoil):
    path = tmp_path / "folder" / "usage.db"
    path.parent.mkdir()
    repair = spoil(path)
    worker = workers(usage_db=str(path))
    assert 10 == worker.get(12)

    repair()
    assert (10, 10) == worker.stored()
    assert [10] == [row.requests for row in read_file(path)]
    assert 2 == sum(str(path) in message for message in caplog.messages)
