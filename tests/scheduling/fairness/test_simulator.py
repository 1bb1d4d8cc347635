"""The simulated server: time, sharing of processors, and measurements that add up whatever the policy does."""

import pytest

from .controls import NoLimit, SharedFifo
from .simulator import Simulator
from .workloads import Client, Stream, constant, exponential


class AlwaysDue(NoLimit):
    def next_due(self) -> float | None:
        return 0.0


def run(policy: NoLimit | SharedFifo, *sources: Client | Stream, slots: int, seconds: float) -> Simulator:
    simulator = Simulator(policy, slots=slots, seed=1)
    for source in sources:
        simulator.add(source)
    simulator.run(seconds)
    return simulator


def test_requests_beyond_the_slots_share_the_processors_equally() -> None:
    client = Client(customer="a", service=constant(1.0), threads=3)
    simulator = run(NoLimit(), client, slots=1, seconds=3.5)
    assert 3 == simulator.most_in_service
    assert [2.0, 2.0, 2.0] == pytest.approx([delay for _, delay in simulator.accounts["a"].delays])


def test_a_queue_serves_one_after_the_other_on_one_slot() -> None:
    client = Client(customer="a", service=constant(1.0), threads=3)
    simulator = run(SharedFifo(slots=1), client, slots=1, seconds=3.5)
    assert 1 == simulator.most_in_service
    assert [0.0, 1.0, 2.0] == pytest.approx([delay for _, delay in simulator.accounts["a"].delays])


def test_running_request_counts_for_its_completed_part() -> None:
    client = Client(customer="a", service=constant(1.0), threads=1, width=constant(5.0))
    used = run(SharedFifo(slots=1), client, slots=1, seconds=2.25).usage()["a"]
    assert (2, 2.25, 11.25) == pytest.approx((used.finished, used.slot_s, used.charged))


def test_time_with_an_empty_queue_is_measured() -> None:
    client = Client(customer="a", service=constant(1.0), threads=2, stop_s=0.5)
    used = run(SharedFifo(slots=1), client, slots=1, seconds=3.0).usage()["a"]
    assert 2.0 == pytest.approx(used.queue_empty_s)


def test_open_loop_arrivals_do_not_depend_on_the_policy() -> None:
    stream = Stream(customer="a", service=exponential(0.05), rate=100.0, on_s=0.5, off_s=0.5)
    queued = run(SharedFifo(slots=2), stream, slots=2, seconds=5.0).accounts["a"].arrivals
    unlimited = run(NoLimit(), stream, slots=2, seconds=5.0).accounts["a"].arrivals
    assert queued == unlimited
    assert all(time_s % 1.0 < 0.5 for time_s, _ in queued)


def test_rejected_client_retries_after_its_delay() -> None:
    client = Client(customer="a", service=constant(1.0), threads=3, retry_s=0.5)
    account = run(SharedFifo(slots=1, max_queue=1), client, slots=1, seconds=0.9).accounts["a"]
    assert {"max_queue": 2} == account.rejected


def test_policy_that_is_always_due_raises_instead_of_hanging() -> None:
    with pytest.raises(AssertionError, match="again and again"):
        run(AlwaysDue(), Client(customer="a", service=constant(1.0), threads=1), slots=1, seconds=1.0)
