"""Quotas with a strategy of ``limits``, as the ledger counts them in memory and in Redis."""

import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.ledger.file_store import FileStore
from ezthrottle_provider.ledger.ledger import Ledger
from ezthrottle_provider.ledger.patience import Patience
from ezthrottle_provider.ledger.redis_steps import forget_counts, reset_counts
from ezthrottle_provider.ledger.redis_store import RedisStore
from ezthrottle_provider.ledger.steps import REJECTS, Count, Entry, Kind, Outcome, Step, storable
from ezthrottle_provider.loops.steps import run_blocking
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from testsupport.redis_servers import RedisServer

pytestmark = pytest.mark.slow

STRATEGIES = ("moving-window", "sliding-window-counter")


class Window:
    """One quota in a ledger."""

    def __init__(self, ledger: Ledger, strategy: Kind, amount: int = 3, length_s: int = 60) -> None:
        self.ledger = ledger
        self.strategy = strategy
        self.amount = amount
        self.length_s = length_s

    def hit(self, account: str = "id:a") -> Outcome:
        return run_blocking(self.ledger.apply(Step([self._entry(account, 1, REJECTS)]), Patience()))

    def add(self, cost: int, account: str = "id:a") -> Count:
        return self.ledger.apply_now(Step([self._entry(account, cost)], (), "add")).counts[0]

    def _entry(self, account: str, cost: int, check: int = 0) -> Entry:
        ends = self.ledger.clock() + self.length_s
        return Entry(storable(account), "m", self.strategy, self.amount, self.length_s, ends, check, cost)


@pytest.fixture(params=STRATEGIES)
def strategy(request: pytest.FixtureRequest) -> Kind:
    return request.param


@pytest.fixture
def names(server: RedisServer) -> KeyNames:
    return KeyNames(server.fresh_namespace())


@pytest.fixture
def client(server: RedisServer, names: KeyNames) -> Iterator[RedisClient]:
    with closing(RedisClient(server.url, None, names=names, timeout_s=5)) as client:
        yield client


@pytest.fixture
def in_redis(server: RedisServer, names: KeyNames, client: RedisClient) -> Iterator[Ledger]:
    new_client = partial(RedisClient, server.url, None, names=names, timeout_s=5)
    with closing(Ledger(RedisStore(new_client, client, names))) as ledger:
        ledger.flush()
        yield ledger


@pytest.fixture(params=["memory", "redis"])
def ledger(request: pytest.FixtureRequest) -> Ledger:
    return Ledger(FileStore()) if request.param == "memory" else request.getfixturevalue("in_redis")


def test_hits_count_reads_do_not_and_a_refund_is_seen_at_once(ledger: Ledger, strategy: Kind) -> None:
    def hit() -> tuple[bool, float]:
        outcome = window.hit()
        return outcome.is_applied, outcome.counts[0].used

    window = Window(ledger, strategy)
    window.add(-1)  # nothing to take back
    assert 0 == window.add(0).used
    assert [(True, 1), (True, 2), (True, 3), (False, 3)] == [hit() for _ in range(4)]
    for _ in range(50):
        window.add(-1)
        assert [(True, 3), (False, 3)] == [hit(), hit()]
    assert 30 < window.add(0).ends - time.time() < 60.01

    window.amount = 5
    assert (True, 4) == hit()
    window.amount = 1
    assert not window.hit().is_applied
    window.amount = 0
    assert not window.hit("id:\ud800").is_applied


@given(st.sampled_from(STRATEGIES), st.integers(1, 6), st.lists(st.sampled_from([0, 0, 0, 0.1, 1, 3.3, 10, 25])))
def test_a_request_is_admitted_at_the_reset_time_and_not_before(strategy: Kind, amount: int, gaps: list[float]) -> None:
    now = 1.8e9
    admitted = []
    window = Window(Ledger(FileStore(), lambda: now), strategy, amount, 10)
    for gap in gaps:
        now += gap
        outcome = window.hit()
        reset_s = outcome.counts[0].ends - now
        assert reset_s > 0
        if not outcome.is_applied:
            now += max(0, reset_s - 0.003)
            assert not window.hit().is_applied
            now += min(reset_s, 0.003)
            assert window.hit().is_applied
        admitted.append(now)
    if strategy == "moving-window":
        assert all(late - early >= 10 for early, late in zip(admitted, admitted[amount:], strict=False))


def test_redis_admits_a_request_at_the_reset_time(in_redis: Ledger, strategy: Kind) -> None:
    window = Window(in_redis, strategy, length_s=1)
    for _ in range(2):
        while (outcome := window.hit()).is_applied:
            pass
        # The ledger dates a count by the time before its round trip.
        time.sleep(max(0.0, outcome.counts[0].ends - time.time()) + 0.05)
        assert window.hit().is_applied


def test_random_addresses_evict_no_window(strategy: Kind) -> None:
    window = Window(Ledger(FileStore(), lambda: 1.8e9), strategy)
    for account in ("id:a", "ip:first", *(f"ip:{number}" for number in range(10_000))):
        window.hit(account)

    assert [1, 1] == [window.add(0, account).used for account in ("id:a", "ip:first")]


def test_forget_and_reset_delete_windows(
    in_redis: Ledger, client: RedisClient, names: KeyNames, strategy: Kind
) -> None:
    window = Window(in_redis, strategy)
    for account in ("id:a", "id:a", "id:b"):
        window.hit(account)

    assert 1 == forget_counts(client, names, "id:a")
    assert [0, 1] == [window.add(0, account).used for account in ("id:a", "id:b")]
    reset_counts(client, names)
    reset_counts(client, names)  # with nothing to delete
    assert 0 == window.add(0, "id:b").used
