"""Redis is killed, emptied, stopped, cut off or far away, under load: no request fails, and sharing comes back."""

import time
from collections.abc import Callable, Iterator
from statistics import quantiles
from threading import Thread
from typing import Any, NamedTuple

import pytest

from testsupport.redis_servers import OwnServer, Proxy, redis_cluster, redis_sentinel
from testsupport.sharing.workers import Workers, max_excess_over_rate

pytestmark = [pytest.mark.slow, pytest.mark.timed]

CAP = 5
RPS = 50
TIMEOUT_S = 0.05
EXTENSION_S = 0.05  # of a timeout, if the thread woke late from it
MAX_LEDGER_WAIT_S = 0.5  # as the manual says; the tests allow twice each bound
BACK_WITHIN_S = 2.0
FROZEN_S = 0.6  # an emptied Redis grants no slot for this long, since it cannot know who holds one

Action = Callable[[OwnServer, Proxy], object]


def add_latency(seconds: float) -> Action:
    def inject(server: OwnServer, proxy: Proxy) -> None:
        proxy.latency_s = seconds

    return inject


def nothing(server: OwnServer, proxy: Proxy) -> None:
    """End a fault that needs no recovery."""


# What happens to Redis, how that ends, and whether it is away meanwhile.
FAULTS: dict[str, tuple[Action, Action, bool]] = {
    "killed": (lambda server, proxy: server.kill(), lambda server, proxy: server.restart(), True),
    "a black hole": (lambda server, proxy: proxy.black_hole(), lambda server, proxy: proxy.pass_through(), True),
    "60 ms away": (add_latency(0.06), add_latency(0.0), True),
    "emptied": (lambda server, proxy: server.flush(), nothing, False),
}


@pytest.fixture(scope="module")
def proxy(server: OwnServer) -> Iterator[Proxy]:
    with Proxy(*server.address) as proxy:
        yield proxy


@pytest.fixture(scope="module")
def sharing(proxy: Proxy) -> Iterator[Workers]:
    host, port = proxy.address
    with Workers(4, url=f"redis://{host}:{port}/0?socket_timeout={TIMEOUT_S}") as workers:
        yield workers


def run_under_load(workers: Workers, inject: Callable[[], object]) -> float:
    """Do something that takes a moment, with the load going on; return when it was done."""
    thread = Thread(target=inject)
    thread.start()
    workers.run(10.0, until=lambda: not thread.is_alive())
    thread.join()
    return time.monotonic()


def wait_until_resumed(workers: Workers) -> float:
    """Let time pass until every process shares again; return when that was."""
    started = time.monotonic()
    while any(state["alone"] for state in workers.states()):
        assert time.monotonic() - started < 10.0, "sharing does not come back"
        workers.run(0.05)
    return time.monotonic()


def changes(workers: Workers, name: str, since: float) -> int:
    """Return how many processes have emitted an event since that time."""
    return sum(any(what == name and at >= since for what, at, _ in state["changes"]) for state in workers.states())


def waits(workers: Workers, customer: int, begin: float, end: float) -> list[float]:
    """How long requests waited that started in that time."""
    return [span.waited_s for span in workers.observer.spans[customer] if begin <= span.start < end]


def p99(values: list[float]) -> float:
    return quantiles(values, n=100)[-1]


class Impact(NamedTuple):
    """The delays that a fault caused, in seconds, and the requests above the rate limit afterwards."""

    slower: float  # the p99 of requests for which there is a slot in their own process
    waited: float  # the longest that a request waited for a slot that only Redis could grant, and the next one
    back: float
    above: float

    @property
    def times(self) -> float:
        """The largest of the four values, as a multiple of its bound."""
        bounds = Impact(0.005, MAX_LEDGER_WAIT_S / 2, 2.0, 3.0)
        return max(value / most for value, most in zip(self, bounds, strict=True))


def measure_fault(
    workers: Workers, inject: Callable[[], object], recover: Callable[[], object], is_outage: bool
) -> Impact:
    """Inject a fault under load; assert what does not depend on timing, and return the rest."""
    free, capped, paced = (workers.customer() for _ in range(3))
    new = {worker: workers.customer() for worker in workers.alive}
    workers.clients(f"free-{free}", 2)
    workers.clients(f"capped-{capped}", 3)
    workers.clients(f"paced-{paced}", 2)
    workers.run(0.5)
    started = time.monotonic()

    def start_new_customers() -> None:
        for worker, customer in new.items():
            workers.clients(f"capped-{customer}", 1, workers=[worker], times=2, service_us=1_000)

    workers.generator.at(started + 0.002, start_new_customers)
    run_under_load(workers, inject)
    workers.run(0.6)
    recovered = run_under_load(workers, recover)
    again = wait_until_resumed(workers)
    workers.run(0.3)
    workers.observer.recount(capped)
    converged = time.monotonic()
    # A backlog keeps to equal parts until all workers have stated their slots again.
    workers.run(BACK_WITHIN_S)
    clients = workers.stop()
    assert {200} == {status for client in clients for status in client.statuses}
    assert all(client.statuses and not client.is_lost for client in clients)
    assert workers.observer.most[capped] == CAP
    assert not any(name == "LimiterFailed" for state in workers.states() for name, *_ in state["changes"])
    if is_outage:
        assert 4 == changes(workers, "SharingLost", started) == changes(workers, "SharingResumed", started)
    waited = [waits(workers, customer, started, converged) for customer in new.values()]
    assert {2} == set(map(len, waited))
    before = waits(workers, free, started - 0.4, started)
    after = waits(workers, free, started, recovered)
    above = max_excess_over_rate(workers.observer.starts(paced, converged), RPS)
    waited_s = max(map(sum, waited)) - (0.0 if is_outage else FROZEN_S)
    return Impact(p99(after) - p99(before), waited_s, again - recovered, above)


