"""The ledger of a total: its rules in virtual time, and the same answers from Redis."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from heapq import heappop, heappush
from itertools import pairwise
from uuid import uuid4

import pytest

from ezthrottle_provider.outbound.limiter.ledgers import Ledgers, LocalLedgers
from ezthrottle_provider.outbound.limiter.redis_ledgers import RedisLedgers
from ezthrottle_provider.outbound.limiter.redis_link import redis_connector
from ezthrottle_provider.outbound.rules.ratelimit.budgets import BudgetAmount
from ezthrottle_provider.outbound.rules.ratelimit.totals import GRACE_S, Answer, Ask, Ledger, Total
from testsupport.helpers import until
from testsupport.outbound.fake_api import closed_port
from testsupport.redis_servers import OwnServer, Proxy

pytestmark = pytest.mark.usefixtures("patient_redis")

START = 1000.0
ONE = {"requests": 1.0}


def simulate(total: Total, askers: list[Ask], seconds: float) -> list[tuple[float, str]]:
    """Return the send times, with their keys, of askers that always want another turn."""
    ledger = Ledger()
    due = [(START, number) for number in range(len(askers))]
    sent = []
    while due[0][0] < START + seconds:
        now, number = heappop(due)
        answer = ledger.ask(now, total, askers[number])
        if answer.stamp:
            sent.append((answer.at, askers[number].key))
        heappush(due, (answer.at + 0.0001, number))
    return sorted(sent)


def min_gap(times: list[float]) -> float:
    return round(min(later - earlier for earlier, later in pairwise(times)), 4)


@pytest.mark.parametrize("keys", [3, 7, 40])
def test_rate_is_used_and_no_key_exceeds_its_own(keys: int) -> None:
    sent = simulate(Total("", 0.02, ()), [Ask(str(key), 0.05, {}) for key in range(keys)] * 2, 10)
    assert 495 <= len(sent)
    assert 0.02 <= min_gap([at for at, _ in sent])
    assert 0.05 <= min_gap([at for at, key in sent if key == "0"])


@pytest.mark.parametrize(
    "total", [Total("", 0.02, ()), Total("", 0.5, ()), Total("", 0.0, (BudgetAmount("requests", 3, 1),))]
)
def test_key_with_many_askers_gets_no_more_turns(total: Total) -> None:
    # With two askers, the light key always has a request waiting.
    sent = simulate(total, [Ask("heavy", 0.001, ONE)] * 16 + [Ask("light", 0.001, ONE)] * 2, 20)
    # The heavy key may use up the first window before the light one has asked.
    turns = Counter(key for at, key in sent if at > START + 1)
    assert turns["heavy"] == pytest.approx(turns["light"], abs=1)


def test_key_with_one_request_at_a_time_is_served_in_every_window() -> None:
    total = Total("", 0.0, (BudgetAmount("requests", 3, 1),))
    sent = simulate(total, [Ask("heavy", 0.001, ONE)] * 8 + [Ask("light", 0.001, ONE)], 20)
    assert 19 <= sum(key == "light" for _, key in sent)


def test_cheap_requests_do_not_starve_a_costly_one() -> None:
    askers = [Ask("cheap", 0.1, {"points": 1}), Ask("costly", 0.1, {"points": 10})]
    sent = simulate(Total("", 0.0, (BudgetAmount("points", 10, 1),)), askers, 20)
    assert 5 <= sum(key == "costly" for _, key in sent)


def test_key_that_does_not_come_back_loses_its_place() -> None:
    ledger = Ledger()
    total = Total("", 1.0, ())
    ledger.ask(START, total, Ask("first", 0.1, {}))
    due_at = ledger.ask(START, total, Ask("gone", 0.1, {})).at
    assert not ledger.ask(due_at + GRACE_S / 2, total, Ask("next", 0.1, {})).stamp
    assert ledger.ask(due_at + GRACE_S, total, Ask("next", 0.1, {})).stamp


@pytest.fixture(params=["memory", "store_server", pytest.param("store_cluster", marks=pytest.mark.extended)])
def ledgers(request: pytest.FixtureRequest) -> Iterator[Ledgers]:
    if request.param == "memory":
        yield LocalLedgers("default")
        return
    url = request.getfixturevalue(request.param).url
    with closing(RedisLedgers(redis_connector(url), falls_back=False)) as found:
        yield found


def ask(ledgers: Ledgers, total: Total, key: str, missed: float = 0.0) -> Answer:
    return ledgers.ask(total, Ask(key, 3600.0, ONE, missed=missed)).result(30)


def hourly(amount: int, interval_s: float = 0.0) -> Total:
    return Total(uuid4().hex, interval_s, (BudgetAmount("requests", amount, 3600),))


@pytest.mark.timed
def test_refund_goes_to_the_first_key_in_line(ledgers: Ledgers) -> None:
    total = hourly(1)
    first, *others = (ask(ledgers, total, key) for key in "abcd")
    assert [1, 2, 3] == [round((answer.expected_at - time.monotonic()) / 3600) for answer in others]

    ledgers.charge(total, first.stamp, {"requests": -1})
    ledgers.leave(total, "b")
    assert [False, True] == [bool(ask(ledgers, total, key).stamp) for key in "dc"]


def test_missed_turn_is_exchanged_at_once_and_costs_nothing(ledgers: Ledgers) -> None:
    total = hourly(2, interval_s=3600)
    again = ask(ledgers, total, "a", ask(ledgers, total, "a").stamp)
    assert again.at < time.monotonic() + 60
    assert [True, False] == [bool(ask(ledgers, total._replace(interval_s=0), key).stamp) for key in "bc"]


@pytest.mark.parametrize(("falls_back", "expected"), [(True, 2), (False, 0)])
def test_without_redis_only_transports_go_on(falls_back: bool, expected: int) -> None:
    total = hourly(2)
    with closed_port() as url:
        connect = redis_connector(url.replace("http", "redis"))
        with closing(RedisLedgers(connect, falls_back=falls_back)) as ledgers:
            assert expected == sum(bool(ask(ledgers, total, key).stamp) for key in "abcde")


def test_spending_during_an_outage_is_reported_once_when_redis_is_back(store_server: OwnServer) -> None:
    total = hourly(5)
    with Proxy(*store_server.address) as proxy:
        connect = redis_connector("redis://{}:{}".format(*proxy.address))
        with closing(RedisLedgers(connect, falls_back=True)) as cut_off:
            proxy.refuse()
            assert [True, True] == [bool(ask(cut_off, total, key).stamp) for key in "ab"]

            proxy.pass_through()
            # Only a turn from Redis has a positive stamp.
            for _ in range(2):
                until(lambda: cut_off.ask(total, Ask("free", 0.0, {})).result(30).stamp > 0)

    with closing(RedisLedgers(redis_connector(store_server.url), falls_back=False)) as other:
        assert 3 == sum(bool(ask(other, total, key).stamp) for key in "cdefg")


@pytest.mark.parametrize("keys", [1, 8])
@pytest.mark.parametrize("has_lost_data", [False, True])
def test_first_process_back_keeps_to_its_share_while_the_others_may_still_use_theirs(
    own_server: OwnServer, keys: int, has_lost_data: bool
) -> None:
    total = Total(uuid4().hex, 1 / 30, ())
    for key in "ab":
        with closing(RedisLedgers(redis_connector(own_server.url), falls_back=True)) as other:
            ask(other, total, key)
            other.leave(total, key)

    send_times = []

    def take_turns() -> None:
        asked = [first.ask(total, Ask(str(key), 0.0, {})) for key in range(keys)]
        answers = [future.result(30) for future in asked]
        send_times.extend(answer.at for answer in answers if answer.stamp > 0)

    with Proxy(*own_server.address) as proxy:
        connect = redis_connector("redis://{}:{}".format(*proxy.address))
        with closing(RedisLedgers(connect, falls_back=True)) as first:
            take_turns()
            proxy.refuse()
            take_turns()
            if has_lost_data:
                own_server.flush()

            send_times.clear()
            proxy.pass_through()
            back_at = time.monotonic()
            until(lambda: time.monotonic() > back_at + 1.25 and send_times, take_turns)

    # The others probe Redis once a second. The share is 10 a second, and one round trip can give four turns.
    assert sum(at < back_at + 1.25 for at in send_times) <= 13 + 4
