"""Both stores keep what has not ended, and nothing else."""

import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest

from ezthrottle_provider.ledger import redis_eviction
from ezthrottle_provider.ledger.file_store import FileStore
from ezthrottle_provider.ledger.plans import Plan
from ezthrottle_provider.ledger.redis_steps import call_step, forget_counts, read_plans, save_plans
from ezthrottle_provider.ledger.steps import MAX_OWN_COUNTERS, REJECTS, Entry, Pin, Step
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from testsupport.helpers import until

from .apps import machine

__all__ = ["machine"]

NAMES = KeyNames("shop")
KINDS = ("fixed-window", "moving-window", "sliding-window-counter", "keyed")


def entry(now, kind="fixed-window", account="id:acme", *, length_s=3_600, label="", cost=1):
    spare = "1" if kind == "keyed" else ""
    return Entry(account, label or kind, kind, 5, length_s, now + length_s, REJECTS, cost, spare=spare)


# -- the file


def test_workers_that_live_for_one_round_each_sweep_all_of_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.ledger.file_upkeep._SWEPT_ROWS", 2)
    monkeypatch.setattr("ezthrottle_provider.ledger.file_upkeep._SWEEP_PAUSE_S", 0)
    path = tmp_path / "usage.db"
    with closing(FileStore(path)) as store:
        store.send(Step([entry(0, account=f"id:{number}", length_s=9_000) for number in range(50)]), 0, 1.0, None)
        store.send(Step([entry(0, account=f"ip:{number}") for number in range(50)]), 0, 1.0, None)

    for now in (4_000, 4_001, 4_002):
        with closing(FileStore(path)) as store:
            store.connect(now)
            store.maintain(now)
    assert (True, False) == (b"id:49" in path.read_bytes(), b"ip:" in path.read_bytes())


@pytest.mark.slow
def test_an_idle_server_deletes_an_address_from_the_file_and_from_its_log(machine, monkeypatch):
    for name in ("keeper._REST_S", "file_upkeep._SWEEP_EVERY_S", "file_upkeep._CHECKPOINT_EVERY_S"):
        monkeypatch.setattr("ezthrottle_provider.ledger." + name, 0.1)
    app = machine.start(usage_db="usage.db", tier='[inbound.tiers.unverified]\nquota = "5/4 seconds"')
    assert 1 == app.served(1, key="")

    def has_address():
        return any(b"127.0.0.1" in Path(name).read_bytes() for name in ("usage.db", "usage.db-wal"))

    until(lambda: not has_address())


def test_the_log_is_emptied_after_a_long_reader(tmp_path, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.ledger.file_upkeep._CHECKPOINT_EVERY_S", -1)
    path = tmp_path / "usage.db"
    with closing(FileStore(path)) as store:
        store.connect(0)
        with closing(sqlite3.connect(path, isolation_level=None)) as reader:
            reader.executescript("BEGIN; SELECT * FROM ezthrottle_about")
            for number in range(500):
                store.send(Step([entry(0, account=f"id:{number}")]), 0, 1.0, None)
            assert store.maintain(0)
            assert Path(f"{path}-wal").stat().st_size > 500_000

        assert (False, 0) == (store.maintain(0), Path(f"{path}-wal").stat().st_size)


# -- Redis


@pytest.fixture
def client(own_server):
    with closing(RedisClient(own_server.url, None, names=NAMES, timeout_s=20)) as connected:
        yield connected


def evict(server):
    server.ask("CONFIG", "SET", "maxmemory", "1")
    until(lambda: not has_expiring(server))
    server.ask("CONFIG", "SET", "maxmemory", "0")


def has_expiring(server):
    return any(server.ask("TTL", key) >= 0 for key in server.ask("KEYS", "*"))


def charge(client, *entries, pins=()):
    return call_step(client, NAMES, Step(entries, pins=pins), time.time())


@pytest.mark.parametrize("when", ["before", "after", "never"])
def test_a_redis_that_evicts_keeps_each_kind_of_count(own_server, client, when):
    now = time.time()
    entries = [entry(now, kind, "by-key/1" if kind == "keyed" else "id:acme", label="abc" + kind) for kind in KINDS]
    own_server.ask("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    if when == "before":
        redis_eviction.keep_counts_if_needed(client, NAMES)

    charge(client, *entries, pins=[Pin("id:acme", "1 month period", "2031-01-01 2031-02-01 a", kept_until=now + 99)])
    charge(client, *entries)
    charge(client, entry(now, label="abcfixed-window", cost=-1))
    save_plans(client, NAMES, {"id:acme": Plan(now, now + 3_600, "{}")}, now)
    if when == "after":
        redis_eviction.keep_counts_if_needed(client, NAMES)
        redis_eviction.keep_untouched(client, NAMES)
    evict(own_server)

    counts = charge(client, *entries).counts
    has_pin = bool(charge(client, pins=[Pin("id:acme", "1 month period", "2031-01-15 2031-02-15 b")]).periods)
    found = [count.used for count in counts], has_pin, bool(read_plans(client, NAMES, ["id:acme"]))
    assert (([1, 1, 1, 1], False, False) if when == "never" else ([2, 3, 3, 3], True, True)) == found
    assert 3_500 < counts[0].ends - now < 3_700


def test_a_kept_count_ends_on_time_and_leaves_nothing(own_server, client):
    own_server.ask("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    redis_eviction.keep_counts_if_needed(client, NAMES)
    for account in ("ip:1", "ip:2"):
        charge(client, entry(time.time(), account=account, length_s=0.05))
    charge(client, entry(time.time()))
    time.sleep(0.1)

    assert 1 == charge(client, entry(time.time(), account="ip:1", length_s=0.05)).counts[0].used
    forget_counts(client, NAMES, "id:acme")
    until(lambda: own_server.ask("ZCARD", NAMES.key("kept")) == 1, lambda: redis_eviction.delete_ended(client, NAMES))
    assert [NAMES.key("kept")] == own_server.ask("KEYS", "*")


def test_counts_expire_by_themselves_where_nothing_is_evicted(own_server, client):
    assert not redis_eviction.keep_counts_if_needed(client, NAMES)
    charge(client, entry(time.time()))
    assert has_expiring(own_server)


def test_ended_counters_make_room_in_a_full_bucket(client):
    def key(number, length_s):
        return entry(time.time(), "keyed", "by-key/1", length_s=length_s, label=f"own{number}")

    charge(client, *(key(number, 0.05 if number % 2 else 3_600) for number in range(MAX_OWN_COUNTERS)))
    time.sleep(0.1)
    assert not any(charge(client, key(1_000 + number, 3_600)).counts[0].is_shared for number in range(10))
