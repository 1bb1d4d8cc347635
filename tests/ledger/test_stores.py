"""Both stores follow one rule, and what they keep has a bound."""

import random
import sqlite3
import stat
import time
from collections import Counter
from contextlib import closing

import pytest

from ezthrottle_provider.ledger import backlog
from ezthrottle_provider.ledger.file_store import FileStore
from ezthrottle_provider.ledger.ledger import Ledger
from ezthrottle_provider.ledger.patience import Patience
from ezthrottle_provider.ledger.redis_report import RedisHistory
from ezthrottle_provider.ledger.redis_steps import call_step
from ezthrottle_provider.ledger.steps import IGNORES, MAX_OWN_COUNTERS, REJECTS, Entry, Pin, Step
from ezthrottle_provider.ledger.usage import MAX_SEGMENTS, add_months, month_of, month_start
from ezthrottle_provider.loops.steps import run_blocking
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.testing import FakeClock
from testsupport.inbound.usage_rows import Row, ledger_row, read_file

HOUR_S = 3600
MONTH = month_of(time.time())
ROW = Row(MONTH, "id:acme", "pro", 1)


def entry(now, kind="fixed-window", amount=1, *, account="id:acme", label="1 hour", **fields):
    return Entry(account, label, kind, amount, HOUR_S, now + HOUR_S, **{"check": REJECTS, "cost": 1} | fields)


def key(now, number, amount=1):
    return entry(now, "keyed", amount, account="by-key/1", label=f"{1 << 63 | number:x}", spare=f"{number % 4:x}")


def apply(store, now, *entries):
    return store.send(Step(entries, [ledger_row("id:acme", 1)]), now, 1.0, None)


def random_entry(chance, now, kind):
    if kind == "keyed":
        return key(now, chance.randrange(64), 3)
    costs = [0, 1, 1, 2, -1, *([0.1, 0.7] if kind == "fixed-window" else [])]
    cost = chance.choice(costs)
    return entry(
        now, kind, 12, account=f"id:{chance.randrange(3)}", label=f"1 hour {kind}", cost=cost, alert_at=9.6,
        check=chance.choice([IGNORES, REJECTS, REJECTS]), opens=chance.choice([0, 0, 1, -1]),
        estimate=chance.choice([0, 2]), is_sample=cost > 0 and kind == "fixed-window", holds_open=chance.random() < 0.3,
    )  # fmt: skip


