"""A file's usage and counts reach Redis once, however often it and its copies are imported."""

import gzip
import json
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest

from ezthrottle_provider.ledger.file_store import FileStore
from ezthrottle_provider.ledger.ledger import Ledger
from ezthrottle_provider.ledger.plans import Plan
from testsupport.helpers import until

from .reporting import (
    ENDS,
    FOLDERS,
    LABEL,
    MONTH,
    durable,
    execute,
    fleet,
    fleet_on,
    run,
    serve,
    serve_as_release,
    serve_from_file,
    unpack,
)

__all__ = ["durable", "fleet", "fleet_on"]

COUNTS = "month, customer, tier, requests, over_quota, tokens"
OUTBOX = f"""CREATE TABLE ezthrottle_unsent ({COUNTS}, PRIMARY KEY (month, customer, tier));
    CREATE TABLE ezthrottle_imported (name, {COUNTS}, PRIMARY KEY (name, month, customer, tier));
    CREATE TABLE ezthrottle_batches (namespace, sender, month, number, saved_at, counted_at, counts)"""


def send_as_release(fleet, path, *, sent, left=0):
    """Serve requests as a worker of 0.9.0 with Redis does. Redis has not got the ``left`` ones."""
    serve_as_release(path, sent + left)
    with closing(sqlite3.connect(path)) as db:
        db.executescript(OUTBOX)
    batch = (
        fleet.names.namespace,
        "old",
        MONTH,
        2,
        0.0,
        time.time(),
        json.dumps([[MONTH, "id:acme", "pro", left]]),
    )
    execute(path, "INSERT INTO ezthrottle_batches VALUES (?, ?, ?, ?, ?, ?, ?)", *batch)

    fleet.server.ask("HSET", fleet.names.key("usage:" + MONTH), '["id:acme","pro"]', f"{sent} 0 0", "from:old", "1")
    fleet.server.ask("SADD", fleet.names.key("usage:months"), MONTH)
    count_as_release(fleet, sent)


def count_as_release(fleet, units, suffix=""):
    key = fleet.names.key(f"quota:id:acme/{LABEL}{suffix}")
    fleet.server.ask("INCRBY", key, str(units))
    fleet.server.ask("EXPIRE", key, "86400")


def add(*arguments):
    result = run("usage", "import", *arguments)
    assert 0 == result.exit_code, result.output
    return result.stdout


def totals(fleet):
    """Return the requests in a report without warnings, and the count."""
    requests, warnings = fleet.billed()
    assert "" == warnings
    return requests, fleet.used()


either_release = pytest.mark.parametrize("write", [serve_from_file, serve_as_release])


@either_release
def test_a_file_and_its_copies_are_imported_once(fleet, write):
    write("web.db", 30)
    for copy in ("first.db", "second.db"):
        shutil.copy("web.db", copy)
    assert "first.db: 30 requests added\n" == add("first.db")
    assert all("no requests" in add(*again) for again in [["first.db", "--name", "a"], ["second.db"], ["web.db"]])

    serve_from_file("web.db", 5)
    assert "web.db: 5 requests added\n" == add("web.db")
    add("first.db")
    fleet.worker("web.db")
    assert (35, 35) == totals(fleet)


@either_release
def test_a_later_copy_adds_what_is_new(fleet, write):
    write("web.db", 1, "id:idle")
    for copy in ("first.db", "second.db"):
        write("web.db", 10)
        write("web.db", 1, "id:" + copy)
        shutil.copy("web.db", copy)
        add(copy)
    assert (23, 20) == totals(fleet)


@either_release
def test_machines_that_have_served_just_the_same_add_up(fleet, write):
    serve(fleet.worker(), 1)
    for path in ("a.db", "b.db", "c.db"):
        write(path, 30)
    add("a.db", "--name", "a")
    add("b.db")
    fleet.worker("c.db")
    assert (91, 91) == totals(fleet)


def test_files_without_plans_are_told_apart_by_their_usage_or_by_their_names(fleet):
    for path, requests in {"a.db": 30, "copy.db": 30, "twin.db": 30, "later.db": 32, "b.db": 5}.items():
        serve_as_release(path, requests, has_plan=False)
    for arguments in ("a.db --name a", "copy.db", "twin.db --name twin", "later.db --name a", "b.db"):
        add(*arguments.split())
    assert (67, 67) == totals(fleet)


@pytest.mark.parametrize("folder", [one for one in FOLDERS if one.name == "sqlite"], ids=lambda one: one.parent.name)
def test_a_copy_of_a_recorded_file_is_recognised(fleet, monkeypatch, folder):
    monkeypatch.setattr("ezthrottle_provider.ledger.redis_migration.is_kept", lambda month, now: True)
    added = [add(unpack(folder, Path(copy)).name) for copy in ("a.db", "b.db")]
    recorded = json.loads(gzip.decompress((folder / "recorded.json.gz").read_bytes()))
    requests = sum(row["requests"] for row in recorded["inbound_usage"])
    assert [f"a.db: {requests} requests added\n", "b.db: no requests added\n"] == added


