"""Which flows a round robin shows to the code that looks for a request beyond the first."""

import pytest

from ezthrottle_provider.scheduling import Limits
from ezthrottle_provider.scheduling.round_robin import FlowNode, RoundRobin

pytestmark = pytest.mark.unit


def enqueue(level: RoundRobin, name: str, round_: int) -> FlowNode:
    flow = FlowNode(id=name, limits=Limits(), verified=True)
    level.enqueue(flow, round_)
    return flow


@pytest.mark.parametrize("emptied", [range(1, 30), [1] * 30, [50] * 30], ids=["many", "one often", "its own"])
def test_emptied_rounds_hide_no_flow_and_show_none_twice(emptied) -> None:
    level = RoundRobin(quantum=1.0)
    enqueue(level, "throttled", 0)
    for round_ in emptied:
        level.dequeue(enqueue(level, "served", round_))
    enqueue(level, "waiting", 50)

    assert ["throttled", "waiting"] == [flow.id for flow in level.upcoming(6)]


def test_the_soonest_round_comes_first_and_only_this_many_follow() -> None:
    level = RoundRobin(quantum=1.0)
    for round_ in range(20, 0, -1):
        enqueue(level, str(round_), round_)

    first, *others = level.upcoming(3)
    assert ("1", 2) == (first.id, len(others))
