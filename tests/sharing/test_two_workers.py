"""Two processes share a limit: checked by the order of events, with no clock, so that a busy machine changes nothing.

``test_shared_limits``, ``test_redis_outages`` and ``test_process_crashes`` measure how fast the same things happen.
"""

from collections.abc import Callable, Iterator

import pytest

from testsupport.helpers import until
from testsupport.redis_servers import OwnServer
from testsupport.sharing.workers import Workers, with_long_timeouts

pytestmark = pytest.mark.slow

CAP = 5
SERVICE_US = 50_000  # long enough for all slots to be in use at once, whatever else the machine does


@pytest.fixture(scope="module")
def both(server: OwnServer) -> Iterator[Workers]:
    with Workers(2, url=with_long_timeouts(server.url)) as workers:
        yield workers


def run_until(workers: Workers, condition: Callable[[], bool]) -> None:
    """Let time pass until a condition holds."""
    until(condition, lambda: workers.run(0.01))


def test_concurrency_limit_holds_across_two_processes_and_is_fully_used(both: Workers) -> None:
    customer = both.customer()
    both.clients(f"capped-{customer}", CAP, service_us=SERVICE_US)
    run_until(both, lambda: both.observer.running(customer) == CAP)
    run_until(both, lambda: len(both.observer.spans[customer]) >= 30)
    assert {200} == {status for client in both.stop() for status in client.statuses}
    assert CAP == both.observer.most[customer]
    assert 2 == len({span.worker for span in both.observer.spans[customer]})


def test_control_without_redis_each_process_has_its_own_limit() -> None:
    with Workers(2) as unshared:
        customer = unshared.customer()
        unshared.clients(f"capped-{customer}", CAP, service_us=SERVICE_US)
        run_until(unshared, lambda: unshared.observer.running(customer) == 2 * CAP)


def test_no_request_fails_when_redis_is_killed_and_sharing_comes_back(both: Workers, server: OwnServer) -> None:
    customer = both.customer()
    free = both.customer()
    both.clients(f"capped-{customer}", CAP, service_us=SERVICE_US)
    both.clients(f"free-{free}", 1)
    run_until(both, lambda: both.observer.running(customer) == CAP)
    server.kill()
    run_until(both, lambda: all(state["alone"] for state in both.states()))
    served = len(both.observer.spans[free])
    run_until(both, lambda: len(both.observer.spans[free]) > served + 20)
    server.restart()
    run_until(both, lambda: not any(state["alone"] for state in both.states()))
    run_until(both, lambda: CAP == both.observer.running(customer))
    both.observer.recount(customer)
    served = len(both.observer.spans[customer])
    run_until(both, lambda: len(both.observer.spans[customer]) > served + 20)
    clients = both.stop()
    assert {200} == {status for client in clients for status in client.statuses}
    assert not any(client.is_lost for client in clients)
    assert CAP == both.observer.most[customer]


def test_slots_of_a_killed_process_move_to_the_other(both: Workers) -> None:
    customer = both.customer()
    both.clients(f"capped-{customer}", CAP, service_us=SERVICE_US)
    killed, survivor = both.alive
    spans = both.observer.spans[customer]
    run_until(both, lambda: {killed.number, survivor.number} <= {span.worker for span in spans})
    killed.kill()
    both.observer.gone(killed.number)
    run_until(both, lambda: both.observer.running(customer) == CAP)
    assert {200} == {status for client in both.stop() if not client.is_lost for status in client.statuses}
    assert CAP == both.observer.most[customer]