def test_credits_and_plans_come_along(fleet):
    serve_from_file("usage.db", 10)
    serve_from_file("usage.db", -4)
    serve_from_file("usage.db", -2, "id:ahead")
    plan = Plan(1.0, round(ENDS), '{"tier":"pro"}')
    with closing(Ledger(FileStore(Path("usage.db")))) as ledger:
        ledger.save_plan("id:acme", plan)

    assert plan == fleet.worker("usage.db").read_plan("id:acme")
    add("usage.db")
    assert ((10, 6), -2) == (totals(fleet), fleet.used("id:ahead"))


def test_a_worker_picks_up_what_old_workers_still_write(fleet, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.ledger.moves._PAUSE_S", 0.01)
    serve_from_file("usage.db", 10)
    worker = fleet.worker("usage.db")
    serve(worker, 1)
    serve_from_file("usage.db", 5)
    until(lambda: fleet.billed() == (16, ""))
    assert (16, 16) == totals(fleet)


def test_counts_that_an_earlier_release_has_sent_to_redis_are_not_added_again(fleet):
    for _ in range(2):
        serve_as_release("usage.db", 10)
        count_as_release(fleet, 10)
        add("usage.db")
    count_as_release(fleet, 4, " credit")
    add("usage.db")
    assert (20, 16) == totals(fleet)


def test_what_a_worker_of_0_9_0_has_left_is_added_once(fleet):
    send_as_release(fleet, "usage.db", sent=10, left=3)
    serve_as_release("usage.db", 2)
    execute("usage.db", "INSERT INTO ezthrottle_unsent VALUES (?, 'id:acme', 'pro', 2, 0, 0)", MONTH)
    shutil.copy("usage.db", "copy.db")
    assert "usage.db has usage that this store lacks" in fleet.billed()[1]

    fleet.worker("usage.db")
    assert "no requests" in add("copy.db")
    assert (15, 15) == totals(fleet)


def test_a_file_that_0_9_0_has_sent_gets_no_warning_but_is_a_part_itself(fleet):
    send_as_release(fleet, "usage.db", sent=10)
    execute("usage.db", "DELETE FROM ezthrottle_batches")
    assert (10, "") == fleet.billed()

    Path("ezthrottle.toml").write_text('[inbound]\nusage_db = "usage.db"\n')
    assert "has used Redis" in fleet.billed()[1]


def test_the_first_step_waits_only_for_the_first_counts(fleet, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.ledger.moves._AWAITED_COUNTS", 1)
    monkeypatch.setattr("ezthrottle_provider.ledger.keeper.Keeper.note_work", lambda keeper: None)
    for account in ("id:acme", "id:later"):
        serve_as_release("usage.db", 10, account)
    worker = fleet.worker("usage.db", awaits_import=False)
    assert [11, 1] == [serve(worker, 1), serve(worker, 1, "id:later")]
    worker.close()
    assert ((22, 11), 11) == (totals(fleet), fleet.used("id:later"))


def test_many_customers_are_imported(fleet):
    serve_as_release("usage.db", 1)
    with closing(sqlite3.connect("usage.db")) as db, db:
        rows = [(MONTH, f"id:{number}", "pro", 1, 0) for number in range(600)]
        db.executemany("INSERT INTO ezthrottle_usage VALUES (?, ?, ?, ?, ?)", rows)
    assert "601 requests" in add("usage.db")


@pytest.mark.parametrize("content", [b"", b"no database" * 100])
def test_a_file_of_another_program_is_left_alone(fleet, content):
    Path("other.db").write_bytes(content)
    assert 2 == run("usage", "import", "other.db").exit_code
    assert 1 == serve(fleet.worker("other.db"), 1)
    assert content == Path("other.db").read_bytes()


@pytest.mark.parametrize("name", ["acme", 'a"[*]\\é'])
def test_a_forgotten_customer_is_in_neither_store_and_does_not_come_back(fleet, name):
    account = "id:" + name
    for path in ("usage.db", "old.db", "later.db"):
        serve_as_release(path, 5, account)
    worker = fleet.worker("usage.db")
    serve(worker, 3, account)
    serve(worker, 1, account + "2")

    assert 0 == run("forget", name).exit_code
    fleet.worker("old.db")
    add("later.db")
    assert ((1, ""), 0, None) == (fleet.billed(), fleet.used(account), worker.read_plan(account))
    assert b"id:a" not in Path("usage.db").read_bytes()

    serve(fleet.worker(), 2, account)
    assert (3, "") == fleet.billed()
