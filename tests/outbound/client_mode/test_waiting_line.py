"""The users of one API key take turns in a transport, however many requests one of them has queued."""

from collections import Counter

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from ezthrottle_provider.outbound.limiter.waiting_line import PacerWaiter, WaitingLine
from testsupport.helpers import lines_run_by

pytestmark = pytest.mark.unit


def line_of(**counts: int) -> WaitingLine:
    line = WaitingLine()
    for user, count in counts.items():
        for _ in range(count):
            line.add(PacerWaiter(user=user))
    return line


def serve(line: WaitingLine) -> PacerWaiter:
    waiter = next(line.candidates())
    line.take(waiter)
    return waiter


def test_a_newcomer_is_next_behind_any_backlog() -> None:
    line = line_of(importer=20_000)
    serve(line)
    line.add(PacerWaiter(user="ada"))
    assert "ada" == serve(line).user


def test_ever_new_users_do_not_starve_a_regular_one() -> None:
    line = line_of(ada=100, first=1, second=1)
    served = []
    for number in range(100):
        served.append(serve(line).user)
        if served[-1] != "ada":
            line.add(PacerWaiter(user=f"user{number}"))
    assert 20 <= served.count("ada") <= 34


def test_a_turn_takes_no_longer_with_more_requests_or_users() -> None:
    few = line_of(**{f"user{number}": 2 for number in range(100)})
    many = line_of(importer=10_000, **{f"user{number}": 2 for number in range(10_000)})
    assert lines_run_by(lambda: serve(many)) <= lines_run_by(lambda: serve(few))


def test_a_nested_request_goes_before_all_users() -> None:
    line = line_of(ada=2, ben=2)
    nested = PacerWaiter(user="ben")
    line.add(nested, is_nested=True)
    assert nested is serve(line)


@seed(4)
@given(st.lists(st.integers(1, 500), min_size=2, max_size=5))
def test_users_with_a_backlog_are_never_further_apart_than_the_largest_cost(costs: list[int]) -> None:
    line = WaitingLine()
    for user, cost in enumerate(costs):
        for _ in range(50):
            line.add(PacerWaiter(user=str(user), cost={"tokens": cost}))

    spent = Counter(dict.fromkeys(map(str, range(len(costs))), 0))
    for _ in range(50):
        waiter = serve(line)
        spent[waiter.user] += waiter.cost["tokens"]
        assert max(spent.values()) - min(spent.values()) <= max(costs)
