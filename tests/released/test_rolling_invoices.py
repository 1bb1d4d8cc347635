"""An invoice has all requests of real servers, and so has the quota: through deploys, kills, and restarts of Redis."""

import json
import sqlite3
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

from ezthrottle_provider import Customer, Provider, WSGIFairQueue
from testsupport.helpers import until
from testsupport.inbound.usage_rows import read_file
from testsupport.redis_servers import OwnServer, redis_sentinel
from testsupport.releases import BEFORE_LEDGER, LATEST, source_of

from .containers import Container, Site
from .programs import TODAY

PRELOADED = """
import json, os
from ezthrottle_provider import Customer, WSGIFairQueue

def hello(environ, start_response):
    start_response("200 OK", [])
    return [b""]

app = WSGIFairQueue(hello, resolve=lambda key: Customer(key, tier=key), **json.load(open("options.json")))
"""


class Balancer:
    """Sends requests to each of its containers in turn."""

    def __init__(self, site: Site, containers: list[Container]) -> None:
        self.containers = containers
        self._site = site
        self._lock = threading.Lock()

    @contextmanager
    def running(self) -> Iterator[None]:
        over = threading.Event()

        def send() -> None:
            while not over.wait(0.02):
                with self._lock:
                    for container in self.containers:
                        self._site.ask(container.url)

        with ThreadPoolExecutor(1) as pool:
            sending = pool.submit(send)
            try:
                yield
            finally:
                over.set()
                sending.result()

    def serve_some(self) -> None:
        before = len(self._site.served)
        until(lambda: len(self._site.served) > before + 100)

    def replace(self, leaving: Container, coming: Container, end: Callable[[Container], None] = Container.stop) -> None:
        """Let both serve for a while."""
        with self._lock:
            self.containers.append(coming)
        self.serve_some()
        with self._lock:
            self.containers.remove(leaving)
        end(leaving)


def deploy(site: Site, released: Path, *disks: tuple[str, str], to_redis: bool = False) -> Container:
    """For each pair of disks, replace an old container with a new one, under traffic. Return a new one."""
    redis_url = site.options.pop("redis_url") if to_redis else None
    old = [site.start(released, disk) for disk, _ in disks]
    site.options |= {"redis_url": redis_url} if to_redis else {}

    balancer = Balancer(site, list(old))
    with balancer.running():
        balancer.serve_some()
        for container, (_, disk) in zip(old, disks, strict=True):
            balancer.replace(container, site.start(TODAY, disk))
    return balancer.containers[0]


def requests_in(file: Path) -> int:
    return sum(row.requests for row in read_file(file))


def test_a_deploy_on_one_file_counts_each_request_once(site: Site, released: Path) -> None:
    del site.options["redis_url"]
    new = deploy(site, released, ("volume", "volume"), ("volume", "volume"))
    assert len(site.served) + 1 == site.ask(new.url)
    assert (len(site.served), "") == site.billed("--db", "volume/usage.db")
    assert len(site.served) == site.billed("--db", "volume/usage.db", version=released)[0]


@pytest.mark.parametrize("lock", ["BEGIN", "BEGIN IMMEDIATE", "BEGIN EXCLUSIVE"])
def test_a_new_worker_serves_while_an_old_one_locks_the_file(site: Site, released: Path, lock: str) -> None:
    del site.options["redis_url"]
    old = site.start(released, "volume")
    site.ask(old.url, 5)
    old.stop()

    with closing(sqlite3.connect(old.file, isolation_level=None)) as db:
        db.executescript(f"{lock}; SELECT * FROM ezthrottle_usage")
        new = site.start(TODAY, "volume")
        site.ask(new.url, 3)
    until(lambda: requests_in(old.file) == 8)
    until(lambda: site.ask(new.url) == len(site.served))


def test_a_deploy_on_one_redis_counts_each_request_once(site: Site, released: Path) -> None:
    new = deploy(site, released, ("volume", "volume"), ("discarded", "fresh"))
    assert len(site.served) + 1 == site.ask(new.url)
    assert (len(site.served), "") == site.billed()
    assert len(site.served) == site.billed(version=released)[0]


def test_without_usage_db_the_counts_and_the_usage_go_on(site: Site, released: Path) -> None:
    old = site.start(released)
    new = site.start(TODAY)
    for _ in range(20):
        site.ask(old.url)
        site.ask(new.url)
    old.stop()
    assert 41 == site.ask(new.url)
    assert (41, "") == site.billed()


def test_a_deploy_that_also_moves_to_redis_counts_each_request_once(site: Site, released: Path) -> None:
    new = deploy(site, released, ("a", "a"), ("b", "b"), to_redis=True)
    until(lambda: site.billed() == (len(site.served), ""))
    assert len(site.served) + 1 == site.ask(new.url)


