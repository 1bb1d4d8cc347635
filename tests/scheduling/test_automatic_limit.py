"""The automatic limit, with the whole provider in virtual time; see also ``auto_limit/``."""

from random import Random
from statistics import fmean

import pytest

from ezthrottle_provider.inbound.rate_limit_headers import fair_rate
from ezthrottle_provider.scheduling.protection.automatic.automatic_limit import AutomaticLimit
from ezthrottle_provider.scheduling.protection.automatic.latency_baseline import RouteLatency
from ezthrottle_provider.scheduling.protection.automatic.slow_start import SlowStart, UsualConcurrency
from ezthrottle_provider.scheduling.protection.automatic.surges import SurgeDetector
from ezthrottle_provider.scheduling.protection.proof.proof import Proof
from ezthrottle_provider.scheduling.protection.proof.warm_up import WarmUp
from ezthrottle_provider.scheduling.protection.rules import protection_of
from testsupport.marks import extended_except
from testsupport.simulation.traffic import (
    Arrivals,
    ClosedLoop,
    SentRequest,
    Service,
    Simulation,
    Summary,
    constant,
    lognormal,
)

pytestmark = [pytest.mark.unit, pytest.mark.slow]

WORK = lognormal(0.05)


def flood(number=60, **more):
    return ClosedLoop(customer="flood", number=number, **{"work_s": WORK, **more})


def quiet(**more):
    return Arrivals(customers=["quiet"], per_s=4.0, work_s=WORK, **more)


def simulate(*traffic, capacity=8, queue=None, **more):
    return Simulation(Service(capacity=capacity, is_fifo=True), traffic, queue=queue or {}, **more)


def pool_of(simulation):
    return simulation.providers[0].runtime.gate.scheduler.pools["default"]


def watch(simulation, since_s, until_s, read):
    """Return what is read from the pool four times a second."""
    found = []
    for tick in range(round(4 * since_s), round(4 * until_s)):
        simulation.run(tick / 4)
        found.append(read(pool_of(simulation)))
    return found


def waits_s(requests):
    return [request.began_s - request.sent.at_s for request in requests if request.began_s is not None]


@pytest.mark.parametrize("capacity", extended_except([3, 8, 32], 3))
def test_a_flood_is_limited_to_about_the_capacity(capacity):
    simulation = simulate(flood(200, since_s=30.0), quiet(), capacity=capacity)
    found = fmean(watch(simulation, 35, 50, lambda pool: pool.in_flight))
    assert 0.85 * capacity < found < 1.6 * capacity
    assert "only takes longer" in simulation.providers[0].snapshot().pools[0].reason


@pytest.mark.extended
def test_the_limit_does_not_creep_in_a_flood_of_a_quarter_of_an_hour():
    work_s = lognormal(0.4)
    calls = Arrivals(customers=["quiet"], per_s=2.0, work_s=work_s)
    simulation = simulate(flood(since_s=30.0, work_s=work_s), calls)
    assert fmean(watch(simulation, 870, 930, lambda pool: pool.in_flight)) < 1.5 * 8


@pytest.mark.extended
def test_a_service_with_capacity_for_a_flood_holds_it_back_in_slow_start_only():
    simulation = simulate(flood(40, since_s=20.0), quiet(), capacity=1000)
    assert not any(watch(simulation, 22, 60, lambda pool: pool.waiting or protection_of(pool).is_capacity_known))


@pytest.mark.extended
def test_limit_is_lifted_when_only_one_customer_is_left():
    simulation = simulate(flood(), quiet(until_s=20.0))
    assert all(watch(simulation, 10, 20, lambda pool: pool.waiting))
    assert not any(watch(simulation, 85, 100, lambda pool: pool.waiting))


def test_a_customer_that_is_alone_from_the_start_is_never_rejected():
    simulation = simulate(flood(200, work_s=lognormal(0.2)), capacity=3)
    simulation.run(60.0)
    assert not Summary.of(simulation.requests).rejected
    assert 0 == pool_of(simulation).waiting


def test_the_limit_ends_with_the_flood():
    simulation = simulate(flood(until_s=20.0), quiet())
    assert all(watch(simulation, 10, 20, lambda pool: protection_of(pool).is_capacity_known))
    assert not any(watch(simulation, 33, 35, lambda pool: protection_of(pool).is_capacity_known))


@pytest.mark.extended
def test_limit_grows_with_the_capacity():
    simulation = simulate(flood(200), quiet(), capacity=4, changes={20.0: Service(capacity=64, is_fifo=True)})
    assert fmean(watch(simulation, 40, 45, lambda pool: pool.in_flight)) > 55