@pytest.mark.parametrize("fault", FAULTS)
def test_no_request_fails_during_a_fault_and_sharing_resumes(
    sharing: Workers, server: OwnServer, proxy: Proxy, fault: str
) -> None:
    inject, recover, is_outage = FAULTS[fault]
    impact = measure_fault(sharing, lambda: inject(server, proxy), lambda: recover(server, proxy), is_outage)
    assert impact.times <= 2.0, impact


def test_automatic_timeout_bounds_the_wait_of_a_request(server: OwnServer) -> None:
    with Workers(4, url=server.url, namespace=server.fresh_namespace()) as workers:
        assert measure_fault(workers, server.pause, server.resume, is_outage=True).waited <= 0.4 + 2 * EXTENSION_S


def test_control_requests_are_rejected_without_fallback_mode(server: OwnServer) -> None:
    namespace = server.fresh_namespace()
    with Workers(1, url=server.url, namespace=namespace, mutant="no local fallback", max_wait=0.3) as mutants:
        mutants.clients(f"capped-{mutants.customer()}", 1)
        mutants.run(0.2)
        server.kill()
        mutants.clients(f"capped-{mutants.customer()}", 1, times=1)
        mutants.run(0.5)
        server.restart()
        assert 429 in {status for client in mutants.stop() for status in client.statuses}


# -- clients of the user's --------------------------------------------------------------------------------------------


def test_a_failover_of_a_sentinel_fails_no_request() -> None:
    with redis_sentinel() as redis:
        client: dict[str, Any] = {"sentinel": redis.addresses[0], "service": redis.service}
        with Workers(2, client=client) as workers:
            free = workers.customer()
            capped = workers.customer()
            workers.clients(f"free-{free}", 2)
            workers.clients(f"capped-{capped}", 4)
            workers.run(0.5)
            assert workers.observer.most[capped] == CAP
            started = time.monotonic()
            redis.fail_over()
            while redis.primary_address() != redis.replica.address:
                assert time.monotonic() - started < 20.0, "the Sentinel does nothing"
                workers.run(0.05)
            recovered = time.monotonic()
            again = wait_until_resumed(workers)
            workers.run(0.4)
            workers.observer.recount(capped)
            workers.run(0.5)
            clients = workers.stop()
            assert {200} == {status for client in clients for status in client.statuses}
            assert not any(client.is_lost for client in clients)
            assert changes(workers, "SharingLost", started) == 2
            assert again - recovered <= 2 * BACK_WITHIN_S
            assert workers.observer.most[capped] == CAP


def test_shares_and_limits_hold_on_redis_cluster() -> None:
    with redis_cluster(3) as cluster, Workers(2, client={"cluster": cluster.addresses[0]}) as workers:

        def measure() -> tuple[int, float, float, float]:
            capped, paced, skewed, beside = (workers.customer() for _ in range(4))
            started = time.monotonic()
            workers.clients(f"capped-{capped}", 4)
            workers.clients(f"paced-{paced}", 3)
            workers.run(1.5)
            workers.stop()
            starts = workers.observer.starts(paced, started, started + 1.5)
            used = len(starts) / (RPS * (started + 1.5 - starts[0]))
            workers.clients(f"free-{skewed}", 16)
            workers.clients(f"free-{beside}", 16, workers=workers.alive[:1])
            workers.run(0.7)  # an idle process syncs within half a second
            started = time.monotonic()
            workers.run(1.0)
            served = [len(workers.observer.starts(customer, started)) for customer in (skewed, beside)]
            workers.stop()
            return workers.observer.most[capped], max_excess_over_rate(starts, RPS), used, served[0] / served[1]

        most, above, used, ratio = workers.undisturbed(measure)
        assert CAP == most
        assert above <= 6
        assert used >= 0.98
        assert 0.8 <= ratio <= 1.25, "3 : 1 without sharing"
