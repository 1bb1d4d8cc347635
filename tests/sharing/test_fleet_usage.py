"""The fleet's report has each request once, whatever happens to replies, workers, files and Redis, or says so.

The workers here are writers without threads: a test makes each flush and each round trip itself.
"""

from __future__ import annotations

import json
import shutil
import sqlite3
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from ezthrottle_provider.inbound.quotas import usage_db, usage_outbox
from ezthrottle_provider.inbound.quotas.usage_db import UsageWriter, read_usage
from ezthrottle_provider.sharing import fleet_usage
from ezthrottle_provider.sharing.connection.client import RedisClient
from ezthrottle_provider.sharing.connection.errors import RedisUnavailableError
from ezthrottle_provider.sharing.connection.key_names import KeyNames
from ezthrottle_provider.sharing.exchange import usage_batches
from ezthrottle_provider.testing import FakeClock, OwnServer, find_server

MONTH = time.strftime("%Y-%m", time.gmtime())
LOST = "Redis has lost usage"
# The file of the oldest release, which has no table of tokens.
OLD_FILE = """CREATE TABLE IF NOT EXISTS ezthrottle_usage (month TEXT NOT NULL, customer TEXT NOT NULL,
    tier TEXT NOT NULL, requests INTEGER NOT NULL, over_quota INTEGER NOT NULL,
    PRIMARY KEY (month, customer, tier)) WITHOUT ROWID"""
OLD_WRITE = """INSERT INTO ezthrottle_usage VALUES (?, ?, 'pro', ?, 0) ON CONFLICT (month, customer, tier) DO UPDATE
    SET requests = requests + excluded.requests, over_quota = over_quota + excluded.over_quota"""


class Worker(UsageWriter):
    def start(self):
        """The test flushes."""

    def serve(self, number=1, customer="id:acme", **options):
        self.count_request(customer, "pro", number=number, **options)
        return self


class LostReplies:
    """A connection that breaks after Redis has run the calls."""

    def __init__(self, client):
        self._client = client

    def call(self, calls):
        self._client.call(calls)
        raise RedisUnavailableError("timeout")


class Fleet:
    def __init__(self, server, stack):
        self.server = server
        self.names = KeyNames(server.fresh_namespace())
        self.client = stack.enter_context(closing(RedisClient(server.url, None, names=self.names, timeout_s=20)))
        self.clock = FakeClock(time.time() - 5)
        self.config = (
            f'[inbound]\nredis_url = "{server.url}"\nnamespace = "{self.names.namespace}"\nusage_db = "usage.db"\n'
            'tiers.pro = {quota = "1/month", overage = "allow", overage_price = 0.1}\n'
        )
        Path("ezthrottle.toml").write_text(self.config)

    def worker(self, path="elsewhere.db"):
        worker = Worker(path, clock=self.clock)
        worker.share(self.names.namespace, lambda: None)
        worker.flush()
        return worker

    def send(self, worker):
        worker.make_batches()
        while worker.batches.has_message:
            fleet_usage.send_batches(self.client, self.names, worker.batches)

    def send_without_reply(self, worker):
        worker.make_batches()
        with suppress(RedisUnavailableError):
            fleet_usage.send_batches(LostReplies(self.client), self.names, worker.batches)

    def snapshot(self, month=MONTH):
        """Return a function that takes Redis back to the present state of a month."""
        key = self.names.key("usage:" + month)
        words = self.server.ask("HGETALL", key)

        def restore():
            self.server.ask("DEL", key)
            if words:
                self.server.ask("HSET", key, *words)

        return restore

    def billed(self, *options):
        """Return the requests in the report, and its warnings."""
        result = run("usage", "--json", *options)
        assert 0 == result.exit_code, result.output
        return sum(row["requests"] for row in json.loads(result.stdout)), result.stderr


def run(*arguments):
    return CliRunner().invoke(main, arguments)


def write_as_old_release(path, requests, customer="id:acme", month=MONTH):
    with closing(sqlite3.connect(path)) as db, db:
        db.execute(OLD_FILE)
        db.execute(OLD_WRITE, (month, customer, requests))


@pytest.fixture(scope="module")
def durable():
    with OwnServer(find_server(), options=[("appendonly", "yes")]) as server:
        yield server


@pytest.fixture
def fleet_on(tmp_path, monkeypatch, patient_sync):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("ezthrottle_provider.cli.forget._PROPAGATION_S", 0.0)
    with ExitStack() as stack:
        yield lambda server: Fleet(server, stack)


@pytest.fixture
def fleet(fleet_on, durable):
    return fleet_on(durable)


def test_the_report_adds_up_all_columns_of_all_workers(fleet):
    for path in ("usage.db", "b.db", "no/such/folder.db"):
        worker = fleet.worker(path).serve(2).serve(2, over_quota=True).serve(0, tokens=7)
        fleet.send(worker)
        worker.serve(-1, over_quota=True).flush()
        fleet.send(worker)

    result = run("usage", "--csv")
    assert ([f"{MONTH},id:acme,pro,9,3,0.3,21"], "") == (result.stdout.splitlines()[1:], result.stderr)


