"""One customer's long requests beside quiet customers, on a simulated service with eight places."""

from dataclasses import replace

import pytest

from ezthrottle_provider import Customer
from ezthrottle_provider.config import load
from ezthrottle_provider.monitor.sampler import wait_cause
from ezthrottle_provider.scheduling.protection.long_requests.spans import Span
from ezthrottle_provider.scheduling.protection.rules import protection_of
from ezthrottle_provider.scheduling.protection.thread_cap.rejections import is_in_burst
from testsupport.marks import each_value_once, extended_except
from testsupport.simulation.traffic import Arrivals, ClosedLoop, SentRequest, Service, Simulation, Summary, uniform

pytestmark = pytest.mark.slow

SERVERS = {
    "hidden pool": ({}, {}),
    "hidden pool behind threads": ({"threads": 32}, {}),
    "as many threads": ({"threads": 8}, {}),
    "fixed limit": ({}, {"max_concurrent": 8}),
    "fixed limit behind threads": ({"threads": 32}, {"max_concurrent": 8}),
}
SERVICE = Service(capacity=8, is_fifo=True)
BEGINS_S, JUDGED_S, ENDS_S = 20.0, 38.0, 55.0


def about(seconds):
    return uniform(0.7 * seconds, 1.3 * seconds)


def quiet(until_s=ENDS_S):
    customers = [f"quiet {number}" for number in range(6)]
    return Arrivals(customers=customers, per_s=8, work_s=about(0.05), path="/items", until_s=until_s)


