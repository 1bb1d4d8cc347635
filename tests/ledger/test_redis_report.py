"""The report from Redis has each request of each worker once, or says that it is only a part."""

import time
from pathlib import Path

import pytest

from ezthrottle_provider.ledger.ledger import Ledger
from testsupport.inbound.usage_rows import without_source

from .reporting import LAST_MONTH, MONTH, durable, fleet, fleet_on, run, serve, serve_as_release, serve_from_file

__all__ = ["durable", "fleet", "fleet_on"]

LOST = "Redis has lost usage"


def test_the_report_adds_up_all_columns_of_all_workers_and_files(fleet):
    for _ in range(2):
        serve(fleet.worker(), 3, tokens=7)
    serve_from_file("usage.db", 3, tokens=7)
    fleet.worker("usage.db")

    result = run("usage", "--csv")
    assert ([f"{MONTH},id:acme,pro,9,8,0.8,21"], "") == (result.stdout.splitlines()[1:], without_source(result.stderr))


def test_the_report_of_a_file_says_that_it_is_a_part(fleet):
    serve_from_file("usage.db", 3)

    def is_told(*options):
        requests, warnings = fleet.billed(*options)
        return requests == 3 and "is incomplete" in warnings

    assert is_told("--db", "usage.db")
    Path("ezthrottle.toml").write_text(fleet.config.replace(fleet.server.url, "env:NOT_SET"))
    assert is_told()


def test_a_file_that_has_moved_to_redis_is_a_part_until_an_operator_accepts_that(fleet):
    serve_from_file("usage.db", 3)
    serve(fleet.worker("usage.db"), 4)
    Path("ezthrottle.toml").write_text('[inbound]\nusage_db = "usage.db"\n')
    serve_from_file("usage.db", 1)
    assert "the app has gone on in the namespace" in fleet.billed()[1]

    assert 0 == run("usage", "accept").exit_code
    assert (4, "") == fleet.billed()


def test_the_report_warns_of_a_file_until_it_is_imported(fleet):
    for requests in (3, 6):
        serve_from_file("usage.db", 3)
        assert "usage.db has usage that this store lacks" in fleet.billed()[1]
        run("usage", "import", "usage.db")
        assert (requests, "") == fleet.billed()


def test_a_file_without_usage_gets_no_warning(fleet):
    serve_from_file("usage.db", 0)
    assert (0, "") == fleet.billed()


def test_the_report_warns_of_a_month_whose_old_workers_have_sent_no_file(fleet):
    serve(fleet.worker(), 1)
    fleet.server.ask("HSET", fleet.names.key("usage:" + MONTH), "old_workers", "1")
    assert "Add their usage files" in fleet.billed()[1]

    serve_as_release("old.db", 2)
    run("usage", "import", "old.db")
    assert (3, "") == fleet.billed()


def test_a_redis_that_cannot_be_reached_fails_the_command(fleet, closed_url):
    serve_from_file("usage.db", 1)
    result = run("usage", "--csv", "--redis-url", closed_url.replace("http", "redis"))
    assert (2, "") == (result.exit_code, result.stdout)


def test_namespaces_keep_apps_apart(fleet):
    serve(fleet.worker(), 3)
    assert (0, "") == fleet.billed("--namespace", "other")
    Path("ezthrottle.toml").unlink()
    assert (3, "") == fleet.billed("--redis-url", fleet.server.url, "--namespace", fleet.names.namespace)


def test_a_redis_without_persistence_gets_a_warning_and_no_error(fleet_on, store_server):
    fleet_on(store_server)
    result = run("usage")
    assert (0, True) == (result.exit_code, "appendonly yes" in result.stderr)


@pytest.mark.slow
def test_report_import_and_forget_work_on_a_cluster(fleet_on, store_cluster):
    fleet = fleet_on(store_cluster)
    serve_from_file("usage.db", 3)
    serve(fleet.worker("usage.db"), 4, "id:other")
    assert 0 == run("forget", "other").exit_code
    assert (3, 3) == (fleet.billed()[0], fleet.used())


@pytest.mark.parametrize("end", [lambda worker: serve(worker, 1), Ledger.close], ids=["request", "stop"])
def test_a_worker_notes_that_redis_has_lost_its_usage(fleet, end):
    key = fleet.names.key("usage:" + MONTH)
    worker = fleet.worker()
    serve(worker, 1)
    before = fleet.server.ask("HGETALL", key)
    serve(worker, 2)
    fleet.server.ask("HSET", key, *before)

    end(worker)
    assert LOST in fleet.billed()[1]
    assert (0, "") == fleet.billed("--month", LAST_MONTH)


def test_the_report_warns_of_a_month_that_was_evicted(fleet):
    serve(fleet.worker(), 1, month=LAST_MONTH)
    fleet.server.ask("DEL", fleet.names.key("usage:" + LAST_MONTH))
    assert LOST in fleet.billed()[1]
    assert (0, "") == fleet.billed("--month", MONTH)


def test_redis_keeps_one_row_for_a_customer(fleet):
    for _ in range(5):
        worker = fleet.worker()
        for customer in range(10):
            serve(worker, 1, f"id:{customer}")
    assert 10 + 5 + 1 == fleet.server.ask("HLEN", fleet.names.key("usage:" + MONTH))


def test_a_worker_deletes_months_after_400_days_and_lets_no_other_expire(fleet):
    months = fleet.names.key("usage:months")
    for month in ("2020-01", LAST_MONTH):
        fleet.server.ask("HSET", fleet.names.key("usage:" + month), '["id:acme","pro"]', "1 0 0")
        fleet.server.ask("SADD", months, month)
    for key in fleet.server.ask("KEYS", fleet.names.key("usage:*")):
        fleet.server.ask("EXPIRE", key, "1000")

    fleet.worker().store.maintain(time.time())
    assert [-1] == [fleet.server.ask("TTL", key) for key in fleet.server.ask("KEYS", fleet.names.key("usage:20*"))]
    assert -1 == fleet.server.ask("TTL", months)
    assert (1, "") == fleet.billed()
    assert "400 days" in fleet.billed("--month", "2020-01")[1]


@pytest.mark.parametrize("policy", ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl", "allkeys-lru"])
def test_only_an_allkeys_policy_evicts_usage_and_gets_a_warning(fleet_on, own_server, policy):
    fleet = fleet_on(own_server)
    serve_from_file("usage.db", 2, month=LAST_MONTH)
    worker = fleet.worker("usage.db")
    serve(worker, 3)
    worker.close()

    own_server.ask("CONFIG", "SET", "maxmemory-policy", policy, "maxmemory", "1")
    own_server.ask("DBSIZE")
    own_server.ask("CONFIG", "SET", "maxmemory", "100mb")
    assert 0 == fleet.used()
    fleet.worker("usage.db")

    requests, warnings = fleet.billed()
    assert ((2, True) if policy == "allkeys-lru" else (5, False)) == (requests, "memory is full" in warnings)
