"""An invoice has all requests of real servers: through a deploy from 0.8.0, stops, kills, and restarts of Redis."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import httpx
import pytest
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

from ezthrottle_provider import Customer, Provider, WSGIFairQueue
from ezthrottle_provider.inbound.quotas.usage_db import read_usage
from ezthrottle_provider.testing import OwnServer, find_server, redis_sentinel
from testsupport.helpers import until
from testsupport.releases import environment_of, source_of

from .programs import LISTENS, TIMEOUT_S, TODAY, Programs

V080 = "64f175d"
APP = str(Path(__file__).with_name("an_app.py"))
SECRET = "s" * 32
TIERS = {"pro": {"quota": "30/year", "overage": "allow", "overage_price": 0.5}}
PRELOADED = """
import json, os
from ezthrottle_provider import Customer, WSGIFairQueue

def hello(environ, start_response):
    start_response("200 OK", [])
    return [b""]

app = WSGIFairQueue(hello, resolve=lambda key: Customer(key, tier=key), **json.load(open("options.json")))
"""


class Container:
    """A server with a disk of its own."""

    def __init__(self, site: Site, version: Path, disk: str) -> None:
        self.file = site.folder / disk / "usage.db"
        options = json.dumps({**site.options, "usage_db": str(self.file)})
        self.program = site.programs.start(version, APP, options, str(site.folder / "book"))
        until(lambda: self.program.finds(LISTENS))
        self.url = str(self.program.finds(LISTENS))

    def stop(self) -> None:
        self.program.terminate()
        until(lambda: not self.program.runs)

    def kill(self) -> None:
        self.program.process.kill()
        until(lambda: not self.program.runs)


class Site:
    def __init__(self, programs: Programs, folder: Path, server: OwnServer, client: httpx.Client) -> None:
        self.programs = programs
        self.folder = folder
        self.server = server
        self.options = {"redis_url": f"{server.url}?socket_timeout=1", "secret": SECRET, "tiers": TIERS}
        self.served: list[tuple[str, float]] = []  # by which server, and when
        self._client = client

    def start(self, version: Path, disk: str, *, is_writable: bool = True) -> Container:
        if is_writable:
            (self.folder / disk).mkdir(exist_ok=True)
        return Container(self, version, disk)

    def ask(self, url: str, times: int = 1) -> None:
        for _ in range(times):
            assert 200 == self._client.get(url).status_code
            self.served.append((url, time.monotonic()))

    def usage(self, *arguments: str, version: Path = TODAY) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-c", "from ezthrottle_provider.cli import main; main()", "usage", *arguments]
        environment = environment_of(version)
        return subprocess.run(command, cwd=self.folder, env=environment, capture_output=True, text=True, check=True)

    def billed(self, *arguments: str, version: Path = TODAY) -> tuple[int, str]:
        """Return the requests in the report, and its warnings."""
        done = self.usage("--json", *(arguments or ("--redis-url", self.server.url)), version=version)
        return sum(row["requests"] for row in json.loads(done.stdout)), done.stderr


@pytest.fixture
def site(programs: Programs, tmp_path: Path) -> Iterator[Site]:
    server = OwnServer(find_server(), options=[("appendonly", "yes"), ("appendfsync", "everysec")])
    with server, httpx.Client(timeout=TIMEOUT_S, headers={"x-api-key": "pro"}, verify=False) as client:
        yield Site(programs, tmp_path, server, client)


def test_a_deploy_from_0_8_0_a_killed_worker_and_a_restart_of_redis(site: Site) -> None:
    old = [site.start(source_of(V080), disk) for disk in ("volume", "b", "c")]
    balanced = list(old)
    lock = threading.Lock()
    over = threading.Event()

    def traffic() -> None:
        while not over.wait(0.02):
            with lock:
                for container in balanced:
                    site.ask(container.url)

    def serve_some() -> None:
        before = len(site.served)
        until(lambda: len(site.served) > before + 150)

    def replace(leaving: Container, coming: Container) -> None:
        with lock:
            balanced[balanced.index(leaving)] = coming

    client = threading.Thread(target=traffic)
    client.start()
    try:
        # The first has a volume, which old and new share for a while. The last has a disk that cannot be written.
        for container, disk in zip(old, ("volume", "d", "none"), strict=True):
            new = site.start(TODAY, disk, is_writable=disk != "none")
            serve_some()
            assert "0.8.0 or older" in site.billed()[1]
            replace(container, new)
            container.stop()
        for container in old[1:] * 2:
            shutil.copy(container.file, site.folder / "copy.db")
            site.usage("import", "copy.db", "--name", container.file.parent.name, "--redis-url", site.server.url)

        killed = balanced[1]
        replace(killed, site.start(TODAY, "e"))
        killed_at = time.monotonic()
        killed.kill()
        shutil.rmtree(killed.file.parent)

        site.server.kill()
        serve_some()
        site.server.restart()
        serve_some()
    finally:
        over.set()
        client.join()
    for container in balanced:
        container.stop()

    billed, warnings = site.billed()
    last_second = sum(url == killed.url and at > killed_at - 1 for url, at in site.served)
    print(f"served {len(site.served)}, billed {billed}, in the killed worker's last second {last_second}")
    assert "" == warnings
    assert len(site.served) - last_second <= billed <= len(site.served)
    # The control: 0.8.0 still reads the file, and bills that.
    assert 0 < site.billed("--db", "volume/usage.db", version=source_of(V080))[0] < len(site.served) / 2


def test_a_rollback_and_a_second_upgrade_count_once(site: Site, released: Path) -> None:
    site.options["tiers"] = {"pro": {}}
    for version in (released, TODAY, released, TODAY):
        container = site.start(version, "volume")
        site.ask(container.url, 5)
        container.stop()
    assert (20, "") == site.billed()
    assert 20 == site.billed("--db", "volume/usage.db", version=released)[0]


def test_the_report_warns_of_old_containers_that_have_gone_until_a_file_is_imported(site: Site) -> None:
    old = site.start(source_of(V080), "old")
    new = site.start(TODAY, "new")
    site.ask(old.url, 5)
    until(lambda: "running worker" in site.billed()[1])
    site.ask(new.url, 5)
    new.stop()
    old.stop()
    until(lambda: "running worker" not in site.billed()[1])

    assert "Add their usage files" in site.billed()[1]
    site.usage("import", str(old.file), "--name", "old", "--redis-url", site.server.url)
    assert (10, "") == site.billed()


@pytest.mark.parametrize("end", [Container.stop, Container.kill])
def test_an_idle_worker_delivers_what_another_has_left_in_an_outage(site: Site, end) -> None:
    first = site.start(TODAY, "volume")
    site.ask(first.url, 5)
    site.server.kill()
    site.ask(first.url, 5)
    if end is Container.kill:
        until(lambda: [10] == [row.requests for row in read_usage(first.file)])
    end(first)
    site.server.restart()
    assert site.billed()[0] <= 5

    site.start(TODAY, "volume")
    until(lambda: site.billed() == (10, ""))


def test_an_idle_worker_repairs_an_empty_redis_and_the_report_warns(site: Site, own_server: OwnServer) -> None:
    site.server = own_server
    site.options["redis_url"] = own_server.url
    site.ask(site.start(TODAY, "none", is_writable=False).url, 5)
    until(lambda: site.billed()[0] == 5 and '"is_asleep":true' in str(own_server.ask("HVALS", "ez:{default}:status")))

    own_server.restart()
    until(lambda: site.billed()[0] == 5)
    assert "Redis has lost usage" in site.billed()[1]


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


def test_a_failover_to_a_replica_that_lags_loses_nothing_of_a_running_worker(site: Site) -> None:
    def app(environ, start_response):
        start_response("200 OK", [])
        return [b""]

    def serve() -> None:
        environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_X_API_KEY": "acme", "REMOTE_ADDR": "192.0.2.1"}
        queue(environ, lambda *arguments: None).close()

    with redis_sentinel() as group:
        quick = {"socket_timeout": 1, "socket_connect_timeout": 1, "retry": Retry(NoBackoff(), 0)}
        sentinel = Sentinel(group.addresses, sentinel_kwargs=quick, **quick)
        options = {"secret": SECRET, "resolve": Customer, "usage_db": str(site.folder / "own.db")}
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
            until(lambda: site.billed("--redis-url", group.primary.url)[0] == 2)
            assert 1 == site.billed("--redis-url", group.replica.url)[0]

            group.fail_over()
            until(lambda: site.billed("--redis-url", group.replica.url)[0] == 2)
            assert "Redis has lost usage" in site.billed("--redis-url", group.replica.url)[1]