def test_control_one_file_has_a_part_and_says_so(fleet):
    for path in ("usage.db", "b.db"):
        fleet.worker(path).serve(3).flush()

    def is_told(*options):
        requests, warnings = fleet.billed(*options)
        return requests == 3 and "only a part" in warnings

    assert is_told("--db", "usage.db")
    Path("ezthrottle.toml").write_text(fleet.config.replace(fleet.server.url, "env:NOT_SET"))
    assert is_told()
    # The app passes its own client.
    Path("ezthrottle.toml").write_text('[inbound]\nusage_db = "usage.db"\n')
    assert is_told()


def test_a_redis_that_cannot_be_reached_fails_the_command(fleet, closed_url):
    fleet.worker("usage.db").serve().flush()
    result = run("usage", "--csv", "--redis-url", closed_url)
    assert (2, "") == (result.exit_code, result.stdout)


def test_namespaces_keep_apps_apart(fleet):
    fleet.send(fleet.worker().serve(3))
    assert (0, "") == fleet.billed("--namespace", "other")
    Path("ezthrottle.toml").unlink()
    assert (3, "") == fleet.billed("--redis-url", fleet.server.url, "--namespace", fleet.names.namespace)


def test_a_redis_without_persistence_gets_a_warning(fleet_on, server):
    assert "appendonly yes" in fleet_on(server).billed()[1]


@pytest.mark.slow
def test_the_report_works_on_a_cluster(fleet_on, store_cluster):
    fleet = fleet_on(store_cluster)
    fleet.send(fleet.worker().serve(3).serve(4, "id:other"))
    assert 0 == run("forget", "other").exit_code
    assert 3 == fleet.billed()[0]


def test_a_lost_reply_counts_once(fleet):
    worker = fleet.worker().serve(3)
    fleet.send_without_reply(worker)
    fleet.send(worker.serve(4))
    assert (7, "") == fleet.billed()


def test_control_a_lost_reply_counts_twice_in_a_new_batch(fleet):
    fleet.send_without_reply(fleet.worker("a.db").serve(3))
    fleet.send(fleet.worker("b.db").serve(3))
    assert (6, "") == fleet.billed()


@pytest.mark.parametrize("deliver", ["worker", "import"])
def test_the_file_delivers_what_a_worker_has_left_in_an_outage(fleet, monkeypatch, deliver):
    monkeypatch.setattr(usage_db, "MAX_UNCONFIRMED", 3)
    monkeypatch.setattr(usage_outbox, "_MAX_TAKEN", 2)
    killed = fleet.worker("usage.db").serve()
    fleet.send_without_reply(killed)
    for _ in range(9):
        killed.serve().flush()
    requests, warnings = fleet.billed()
    assert (3, 1, True) == (killed.batches.backlog, requests, "usage.db has usage that Redis lacks" in warnings)

    monkeypatch.setattr(usage_outbox, "_MAX_TAKEN", 200)
    for _ in range(2):
        if deliver == "worker":
            fleet.send(fleet.worker("usage.db"))
        else:
            assert 0 == run("usage", "import", "usage.db", "--name", "web").exit_code
    assert (10, "") == fleet.billed()


@pytest.mark.parametrize(("kept", "requests"), [(100, 7), (1, 5)])
def test_a_worker_sends_again_what_redis_has_lost_as_far_as_it_can(fleet, monkeypatch, kept, requests):
    monkeypatch.setattr(usage_batches, "_MAX_CONFIRMED", kept)
    worker = fleet.worker()
    fleet.send(worker.serve(1))
    go_back = fleet.snapshot()
    fleet.send(worker.serve(2))
    fleet.send(worker.serve(4))
    go_back()

    worker.batches.check_again()
    fleet.send(worker)
    billed, warnings = fleet.billed()
    assert (requests, True) == (billed, LOST in warnings)
    assert (0, "") == fleet.billed("--month", time.strftime("%Y-%m", time.gmtime(time.time() - 40 * 86_400)))


def test_a_file_shows_a_loss_that_no_running_worker_knows_of(fleet):
    go_back = fleet.snapshot()
    ended = fleet.worker("usage.db").serve(3)
    fleet.send(ended)
    ended.flush()
    go_back()
    assert LOST in fleet.billed()[1]

    fleet.send(fleet.worker("usage.db"))
    Path("usage.db").unlink()
    assert LOST in fleet.billed()[1]
    assert LOST in fleet.billed("--month", "2020-01")[1]


