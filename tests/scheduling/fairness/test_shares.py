"""Every customer gets its weighted max-min share of the slots, in every scenario and within 1 %.

The comparison is tested as well: an ideal scheduler passes, a shared queue fails all scenarios, and each of the known
defects of fair queues is caught.
"""

from collections.abc import Callable

import pytest

from ezthrottle_provider.scheduling import Scheduler
from testsupport.marks import extended_except

from .controls import CountsRequests, ForgetsDebt, HoardsCredit, Ideal, SharedFifo
from .judge import LIMIT, judge, unbounded
from .scenarios import SCENARIOS, Scenario
from .simulator import Policy, Simulator
from .workloads import Client, lognormal

_BY_NAME = {scenario.name: scenario for scenario in SCENARIOS}


def slot_seconds(policy: Policy, clients: tuple[Client, ...], *, slots: int = 8, seconds: float = 15.0) -> list[float]:
    simulator = Simulator(policy, slots=slots, seed=7)
    for client in clients:
        simulator.add(client)
    simulator.run(5.0)
    before = simulator.usage()
    simulator.run(5.0 + seconds)
    after = simulator.usage()
    return [after[client.customer].since(before[client.customer]).slot_s for client in clients]


FOUR_TO_ONE = (
    Client(customer="four", service=lognormal(0.01, 0.5), threads=32, weight=4.0),
    Client(customer="one", service=lognormal(0.01, 0.5), threads=32),
)
ONE_TO_FIVE = (
    Client(customer="quick", service=lognormal(0.01, 0.5), threads=32),
    Client(customer="slow", service=lognormal(0.05, 0.5), threads=32),
)


@pytest.mark.slow
def test_weights_of_four_to_one_get_slot_seconds_of_four_to_one() -> None:
    four, one = slot_seconds(Scheduler(slots=8), FOUR_TO_ONE)
    assert 4.0 == pytest.approx(four / one, rel=0.02)


def test_control_shared_queue_ignores_weights() -> None:
    four, one = slot_seconds(SharedFifo(slots=8), FOUR_TO_ONE)
    assert 1.0 == pytest.approx(four / one, rel=0.05)


@pytest.mark.slow
def test_service_times_of_one_to_five_get_equal_slot_seconds() -> None:
    quick, slow = slot_seconds(Scheduler(slots=8), ONE_TO_FIVE)
    assert 1.0 == pytest.approx(quick / slow, rel=0.03)


def test_control_shared_queue_favours_slow_requests() -> None:
    quick, slow = slot_seconds(SharedFifo(slots=8), ONE_TO_FIVE)
    assert slow / quick > 4.0


TOKENS = (  # whose requests are the larger the lower their weight is, by 100 in all
    Client(customer="four", service=lognormal(0.01, 0.5), price=lognormal(40, 1.0), threads=64, weight=4.0),
    Client(customer="two", service=lognormal(0.03, 0.5), price=lognormal(400, 1.0), threads=64, weight=2.0),
    Client(customer="one", service=lognormal(0.2, 0.5), price=lognormal(4000, 1.0), threads=64),
)


def tokens_by_weight(policy: Policy, seconds: float) -> list[float]:
    """Return what customers used for each unit of their weight, divided by the mean."""
    simulator = Simulator(policy, slots=8, seed=7)
    for client in TOKENS:
        simulator.add(client)
    simulator.run(5.0)
    before = simulator.usage()
    simulator.run(5.0 + seconds)
    after = simulator.usage()
    used = [after[one.customer].since(before[one.customer]).charged / one.weight for one in TOKENS]
    return [one * len(used) / sum(used) for one in used]


@pytest.mark.extended
def test_tokens_are_shared_by_weight_however_large_the_requests_are() -> None:
    assert [1.0, 1.0, 1.0] == pytest.approx(tokens_by_weight(Scheduler(slots=8, unit="requests"), 200.0), rel=0.02)


@pytest.mark.extended
def test_control_shared_queue_favours_requests_with_many_tokens() -> None:
    assert min(tokens_by_weight(SharedFifo(slots=8), 30.0)) < 0.1


@pytest.mark.extended
@pytest.mark.parametrize("slots", [1, 32])
def test_any_number_of_slots_is_shared_by_weight(slots: int) -> None:
    four, one = slot_seconds(Scheduler(slots=slots), FOUR_TO_ONE, slots=slots, seconds=120.0 / slots)
    assert 4.0 == pytest.approx(four / one, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", extended_except(SCENARIOS, SCENARIOS[1]), ids=str)
def test_the_scheduler_is_within_one_per_cent_of_the_oracle(scenario: Scenario) -> None:
    verdict = judge(scenario, unbounded)
    assert [] == verdict.flaws
    assert verdict.error <= LIMIT, verdict.where


@pytest.mark.extended
@pytest.mark.parametrize("scenario", SCENARIOS[1::4], ids=str)
def test_ideal_scheduler_passes_the_scenario(scenario: Scenario) -> None:
    verdict = judge(scenario, lambda slots: Ideal(slots=slots))
    assert [] == verdict.flaws
    assert verdict.error <= LIMIT, verdict.where


@pytest.mark.extended
@pytest.mark.parametrize("scenario", SCENARIOS, ids=str)
def test_control_shared_queue_fails_every_scenario(scenario: Scenario) -> None:
    assert judge(scenario, lambda slots: SharedFifo(slots=slots)).error > LIMIT


@pytest.mark.extended
@pytest.mark.parametrize(
    ("defect", "caught_by"),
    [
        (CountsRequests, "unknown costs"),
        (CountsRequests, "mixed widths and costs"),
        (CountsRequests, "prices that have nothing to do with time"),
        (ForgetsDebt, "a queue that empties between requests"),
        (HoardsCredit, "on/off wind-up"),
        (HoardsCredit, "late arrival"),
    ],
)
def test_oracle_detects_known_scheduler_defects(defect: Callable[..., Policy], caught_by: str) -> None:
    assert judge(_BY_NAME[caught_by], lambda slots: defect(slots=slots)).error > 2.0 * LIMIT


@pytest.mark.slow
def test_no_slot_is_idle_while_a_request_waits() -> None:
    scenario = _BY_NAME["unknown costs"]
    simulator = Simulator(unbounded(scenario.slots), slots=scenario.slots, seed=3)
    for source in scenario.sources:
        simulator.add(source)
    simulator.run(5.0)
    assert scenario.slots == simulator.most_in_service
    assert 5.0 * scenario.slots == pytest.approx(sum(used.slot_s for used in simulator.usage().values()))