@pytest.mark.parametrize("commit", [BEFORE_LEDGER, LATEST])
def test_a_new_worker_delivers_what_an_old_one_has_left_in_an_outage(site: Site, commit: str) -> None:
    released = source_of(commit)
    old = site.start(released, "volume")
    site.ask(old.url, 5)
    until(lambda: site.billed()[0] == 5)
    site.server.kill()
    site.ask(old.url, 4)
    old.stop()
    # What is served without Redis belongs to no batch.
    redis_url = site.options.pop("redis_url")
    alone = site.start(released, "volume")
    site.ask(alone.url, 3)
    alone.stop()

    site.server.restart()
    site.options["redis_url"] = redis_url
    new = site.start(TODAY, "volume")
    until(lambda: site.billed() == (12, ""))
    assert 13 == site.ask(new.url)


def test_a_killed_worker_and_a_restart_of_redis_lose_nothing(site: Site) -> None:
    first, second = (site.start(TODAY, disk, is_writable=disk != "none") for disk in ("a", "none"))
    balancer = Balancer(site, [first, second])
    with balancer.running():
        balancer.replace(first, site.start(TODAY, "b"), Container.kill)
        site.server.kill()
        balancer.serve_some()
        site.server.restart()
        balancer.serve_some()
    for container in balancer.containers:
        container.stop()
    assert (len(site.served), "") == site.billed()


def test_a_rollback_and_a_second_upgrade_count_once(site: Site, released: Path) -> None:
    for version in (released, TODAY, released, TODAY):
        container = site.start(version, "volume")
        used = site.ask(container.url, 5)
        container.stop()
    assert (20, (20, "")) == (used, site.billed())


@pytest.mark.parametrize("end", [Container.stop, Container.kill])
def test_an_idle_worker_delivers_what_another_has_left_in_an_outage(site: Site, end) -> None:
    first = site.start(TODAY, "volume")
    site.ask(first.url, 5)
    site.server.kill()
    site.ask(first.url)
    if end is Container.kill:
        until(lambda: any(first.file.parent.glob("usage.db-unsent-*/*.json")))
    end(first)
    site.server.restart()
    assert 5 == site.billed()[0]

    site.start(TODAY, "volume")
    until(lambda: site.billed() == (6, ""))


def test_an_empty_redis_gets_the_count_back_and_the_report_warns(site: Site, own_server: OwnServer) -> None:
    site.server = own_server
    site.options["redis_url"] = own_server.url
    container = site.start(TODAY)
    site.ask(container.url, 5)

    own_server.restart()
    assert 6 == site.ask(container.url)
    until(lambda: "Redis has lost usage" in site.billed()[1])


def test_forked_workers_that_are_replaced_share_one_file(site: Site) -> None:
    (site.folder / "preloaded.py").write_text(PRELOADED)
    (site.folder / "options.json").write_text(json.dumps({**site.options, "usage_db": "usage.db"}))
    options = "--preload --workers 3 --max-requests 9 --bind 127.0.0.1:0 --pythonpath . preloaded:app"
    server = site.programs.start(TODAY, "-m", "gunicorn", *options.split())
    until(lambda: server.finds(r"Listening at: (\S+)"))
    site.ask(str(server.finds(r"Listening at: (\S+)")), 60)
    server.terminate()
    until(lambda: not server.runs)
    assert (60, "") == site.billed()


def test_the_report_warns_after_a_failover_to_a_replica_that_lags(site: Site) -> None:
    def app(environ, start_response):
        start_response("200 OK", [])
        return [b""]

    def serve() -> None:
        environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_X_API_KEY": "acme", "REMOTE_ADDR": "192.0.2.1"}
        queue(environ, lambda *arguments: None).close()

    with redis_sentinel() as group:
        quick = {"socket_timeout": 1, "socket_connect_timeout": 1, "retry": Retry(NoBackoff(), 0)}
        sentinel = Sentinel(group.addresses, sentinel_kwargs=quick, **quick)
        options = {"secret": site.options["secret"], "resolve": Customer, "usage_db": str(site.folder / "own.db")}
        with (
            closing(sentinel.sentinels[0]),
            closing(sentinel.master_for(group.service)) as master,
            closing(Provider(redis=master, **options)) as provider,
        ):
            queue = WSGIFairQueue(app, provider=provider)
            serve()
            until(lambda: site.billed("--redis-url", group.replica.url)[0] == 1)

            # With a wrong password, the replica gets nothing more.
            group.replica.ask("CONFIG", "SET", "masteruser", "nobody", "masterauth", "wrong")
            group.primary.ask("CLIENT", "KILL", "TYPE", "replica")
            serve()
            # The Sentinel promotes no replica that has been cut off for seconds, so there is no time for a command.
            [day, *_] = group.replica.ask("KEYS", "*:usage:20??-??")
            until(lambda: group.primary.ask("HVALS", day) != group.replica.ask("HVALS", day))

            group.fail_over()
            serve()
            until(lambda: "Redis has lost usage" in site.billed("--redis-url", group.replica.url)[1])
            until(lambda: site.billed("--redis-url", group.replica.url)[0] == 2)
