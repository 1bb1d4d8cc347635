"""A customer with few requests waits little, and one that bursts and idles gets no more than its share."""

import pytest

from ezthrottle_provider.scheduling import Scheduler

from .controls import Ideal, SharedFifo
from .identities import HANDLER, MAX_WAIT, SLOTS, sparse_p99_wait
from .judge import judge, unbounded
from .scenarios import Scenario
from .simulator import Policy, Simulator
from .workloads import Client, Stream

SHORT_S = 20.0


@pytest.mark.extended
def test_a_sparse_customer_waits_at_most_eight_service_times_beside_a_hundred_floods() -> None:
    assert sparse_p99_wait(Scheduler(slots=SLOTS)) <= MAX_WAIT


@pytest.mark.extended
def test_control_sparse_customer_waits_long_in_a_shared_queue() -> None:
    assert sparse_p99_wait(SharedFifo(slots=SLOTS), seconds=SHORT_S) > 24.0


@pytest.mark.extended
def test_control_sparse_customer_waits_long_without_credit() -> None:
    assert sparse_p99_wait(Ideal(slots=SLOTS, credit_requests=0.0)) > 24.0


@pytest.mark.extended
def test_bursts_of_any_length_get_no_more_than_their_share() -> None:
    # Each burst is more than the share and each pause is long enough to drain it; so the mean is no excuse.
    for on_s, off_s in ((2.0, 4.0), (5.0, 10.0)):
        windows = tuple((on, on + on_s) for on in (2 * (on_s + off_s), 3 * (on_s + off_s), 4 * (on_s + off_s)))
        scenario = Scenario(
            name="bursts",
            sources=(
                Client(customer="a", service=HANDLER, threads=96),
                Stream(customer="bursts", service=HANDLER, rate=900.0, on_s=on_s, off_s=off_s),
            ),
            windows=windows,
        )
        verdict = judge(scenario, unbounded)
        assert verdict.error <= 0.01, verdict.where


def rejections_by_customer(policy: Policy) -> dict[str, int]:
    """Count who is rejected while 20 customers send ten times what there is room for, and five a little."""
    simulator = Simulator(policy, slots=SLOTS, seed=9)
    for number in range(20):
        simulator.add(Stream(customer=f"flood{number}", service=HANDLER, rate=400.0))
    for number in range(5):
        simulator.add(Stream(customer=f"quiet{number}", service=HANDLER, rate=8.0))
    simulator.run(4.0)
    return {name: sum(account.rejected.values()) for name, account in simulator.accounts.items()}


@pytest.mark.extended
@pytest.mark.parametrize("max_queue_total", [300, 10_000])
def test_a_quiet_customer_is_never_rejected_because_others_flood(max_queue_total: int) -> None:
    rejected = rejections_by_customer(Scheduler(slots=SLOTS, max_queue_total=max_queue_total))
    assert {f"quiet{number}": 0 for number in range(5)} == {n: c for n, c in rejected.items() if n.startswith("quiet")}
    assert sum(rejected.values()) > 10_000


@pytest.mark.slow
def test_control_quiet_customer_is_rejected_by_a_full_shared_queue() -> None:
    rejected = rejections_by_customer(SharedFifo(slots=SLOTS, max_queue=300))
    assert all(rejected[f"quiet{number}"] > 16 for number in range(5))  # half of what they send