def test_rows_of_released_versions_count_once_before_beside_and_after_new_workers(fleet):
    write_as_old_release("usage.db", 1, month="2020-01")
    assert "only a part" in fleet.billed()[1]

    workers = [fleet.worker("usage.db"), fleet.worker("usage.db")]
    for _ in range(2):
        write_as_old_release("usage.db", 10)
        for worker in workers:
            worker.serve(100).flush()
            fleet.send(worker)
    without_redis = Worker("usage.db", clock=fleet.clock)
    without_redis.serve(1_000, tokens=5).flush()
    fleet.send(fleet.worker("usage.db"))

    assert (1_421, "") == fleet.billed()
    assert run("usage", "--db", "usage.db", "--csv").stdout == run("usage", "--csv").stdout


def test_a_file_and_its_copies_are_imported_once(fleet):
    def add(path, name):
        return run("usage", "import", path, "--name", name).stdout

    write_as_old_release("web.db", 30)
    for copy in ("first.db", "second.db", "twin.db"):
        shutil.copy("web.db", copy)
    assert "first.db: 30 requests added\n" == add("first.db", "web")
    assert all("no requests" in add(*again) for again in [("first.db", "other"), ("second.db", "web")])

    write_as_old_release("web.db", 5)
    assert "web.db: 5 requests added\n" == add("web.db", "web")
    fleet.send(fleet.worker("web.db"))
    assert (35, "") == fleet.billed()

    # Another container may have served just the same.
    add("twin.db", "twin")
    assert (65, "") == fleet.billed()


def test_import_leaves_a_file_of_another_program_alone(fleet):
    Path("other.db").touch()
    assert 2 == run("usage", "import", "other.db", "--name", "web").exit_code
    assert b"" == Path("other.db").read_bytes()


@pytest.mark.parametrize("name", ["acme", 'a"[*]\\é'])
def test_a_forgotten_customer_does_not_come_back(fleet, name):
    account = "id:" + name
    for path in ("old.db", "imported.db", "later.db"):
        write_as_old_release(path, 5, account)
    run("usage", "import", "imported.db", "--name", "web")
    fleet.send(fleet.worker().serve(3, account).serve(1, account + "2"))
    for path in ("cut off.db", "usage.db"):
        fleet.worker(path).serve(7, account).flush()

    assert 0 == run("forget", name).exit_code
    for path in ("cut off.db", "usage.db", "old.db"):
        fleet.send(fleet.worker(path))
    run("usage", "import", "later.db", "--name", "later")
    assert (1, "") == fleet.billed()
    assert b"id:a" not in Path("usage.db").read_bytes()

    fleet.clock.advance(3_600)
    fleet.send(fleet.worker().serve(2, account))
    assert (3, "") == fleet.billed()


def test_redis_keeps_one_row_for_a_customer_and_all_keys_expire(fleet):
    for _ in range(20):
        worker = fleet.worker("no/file.db")
        for customer in range(50):
            worker.serve(1, f"id:{customer}")
        fleet.send(worker)
    run("forget", "nobody")

    assert 50 + 20 == fleet.server.ask("HLEN", fleet.names.key("usage:" + MONTH))
    keys = fleet.server.ask("KEYS", fleet.names.key("usage:*"))
    assert [400] * 3 == [round(fleet.server.ask("TTL", key) / 86_400) for key in keys]
    assert "400 days" in fleet.billed("--month", "2020-01")[1]


def test_many_customers_take_many_small_calls(fleet):
    worker = fleet.worker()
    for customer in range(3_000):
        worker.serve(1, f"id:{customer}")
    worker.make_batches()
    assert [250] * 4 == [len(batch.rows) for batch, _ in worker.batches.build_message().batches]
    fleet.send(worker)
    assert (3_000, "") == fleet.billed()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 40))])
@pytest.mark.parametrize("loses_data", [False, True])
def test_any_order_of_events_on_one_file_counts_each_request_once(fleet, monkeypatch, seed, loses_data):
    monkeypatch.setattr(usage_db, "MAX_UNCONFIRMED", 4)
    random = Random(seed)
    workers = [fleet.worker("usage.db") for _ in range(3)]
    served = Counter()
    go_back = fleet.snapshot()
    for step in range(120):
        at = random.randrange(len(workers))
        customer = f"id:{step}"
        served[customer] += 1
        if random.random() < 0.2:
            write_as_old_release("usage.db", 1, customer)
        else:
            workers[at].serve(1, customer)

        fleet.clock.advance(random.random())
        random.choice([fleet.send, fleet.send_without_reply, Worker.flush, Worker.make_batches])(workers[at])
        if random.random() < 0.1:
            workers[at].flush()
            workers[at] = fleet.worker("usage.db")
        if loses_data and step == 40:
            go_back = fleet.snapshot()
        if loses_data and step == 80:
            go_back()

    for worker in workers:
        worker.flush()
        worker.batches.check_again()
        fleet.send(worker)
    fleet.send(fleet.worker("usage.db"))

    billed = Counter({row.customer: row.requests for row in fleet_usage.read_rows(fleet.client, fleet.names, None)})
    assert served == {row.customer: row.requests for row in read_usage("usage.db")}
    assert billed <= served
    assert served == billed or (loses_data and LOST in fleet.billed()[1])
