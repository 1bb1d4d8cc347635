"""Limits across processes: a customer's concurrency and rate limits, and the total of a pool.

The tests use four real processes, a real Redis, and an independent observer. Limits have no tolerance; measured times
must stay within twice their documented bound.
"""

import time
from collections.abc import Iterator
from itertools import pairwise
from statistics import median

import pytest

from testsupport.redis_servers import OwnServer
from testsupport.sharing.workers import Workers, max_excess_over_rate, with_long_timeouts

CAP = 5
RPS = 50
TOTAL = 8
SERVICE_US = 20_000  # where use is measured: between two requests a busy machine takes a millisecond or two


@pytest.fixture(scope="module")
def sharing(server: OwnServer) -> Iterator[Workers]:
    with Workers(4, url=with_long_timeouts(server.url), namespace=server.fresh_namespace()) as workers:
        yield workers


@pytest.fixture(scope="module")
def with_total(server: OwnServer) -> Iterator[Workers]:
    """Processes that share a total."""
    namespace = server.fresh_namespace()
    with Workers(4, url=with_long_timeouts(server.url), namespace=namespace, max_concurrent_total=TOTAL) as workers:
        yield workers


@pytest.fixture(scope="module")
def unshared() -> Iterator[Workers]:
    """Two processes without Redis."""
    with Workers(2) as workers:
        yield workers


def backlog(workers: Workers, tier: str, seconds: float, *, per_process: int = 6, service_us: int = 10_000) -> int:
    """Overload every process with the requests of a new customer, and return that customer."""
    customer = workers.customer()
    workers.clients(f"{tier}-{customer}", per_process, service_us=service_us)
    workers.run(seconds)
    statuses = {status for client in workers.stop() for status in client.statuses}
    assert {200} == statuses
    return customer


# -- a customer's max-concurrent --------------------------------------------------------------------------------------


@pytest.mark.timed
def test_concurrency_limit_holds_across_processes_and_is_fully_used(sharing: Workers, server: OwnServer) -> None:
    def measure() -> tuple[int, float, float]:
        calls = server.calls()
        started = time.monotonic()
        customer = backlog(sharing, "capped", 1.5, service_us=SERVICE_US)
        grants = len(sharing.observer.starts(customer))
        used = sharing.observer.used(customer, started + 0.5, started + 1.5) / CAP
        return sharing.observer.most[customer], used, (server.calls() - calls) / grants

    most, used, calls = sharing.undisturbed(measure)
    assert most == CAP
    assert used >= 0.90
    assert calls <= 2.5, "a claim, its release, and a few looks at the line"


@pytest.mark.timed
def test_a_slot_moves_from_process_to_process_at_once(sharing: Workers) -> None:
    """With a cap of one, the last request of a process ends before the first of another starts."""

    def measure() -> list[float]:
        customer = backlog(sharing, "single", 1.5, per_process=2)
        assert sharing.observer.most[customer] == 1
        spans = sorted(sharing.observer.spans[customer])
        assert len({span.worker for span in spans}) == 4, "each process had its turn"
        return [after.start - before.end for before, after in pairwise(spans) if after.worker != before.worker]

    moves = sharing.undisturbed(measure)
    assert len(moves) >= 3
    assert median(moves) <= 0.02


# -- the total of a pool ----------------------------------------------------------------------------------------------


@pytest.mark.timed
def test_pool_total_holds_across_processes_and_is_fully_used(with_total: Workers) -> None:
    def measure() -> tuple[int, float]:
        started = time.monotonic()
        customer = backlog(with_total, "free", 1.5, service_us=SERVICE_US)
        used = with_total.observer.used(customer, started + 0.5, started + 1.5) / TOTAL
        return with_total.observer.most[customer], used

    most, used = with_total.undisturbed(measure)
    assert most == TOTAL
    assert used >= 0.90


@pytest.mark.timed
def test_control_without_redis_all_slots_of_all_processes_are_used(unshared: Workers) -> None:
    assert unshared.observer.most[backlog(unshared, "free", 0.3, per_process=10)] == 2 * 8


# -- a customer's rate ------------------------------------------------------------------------------------------------


@pytest.mark.timed
def test_rate_limit_holds_across_processes_and_is_fully_used(sharing: Workers) -> None:
    """Of two customers: one has many requests waiting at every process, the other no more than one."""

    def measure() -> tuple[float, float]:
        customers = sharing.customer(), sharing.customer()
        started = time.monotonic()
        for customer, per_process in zip(customers, (4, 1), strict=True):
            sharing.clients(f"paced-{customer}", per_process)
        sharing.run(4.0)
        sharing.stop()
        starts = [sharing.observer.starts(customer, started, started + 4.0) for customer in customers]
        used = [len(own) / (RPS * (started + 4.0 - own[0])) for own in starts]
        return max(max_excess_over_rate(own, RPS) for own in starts), min(used)

    above, used = sharing.undisturbed(measure)
    assert above <= 6
    assert used >= 0.98


@pytest.mark.timed
def test_control_without_redis_each_process_has_its_own_rate_limit(unshared: Workers) -> None:
    customer = backlog(unshared, "paced", 1.0)
    assert max_excess_over_rate(unshared.observer.starts(customer), RPS) > 30


def test_excess_over_a_rate_is_computed_for_the_worst_window() -> None:
    assert max_excess_over_rate([0.0, 0.1, 0.2], 10.0) == pytest.approx(1.0)
    assert max_excess_over_rate([0.0, 0.0, 0.1], 10.0) == pytest.approx(2.0)
    assert max_excess_over_rate([0.0, 5.0, 5.0, 5.0], 10.0) == pytest.approx(3.0)