def exports(culprits=("noisy",)):
    same = {"work_s": about(3.0), "path": "/export", "since_s": BEGINS_S, "until_s": ENDS_S, "rejected_s": 0.5}
    return [ClosedLoop(customer=name, number=12 // len(culprits), **same) for name in culprits]


def stuck(culprits=("noisy",)):
    same = {"customers": culprits, "per_s": 2, "path": "/items"}
    return [
        Arrivals(work_s=about(0.05), until_s=BEGINS_S, **same),
        Arrivals(work_s=about(8.0), since_s=BEGINS_S, until_s=ENDS_S, **same),
    ]


def customer_of(key):
    return Customer(key, name=key.upper(), tier="free" if key.startswith("free") else "")


def run(traffic, server="hidden pool", *, until_s=ENDS_S + 20, changes=None, seed=0, **options):
    process, limit = SERVERS[server]
    queue = {"resolve": customer_of, "tiers": {"free": {"shared_queue": True}}, **limit, **options}
    simulation = Simulation(SERVICE, traffic, queue=queue, changes=changes, seed=seed, **process)
    simulation.run(until_s)
    return simulation


def of_quiet(simulation, since_s=0.0):
    return Summary.of([one for one in simulation.select(since_s=since_s) if one.sent.customer.startswith("quiet")])


@pytest.mark.parametrize("incident", [exports, stuck])
@pytest.mark.parametrize("server", SERVERS)
def test_quiet_customers_stay_quick_and_the_service_stays_busy(server, incident):
    simulation = run([quiet(), *incident()], server)
    assert of_quiet(simulation, JUDGED_S).p95_s < 0.25
    assert {} == of_quiet(simulation).rejected
    assert simulation.useful_s(JUDGED_S, ENDS_S) > 0.5 * SERVICE.capacity * (ENDS_S - JUDGED_S)


@pytest.mark.parametrize(("server", "incident"), each_value_once(SERVERS, [exports, stuck]))
def test_control_without_the_reserve_they_wait(server, incident):
    assert of_quiet(run([quiet(), *incident()], server, reserve=False), JUDGED_S).p95_s > 0.5


@pytest.mark.parametrize("incident", [exports, stuck])
@pytest.mark.parametrize("server", extended_except(["hidden pool", "fixed limit"], "hidden pool"))
@pytest.mark.parametrize(("pattern", "number"), [("noisy {}", 3), ("free {}", 12), ("10.0.{}.1", 12)])
def test_several_culprits_a_shared_queue_and_a_crowd_are_held_together(pattern, number, server, incident):
    simulation = run([quiet(), *incident([pattern.format(one) for one in range(number)])], server)
    assert of_quiet(simulation, JUDGED_S).p95_s < 0.25
    assert {} == of_quiet(simulation).rejected


@pytest.mark.parametrize("server", ["hidden pool", "fixed limit"])
def test_a_customer_who_always_exports_a_little_is_held_when_it_takes_everything(server):
    usual = ClosedLoop(customer="noisy", number=1, work_s=about(3.0), path="/export", until_s=ENDS_S)
    assert of_quiet(run([quiet(), usual, *exports()], server), JUDGED_S).p95_s < 0.25


@pytest.mark.parametrize("seed", range(3))
def test_exports_that_wait_behind_a_victim_are_not_taken_for_places(seed):
    [script] = exports()
    victim = SentRequest(BEGINS_S + 0.01, "quiet 0", 0.05, path="/items")
    traffic = [quiet(), replace(script, number=10), [victim], replace(script, number=2, since_s=BEGINS_S + 0.02)]
    later = run(traffic, seed=seed).select(path="/items", since_s=BEGINS_S + 6.0)
    assert max(one.ended_s - one.sent.at_s for one in later) < 0.3


@pytest.mark.parametrize("seed", extended_except(range(3), 0))
def test_exports_are_held_from_a_busy_workers_fifth_second(seed):
    since_s = 4.0
    customers = [f"quiet {number}" for number in range(12)]
    busy = Arrivals(customers=customers, per_s=60, work_s=about(0.02), path="/items", until_s=30.0)
    early = ClosedLoop(customer="noisy", number=12, work_s=about(1.0), path="/export", since_s=since_s, until_s=30.0)
    simulation = run([busy, early], until_s=45.0, seed=seed)
    assert of_quiet(simulation, since_s + 18.0).p95_s < 0.3
    assert {} == of_quiet(simulation).rejected


@pytest.mark.parametrize("server", SERVERS)
def test_a_lone_customer_gets_everything(server):
    own = Arrivals(customers=["noisy"], per_s=4, work_s=about(0.05), path="/items", until_s=ENDS_S)
    ours, without = (run([own, *exports()], server, reserve=reserve) for reserve in (True, False))
    assert ours.useful_s() >= 0.99 * without.useful_s()
    assert "fair_share" not in Summary.of(ours.requests).rejected


@pytest.mark.parametrize(("every_s", "is_capped"), [(15, False), (1, True)], ids=["a monitor", "control: visitors"])
def test_a_few_anonymous_requests_are_no_reason_to_reject_the_only_customer(every_s, is_capped):
    anonymous = [SentRequest(at_s, "192.0.2.1", 0.005) for at_s in range(0, int(ENDS_S), every_s)]
    simulation = run([anonymous, *exports()], "as many threads")
    assert is_capped == bool(Summary.of(simulation.select(customer="noisy")).rejected)


def charts(for_s):
    """Return 36 connections that ask for a chart at once, and go on for this long."""
    times = {"since_s": BEGINS_S, "until_s": BEGINS_S + for_s, "rejected_s": 0.5}
    return ClosedLoop(customer="noisy", number=36, work_s=about(1.5), path="/chart", **times)


def test_a_page_of_long_requests_is_delayed_and_not_rejected():
    page = Summary.of(run([quiet(), charts(for_s=0.9)], "as many threads").select(customer="noisy"))
    assert ({}, 36) == (page.rejected, page.served)


def test_control_a_script_that_goes_on_is_rejected():
    simulation = run([quiet(), charts(for_s=ENDS_S - BEGINS_S)], "as many threads")
    assert "fair_share" in Summary.of(simulation.select(customer="noisy")).rejected
    assert of_quiet(simulation, JUDGED_S).p95_s < 0.25


@pytest.mark.parametrize(
    ("began_and_lasted", "now", "wait_s", "expected"),
    [
        pytest.param([(100, 2), (102, 2)], 104, 3.5, True, id="came with the first"),
        pytest.param([(100, 2), (102, 2)], 104, 2.0, False, id="came after the first response"),
        pytest.param([(90, 2), (100, 2), (102, 2)], 104, 3.5, True, id="a page before a pause does not count"),
        pytest.param([(100, 20)], 120, 19.5, False, id="too much for a page"),
    ],
)
def test_what_belongs_to_a_burst(began_and_lasted, now, wait_s, expected):
    spans = [Span("noisy", "", "/chart", *times, is_running=False) for times in began_and_lasted]
    assert expected == is_in_burst(now, wait_s, spans)


@pytest.mark.parametrize("server", ["hidden pool", "as many threads"])
def test_the_culprits_short_requests_pass(server):
    polls = Arrivals(customers=["noisy"], per_s=1, work_s=about(0.01), path="/status", until_s=ENDS_S)
    simulation = run([quiet(), polls, *exports()], server)
    assert Summary.of(simulation.select(path="/status", since_s=JUDGED_S)).p95_s < 0.25


def test_long_polls_are_neither_held_nor_blamed_when_the_service_slows_down(caplog):
    polls = ClosedLoop(customer="listener", number=12, away_s=about(6.0), path="/poll", since_s=10.0, until_s=ENDS_S)
    simulation = run([quiet(), polls], changes={30.0: Service(capacity=8, is_fifo=True, speed=0.2)})
    assert {0.0} == {one.began_s - one.sent.at_s for one in simulation.select(path="/poll", since_s=BEGINS_S)}
    assert "W049" not in caplog.text


def test_a_cap_that_does_not_help_is_lifted():
    polls = ClosedLoop(customer="listener", number=12, away_s=about(3.0), path="/poll", since_s=BEGINS_S)
    simulation = run([quiet(200), polls], changes={BEGINS_S: Service(capacity=8, speed=0.2)}, until_s=200)

    def is_held(since_s, until_s):
        return any(
            one.began_s != one.sent.at_s for one in simulation.select(path="/poll", since_s=since_s, until_s=until_s)
        )

    assert (True, False) == (is_held(25, 35), is_held(120, 190))


@pytest.mark.parametrize("server", SERVERS)
def test_the_culprit_is_named_while_it_lasts(server, caplog):
    simulation = run([quiet(200), *exports()], server, until_s=30.0)
    [warning] = [line for line in caplog.messages if "W049" in line]
    assert "NOISY occupies the service with long requests to GET /export" in warning
    assert "If others suffer, run `ezthrottle pause noisy`." in warning

    [provider] = simulation.providers
    simulation.run(ENDS_S + 15)
    assert [] == provider.runtime.long_requests.occupations(provider.runtime.gate.clock())
    simulation.run(ENDS_S + 60)
    assert () == protection_of(provider.runtime.gate.scheduler.pools["default"]).containment.bulkheads


@pytest.mark.parametrize("incident", [exports, stuck])
@pytest.mark.parametrize(("path", "hit_s"), [("/cached", 0.02), ("/items", 0.005)], ids=["another route", "the same"])
def test_requests_that_need_no_place_do_not_hide_the_harm(path, hit_s, incident):
    cached = Arrivals(customers=["reader"], per_s=20, away_s=about(hit_s), path=path, until_s=ENDS_S)
    assert of_quiet(run([quiet(), cached, *incident()]), JUDGED_S).p95_s < 0.25


@pytest.mark.parametrize("seed", [2, 4, 6, 9, 20, 21])
def test_a_cached_route_does_not_vouch_for_exports_before_the_other_routes_have_answered(seed):
    cached = Arrivals(customers=["reader"], per_s=20, away_s=about(0.02), path="/cached", until_s=ENDS_S)
    assert of_quiet(run([quiet(), cached, *exports()], seed=seed), JUDGED_S).p95_s < 0.25


@pytest.mark.parametrize(("reserve", "expected"), [(True, True), (False, False)])
def test_long_requests_that_compute_are_capped_although_one_still_delays_the_others(reserve, expected):
    customers = [f"quiet {number}" for number in range(3)]
    small = Arrivals(customers=customers, per_s=2, work_s=about(0.05), path="/items", until_s=150)
    lists = ClosedLoop(customer="noisy", number=8, work_s=about(0.7), path="/list", since_s=BEGINS_S, until_s=150)
    queue = {"resolve": customer_of, "reserve": reserve}
    simulation = Simulation(Service(capacity=1, is_fifo=False), [small, lists], queue=queue)
    simulation.run(170)
    assert expected == (of_quiet(simulation, JUDGED_S).median_s < 0.2)


def test_a_limit_that_is_too_small_for_a_reserve_is_protected_too():
    assert of_quiet(run([quiet(), *exports()], "fixed limit", max_concurrent=3), JUDGED_S).p95_s < 0.25


def long_exports(number=12, seconds=20.0):
    return ClosedLoop(customer="noisy", number=number, work_s=about(seconds), path="/export", since_s=BEGINS_S)


@pytest.mark.parametrize("server", extended_except(SERVERS, "hidden pool", "fixed limit"))
def test_victims_outwait_a_first_wave_that_is_longer_than_max_wait(server):
    victims = of_quiet(run([quiet(90), long_exports()], server, until_s=120))
    assert ({}, victims.total) == (victims.rejected, victims.served)


def in_every_slot(seconds=20.0):
    """Return long exports that take the reserve too: two further customers start one each."""
    others = [replace(long_exports(1, seconds), customer=f"noisy {number}") for number in range(2)]
    return [long_exports(seconds=seconds), *others]


def test_victims_outwait_a_first_wave_that_takes_the_reserve_too():
    assert {} == of_quiet(run([quiet(), *in_every_slot()], "fixed limit")).rejected


@pytest.mark.parametrize("max_wait", [5, 10, 10.0])
def test_a_max_wait_that_was_set_holds_for_victims_too(max_wait):
    simulation = run([quiet(90), *in_every_slot()], "fixed limit", until_s=120, max_wait=max_wait)
    assert of_quiet(simulation).rejected["max_wait"] > 10
    assert max_wait == pytest.approx(max(waited_s(one) for one in simulation.select(path="/items")), abs=0.3)


def test_max_wait_stays_unset_through_a_file_and_an_update(tmp_path):
    file = tmp_path / "ezthrottle.toml"
    file.write_text("[inbound]\nmax_queue = 5\n")
    config = load(file).updated(max_concurrent=4)
    assert (10, 60) == (config.max_wait, config.max_wait_in_outage)
    assert 10 == config.updated(max_wait=10.0).max_wait_in_outage


def test_the_dashboard_says_why_the_culprit_waits():
    [provider] = run([quiet(), long_exports()], until_s=45).providers
    pool = provider.runtime.gate.scheduler.pools["default"]
    causes = {(name.partition(" ")[0], wait_cause(flow)) for name, flow in pool.root.children.items()}
    assert ("id:noisy", "long requests") in causes
    assert ("id:quiet", "long requests") not in causes


def waited_s(request):
    return (request.ended_s if request.began_s is None else request.began_s) - request.sent.at_s


def test_victims_wait_for_a_minute_at_most():
    simulation = run([quiet(40), *in_every_slot(200)], "fixed limit", until_s=120)
    assert 60.0 == pytest.approx(max(waited_s(one) for one in simulation.select(path="/items")), abs=1.0)


def test_the_culprits_own_requests_get_no_more_time():
    simulation = run([quiet(90), long_exports()], "fixed limit", until_s=120)
    ended = [one for one in simulation.select(path="/export") if one.ended_s is not None]
    assert 10.0 == pytest.approx(max(map(waited_s, ended)), abs=0.3)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("places", "per_s", "culprits", "stuck_s"), [(8, 20, 1, 1.2), (20, 5, 1, 4.0)])
def test_an_outage_does_not_become_usual_before_its_cause_is_found(places, per_s, culprits, stuck_s, seed):
    same = {"customers": [f"noisy {number}" for number in range(culprits)], "path": "/items"}
    traffic = [
        Arrivals(customers=["quiet 0", "quiet 1"], per_s=per_s, work_s=about(0.05), path="/items", until_s=70),
        Arrivals(per_s=1.8 * places / stuck_s, work_s=about(0.05), until_s=BEGINS_S, **same),
        Arrivals(per_s=1.8 * places / stuck_s, work_s=about(stuck_s), since_s=BEGINS_S, until_s=70, **same),
    ]
    simulation = Simulation(Service(capacity=places, is_fifo=True), traffic, queue={"resolve": customer_of}, seed=seed)
    simulation.run(90)
    assert of_quiet(simulation, 45).median_s < 0.1


@pytest.mark.parametrize(("polls_from_s", "slow_from_s"), [(15.0, 40.0), (45.0, 30.0)], ids=["before", "after"])
def test_polls_a_little_longer_than_other_requests_are_no_flood_in_a_slowdown(polls_from_s, slow_from_s):
    customers = [f"quiet {number}" for number in range(20)]
    usual = Arrivals(customers=customers, per_s=12, work_s=about(1.0), path="/items", until_s=90)
    polls = ClosedLoop(customer="listener", number=70, away_s=about(4.0), path="/poll", since_s=polls_from_s)
    changes = {slow_from_s: Service(capacity=32, speed=0.45)}
    simulation = Simulation(Service(capacity=32), [usual, polls], queue={"resolve": customer_of}, changes=changes)
    simulation.run(90)
    started = [one for one in simulation.select(path="/poll", since_s=60) if one.began_s is not None]
    assert max(map(waited_s, started)) < 1.0