@pytest.mark.extended
def test_throughput_is_kept_when_the_service_slows_during_a_flood():
    slower = Service(capacity=8, is_fifo=True, speed=0.25)
    simulation = simulate(flood(), quiet(), changes={20.0: slower})
    simulation.run(100.0)
    assert simulation.useful_s(40.0) > 0.9 * simulation.possible_s(40.0)


def test_configured_range_holds_for_probes_quiet_customers_and_long_calls():
    calls = Arrivals(customers=[f"user {n}" for n in range(40)], per_s=10.0, away_s=constant(3.0), path="/chat")
    simulation = simulate(flood(), quiet(), calls, capacity=3, queue={"max_concurrent": "6-20"})
    assert 20 == max(watch(simulation, 0, 40, lambda pool: pool.in_flight))
    simulation = simulate(flood(), quiet(), capacity=3, queue={"max_concurrent": "6-20"})
    assert 6 == min(watch(simulation, 5, 40, lambda pool: pool.in_flight))


def test_max_concurrent_total_applies_to_quiet_customers():
    calls = [SentRequest(0.1, f"user {number}", 0.0, external_s=3.0) for number in range(30)]
    assert 10 == max(watch(simulate(calls, queue={"max_concurrent_total": 10}), 0, 9, lambda pool: pool.in_flight))


@pytest.mark.extended
def test_long_calls_neither_wait_nor_use_the_window_during_a_flood():
    calls = Arrivals(customers=[f"user {n}" for n in range(20)], per_s=10.0, away_s=lognormal(5.0), path="/chat")
    simulation = simulate(flood(since_s=40.0), quiet(), calls)
    simulation.run(70.0)
    assert 0.0 == max(waits_s(simulation.select(path="/chat", since_s=40.0)))
    assert simulation.useful_s(50.0) > 0.85 * simulation.possible_s(50.0)
    assert Summary.of(simulation.select(customer="quiet", since_s=50.0, until_s=69.0)).p95_s < 0.15


@pytest.mark.extended
def test_long_polls_of_the_others_do_not_put_a_flood_ahead_of_them():
    users = [f"user {n}" for n in range(20)]
    polls = Arrivals(customers=users, per_s=5.0, away_s=constant(10.0), path="/poll")
    pages = Arrivals(customers=users, per_s=60.0, work_s=WORK)
    simulation = simulate(flood(since_s=30.0), quiet(), polls, pages)
    simulation.run(70.0)
    others = [one for one in simulation.select(path="/", since_s=35.0, until_s=60.0) if one.sent.customer != "flood"]
    assert Summary.of(others).p99_s < 0.5


@pytest.mark.parametrize("seed", extended_except([0, 1, 3, 9, 10], 0))
def test_flood_on_a_new_route_is_limited(seed):
    simulation = simulate(flood(200, since_s=30.0, path="/export", work_s=lognormal(0.5)), quiet(), seed=seed)
    simulation.run(60.0)
    assert Summary.of(simulation.select(customer="quiet", since_s=45.0, until_s=58.0)).median_s < 0.3


@pytest.mark.extended
def test_a_path_that_the_flood_does_not_slow_down_does_not_wait():
    cached = Arrivals(customers=[f"user {n}" for n in range(20)], per_s=100.0, away_s=lognormal(0.005), path="/cached")
    simulation = simulate(flood(since_s=10.0), quiet(), cached)
    simulation.run(30.0)
    assert protection_of(pool_of(simulation)).is_capacity_known
    assert 0.0 == max(waits_s(simulation.select(path="/cached", since_s=15.0)))


@pytest.mark.extended
def test_abandoned_requests_do_not_distort_the_capacity_estimate():
    users = [f"user {number}" for number in range(40)]
    simulation = simulate(
        Arrivals(customers=users, per_s=80.0, work_s=WORK),
        Arrivals(customers=users, per_s=400.0, work_s=WORK, timeout_s=constant(0.3), since_s=30.0),
    )
    assert 6 < fmean(watch(simulation, 40, 50, lambda pool: protection_of(pool).automatic.capacity)) < 16


def test_slow_start_rejects_nobody():
    calls = [SentRequest(12.0, "batch", 0.0, external_s=30.0, path="/chat") for _ in range(500)]
    simulation = simulate(Arrivals(customers=["other"], per_s=1.0, away_s=constant(2.0)), calls, queue={"max_wait": 2})
    simulation.run(50.0)
    chats = simulation.select(path="/chat")
    assert (500, pytest.approx(2.0, abs=0.01)) == (Summary.of(chats).served, max(waits_s(chats)))