def random_row(chance, number, entries):
    """Some are late by seconds or by days, and one customer has so many plans that its days are full."""
    customer = chance.choice(["id:0", "id:1", "id:1", "id:1"])
    at = month_start(MONTH) + 86_400 * (1 + number // 140) + number // 2 - chance.choice([0, 0, 0, 3, 86_400])
    tier = str(chance.randrange(2 if customer == "id:0" else 200))
    unit = chance.choice(["requests", "requests", "tokens"])
    row = ledger_row(
        customer, chance.choice([1, 1, 0.7, -1]), unit=unit, at=at, over=int(chance.random() < 0.1), tier=tier
    )
    row.entry = next(
        (position for position, one in enumerate(entries) if one.kind == "fixed-window" and one.cost > 0), -1
    )
    return row


def random_pin(chance, now):
    periods = ["2031-01-01 2031-02-01 a", "2031-01-15 2031-02-15 b", "2031-02-01 2031-03-01 c"]
    return Pin(
        "id:0", "1 month period", chance.choice(periods), chance.choice(["", *periods]), chance.choice([0, now + 60])
    )


def by_unit(history):
    found = history.segments(["id:0", "id:1"], [MONTH])
    assert max(map(len, found.values())) > MAX_SEGMENTS
    return {customer: sorted(segments, key=lambda one: one.unit) for customer, segments in found.items()}


@pytest.mark.parametrize("seed", range(3))
def test_redis_answers_as_the_file_does(store_server, seed):
    chance = random.Random(seed)
    names = KeyNames(store_server.fresh_namespace())
    file, kinds = FileStore(), set()

    def essence(outcome):
        counts = [
            (one.used, one.open, round(one.mean + 1 / 7, 6), round(one.rose_from, 6), one.is_shared)
            for one in outcome.counts
        ]
        return outcome.is_applied, outcome.periods, counts

    with closing(RedisClient(store_server.url, None, names=names, timeout_s=20)) as client:
        for number in range(300):
            now = time.time()
            chosen = chance.sample(
                ["fixed-window", "moving-window", "sliding-window-counter", "keyed"], chance.randint(0, 3)
            )
            entries = [random_entry(chance, now, kind) for kind in chosen]
            rows = [random_row(chance, number, entries) for _ in range(chance.randint(1, 3))]
            pins = [random_pin(chance, now)] if chance.random() < 0.2 else []
            step = Step(entries, rows, chance.choice(["try", "try", "add"]), pins=pins)
            outcome = file.send(step, now, 1.0, None)
            assert essence(outcome) == essence(call_step(client, names, step, now)), (number, step)
            kinds.add((outcome.is_applied, bool(outcome.periods)))
        with file.history() as history:
            assert by_unit(history) == by_unit(RedisHistory(client, names))
    assert 3 == len(kinds)


def test_a_step_charges_all_of_its_counters_or_none():
    store = FileStore()
    entries = [entry(0, amount=5, label="wide"), entry(0, amount=1, label="narrow")]
    outcomes = [apply(store, 0, *entries) for _ in range(2)]

    assert [(True, [1, 1]), (False, [1, 1])] == [
        (one.is_applied, [count.used for count in one.counts]) for one in outcomes
    ]
    assert [(1,)] == store._db.execute("SELECT used FROM ezthrottle_segments").fetchall()


def test_an_open_request_lapses_because_its_worker_may_have_been_killed():
    store = FileStore()
    opening = entry(0, amount=10, cost=0, opens=1, estimate=10)
    assert [True, False, True] == [apply(store, now, opening).is_applied for now in (0, 59, 61)]


def test_a_key_in_a_spare_counter_gets_nothing_from_the_room_that_others_leave():
    store = FileStore()
    for number in range(MAX_OWN_COUNTERS):
        apply(store, 0, key(0, number))
    assert [True, False, True] == [apply(store, now, key(now, 9_999)).is_applied for now in (3000, 3700, 6600)]


def test_a_bucket_has_a_fixed_size():
    store = FileStore()
    for number in range(700):
        apply(store, 0, key(0, number, 1000))
    assert (MAX_OWN_COUNTERS + 4, 700) == store._db.execute(
        "SELECT count(*), sum(used) FROM ezthrottle_counts"
    ).fetchone()


@pytest.mark.parametrize(
    "make", [entry, lambda now: entry(now, "moving-window"), lambda now: key(now, 1)], ids=["fixed", "moving", "key"]
)
def test_a_clock_that_is_set_back_lengthens_no_window(make):
    store = FileStore()
    assert [True, False, True] == [apply(store, now, make(now)).is_applied for now in (90_000, 100, 100 + HOUR_S + 1)]


def test_expired_counters_are_deleted_and_the_usage_stays(tmp_path):
    store = FileStore(tmp_path / "usage.db")
    for number in range(1_200):
        apply(store, 0, entry(0, "moving-window" if number % 2 else "fixed-window", account=f"ip:{number}"))
    for now in (0, *[2 * HOUR_S] * 3):
        store.maintain(now)
    store.close()

    with closing(sqlite3.connect(tmp_path / "usage.db")) as db:
        assert [] == db.execute("SELECT 1 FROM ezthrottle_counts UNION ALL SELECT 1 FROM ezthrottle_hits").fetchall()
    assert [ROW._replace(requests=1_200)] == read_file(tmp_path / "usage.db")


def test_old_usage_is_deleted_from_the_file_whatever_a_clock_says(tmp_path, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.ledger.file_upkeep._SWEPT_SEGMENTS", 10)
    store = FileStore(tmp_path / "usage.db")
    for number in range(20):
        rows = [ledger_row(f"id:{number}", 1, at=month_start(add_months(MONTH, -age))) for age in (0, 13, 18)]
        store.send(Step([], rows, "add"), 0, 1.0, None)
    for now in (0, *[2 * time.time()] * 8):
        store.maintain(now)
    store.close()
    assert {MONTH: 20, add_months(MONTH, -13): 20} == Counter(row.month for row in read_file(tmp_path / "usage.db"))


def test_a_day_has_a_bounded_number_of_segments():
    store = FileStore()
    for number in range(200):
        store.send(Step([], [ledger_row("id:acme", 1, at=number, included=number)], "add"), 0, 1.0, None)
    assert (MAX_SEGMENTS, 200) == store._db.execute("SELECT count(*), sum(used) FROM ezthrottle_segments").fetchone()


@pytest.mark.parametrize("name", ["usage.db", ":memory:", "a?b#c%20d.db"])
def test_a_new_file_is_private_and_alone_once_it_is_closed(tmp_path, name):
    store = FileStore(tmp_path / name)
    apply(store, 0, entry(0))
    assert {0o600} == {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()}

    store.close()
    assert [name] == [path.name for path in tmp_path.iterdir()]
    assert [ROW] == read_file(tmp_path / name)


def test_in_an_outage_the_backlog_is_bounded_and_its_requests_still_add_up(tmp_path, monkeypatch):
    monkeypatch.setattr(backlog, "_MAX_ITEMS", 3)
    # While the thread tries to send a batch, other customers get its place.
    monkeypatch.setattr("ezthrottle_provider.ledger.keeper.Keeper.note_work", lambda keeper: None)
    path = tmp_path / "folder" / "usage.db"
    ledger = Ledger(FileStore(path), FakeClock(0.0))
    for number in range(20):
        step = Step([entry(0, account=f"id:{number}")], [ledger_row(f"id:{number}", 1)])
        assert run_blocking(ledger.apply(step, Patience())).is_applied

    path.parent.mkdir()
    ledger.close()
    assert {"*": 17, "id:0": 1, "id:1": 1, "id:2": 1} == {row.customer: row.requests for row in read_file(path)}