@pytest.mark.parametrize("is_flood_held", [True, False])
def test_a_harmless_wave_lets_in_only_the_surge_that_has_waited_since(is_flood_held):
    slow_start = SlowStart()
    assert not slow_start.admits(0.0, running_excess=3)
    slow_start.review(0.1, 3, has_signs_of_harm=False, is_flood_held=is_flood_held)
    for _ in range(3):
        slow_start.note_end(began_at=0.0)

    slow_start.review(5.0, 0, has_signs_of_harm=False, is_flood_held=is_flood_held)
    assert is_flood_held == slow_start.admits(5.0, running_excess=100)


def test_longer_calls_of_one_customer_on_the_route_of_the_others_are_no_slowdown():
    pages = Arrivals(customers=[f"user {n}" for n in range(20)], per_s=40.0, work_s=WORK)
    simulation = simulate(pages, ClosedLoop(customer="long", number=50, away_s=lognormal(1.0), since_s=30.0))
    assert not any(watch(simulation, 30, 45, lambda pool: protection_of(pool).is_capacity_known))


def test_probe_steps_are_aligned_across_machines_with_different_uptimes():
    steps = set()
    for uptime_s in (17.0, 90_001.5):
        limit = AutomaticLimit(uptime_s, Proof(), WarmUp(), 1_700_000_003.0 - uptime_s)
        limit.tick(uptime_s + 0.6, has_backlog=False)
        steps.add(limit.probes.number)
    assert 1 == len(steps)


def test_route_table_is_bounded_and_evicts_idle_routes():
    limit = AutomaticLimit(0.0, Proof(), WarmUp())
    for number in range(10_000):
        limit.observe(0.0, "anna", f"GET /{number}", 0.01, 1, 0)
    assert len(limit.routes) <= 257
    limit.tick(60.0, has_backlog=False)
    limit.observe(60.0, "anna", "GET /chat", 0.01, 1, 0)
    assert {"GET /chat"} == set(limit.routes)


def test_number_of_token_buckets_is_bounded():
    surges = SurgeDetector()
    for number in range(20_000):
        surges.bucket(0.0, f"customer {number}")
    assert len(surges._buckets) <= 10_000


class HeaderObeyingSimulation(Simulation):
    """Adds a client that always has as many requests under way as ``X-EZTHROTTLE-MAX-CONCURRENT`` allows."""

    def __init__(self, capacity, *traffic, work_s):
        super().__init__(Service(capacity=capacity, is_fifo=True), traffic, queue={"trust_keys": True})
        self._work_s = work_s
        self._draws = Random(0)
        self._under_way = 0
        self.allowed = 1
        self._loop.at(0.0, self._fill)

    def _fill(self):
        while self._under_way < self.allowed:
            self._under_way += 1
            self._send(SentRequest(self._loop.now, "obedient", self._work_s(self._draws)), self._on_response)

    def _on_response(self, request):
        self._under_way -= 1
        pool = pool_of(self)
        self.allowed = fair_rate(max(pool.root.children.values(), key=lambda flow: flow.served), pool)[1]
        self._fill()


@pytest.mark.extended
@pytest.mark.parametrize(("capacity", "seconds", "others"), [(4, 900.0, 5), (16, 300.0, 0), (100, 130.0, 5)])
def test_client_that_obeys_the_headers_gets_idle_capacity_at_low_latency(capacity, seconds, others):
    work_s = lognormal(0.4, 0.3)
    calls = [Arrivals(customers=[f"user {n}"], per_s=0.1, work_s=work_s) for n in range(others)]
    simulation = HeaderObeyingSimulation(capacity, *calls, work_s=work_s)
    simulation.run(seconds + 10.0)
    assert simulation.useful_s(seconds - 60.0, seconds) > 0.75 * 60.0 * capacity
    # The announced window is a sawtooth, so a single minute may lie on its peak.
    assert Summary.of(simulation.select(since_s=seconds / 2, until_s=seconds)).median_s < 2.0 * 0.4


def test_ticks_that_see_only_the_peaks_of_polls_do_not_raise_the_usual_concurrency():
    usual = UsualConcurrency()
    for _ in range(100):
        usual.busy_s = 20 * 0.1
        usual.learn([RouteLatency("/", 0.0, running=19)], elapsed_s=1.0, weight=0.1)
    assert 2.0 == pytest.approx(usual.running, rel=0.01)
