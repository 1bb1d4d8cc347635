"""Load shedding on simulated servers with few threads: whom it protects, whom it spares, and when it ends."""

from collections import Counter

import pytest

from ezthrottle_provider import Customer
from ezthrottle_provider.internal.request_keys import public_hash
from testsupport.simulation.traffic import Outcome, Process, SentRequest, Service, Summary, constant

from .scenarios import FIRST_UNSEEN, NOTHING_SET, Scenario, check_nothing_is_rejected, check_protection, failures


def flood(**options):
    return Scenario(**options).add_quiet().add_connections("flood", 48)


def with_weights(**weights):
    customers = {
        name: {"weight": weight, "key_hashes": [public_hash(name.encode())]} for name, weight in weights.items()
    }
    return {**NOTHING_SET, "customers": customers}


def rejected(simulation, **period):
    return Counter(request.sent.customer for request in simulation.select(**period) if request.reason)


@pytest.mark.parametrize(("workers", "threads"), [(2, 1), (4, 1), (2, 2), (1, 4)])
def test_shedding_protects_quiet_customers_and_keeps_throughput(workers, threads):
    assert "" == check_protection(flood(workers=workers, threads=threads))


def test_control_quiet_customers_are_delayed_without_shedding():
    assert "times as long" in check_protection(flood(), {**NOTHING_SET, "shed_floods": False})


def test_shedding_works_beside_a_fixed_limit():
    assert "" == check_protection(flood(workers=1, threads=4), {**NOTHING_SET, "max_concurrent": 4})


def with_scripts(customers, threads, name="flood", **options):
    scenario = Scenario(**options).add_quiet()
    for number in range(customers):
        scenario.add_connections(f"{name} {number}", threads)
    return scenario


@pytest.mark.parametrize(
    ("flooders", "threads", "workers"), [(3, 16, 4), (6, 8, 2)], ids=["many threads", "long waits"]
)
def test_several_flooders_are_shed(flooders, threads, workers):
    assert "" == check_protection(with_scripts(flooders, threads, workers=workers))


@pytest.mark.parametrize("is_shared", [True, False])
def test_a_shared_queue_is_shed_as_one(is_shared):
    queue = {"resolve": lambda key: Customer(key, tier=key.split()[0]), "tiers": {"quiet": {}}}
    queue["tiers"]["free"] = {"shared_queue": is_shared}
    assert is_shared == ("" == check_protection(with_scripts(48, 1, "free"), queue))


def monitor():
    return [SentRequest(5.0 * number, "192.0.2.9", 0.001) for number in range(12)]


def test_an_uptime_monitor_is_no_victim_and_keeps_no_flooder_shed():
    assert not rejected(Scenario(workers=2, traffic=[monitor()]).add_connections("flood", 100).run())
    simulation = Scenario(traffic=[monitor()]).add_quiet(until_s=30.0).add_connections("flood", 48).run()
    assert rejected(simulation, until_s=30.0)
    assert not rejected(simulation, since_s=45.0)


def test_anonymous_visitors_are_victims():
    visitors = [f"192.0.2.{number}" for number in range(20)]
    scenario = Scenario().add_arrivals(visitors, 0.08, path="/quiet").add_connections("flood", 48)
    assert "" == check_protection(scenario)


def test_a_scraper_with_many_addresses_is_shed_as_one():
    scenario = Scenario().add_quiet()
    for number in range(60):
        scenario.add_connections(f"192.0.2.{number}", 1)
    assert "" == check_protection(scenario)


def test_only_the_flooding_address_is_shed():
    scenario = Scenario().add_quiet().add_arrivals(["192.0.2.1"], 0.02).add_connections("192.0.2.2", 48)
    assert {"192.0.2.2"} == set(rejected(scenario.run()))


def test_a_flood_of_few_but_slow_requests_is_shed():
    scenario = Scenario(seconds=90.0).add_quiet(0.1).add_connections("exports", 24, work_s=constant(0.5))
    ours, bare = (Summary.of(scenario.run(queue).select(path="/quiet", since_s=60.0)) for queue in (NOTHING_SET, None))
    assert ours.median_s < bare.median_s / 3


def test_a_flood_that_began_alone_is_shed_when_others_come():
    scenario = Scenario(seconds=70.0).add_connections("flood", 48, since_s=0.0).add_quiet(since_s=30.0)
    assert "" == check_protection(scenario)


def test_a_customer_that_already_filled_the_workers_is_shed_once_its_queue_lasts():
    scenario = flood(workers=2, work_s=0.1, seconds=150.0).add_connections("flood", 2, since_s=0.0)
    assert "" == check_protection(scenario)


def test_a_customer_whom_each_worker_sees_only_rarely_is_protected():
    scenario = Scenario(work_s=0.2, seconds=300.0).add_quiet(0.005).add_connections("flood", 48)
    assert Summary.of(scenario.run().select(path="/quiet", since_s=100.0)).median_s < 1.0


def test_a_pause_does_not_make_a_flood_usual():
    scenario = Scenario(seconds=80.0).add_connections("flood", 48, since_s=0.0, until_s=30.0)
    scenario.add_connections("flood", 2, since_s=30.0).add_connections("flood", 46, since_s=32.0)
    assert "" == check_protection(scenario.add_quiet(since_s=35.0))


def test_shedding_takes_over_when_the_automatic_limit_opens_to_all_threads():
    changes = {0.0: Service(capacity=4, is_fifo=True), 50.0: Service()}
    scenario = Scenario(workers=1, threads=8, work_s=0.1, seconds=90.0, changes=changes)
    scenario.add_connections("flood", 48, since_s=30.0).add_quiet(until_s=29.0).add_quiet(since_s=40.0)
    assert "" == check_protection(scenario)


def test_flooders_are_served_by_their_weights():
    scenario = Scenario().add_quiet().add_connections("large", 24).add_connections("small", 24)
    requests = scenario.run(with_weights(large=3, small=1)).select(since_s=30.0)
    served = Counter(request.sent.customer for request in requests if request.outcome is Outcome.SERVED)
    assert 2.0 < served["large"] / served["small"] < 4.0


def test_a_flooder_keeps_its_share_while_others_keep_the_queue_long():
    scenario = flood()
    for number in range(10):
        scenario.add_connections(f"busy {number}", 2, since_s=25.0)
    simulation = scenario.run()
    assert Summary.of(simulation.select(customer="flood", since_s=35.0)).served * scenario.work_s > 25.0 * 4 / 15


def test_a_customer_whose_weight_entitles_it_to_its_load_is_not_shed():
    assert not rejected(flood().run(with_weights(flood=100)))


def test_throughput_is_kept_under_a_flood_too_large_to_shed():
    scenario = Scenario(workers=1, work_s=0.01, seconds=40.0).add_quiet().add_connections("flood", 300, rejected_s=0.0)
    simulation = scenario.run()
    assert rejected(simulation)
    assert simulation.useful_s(30.0, 40.0) >= 8.5


HARMLESS = {
    "an import with eight threads": with_scripts(1, 8, workers=2),
    "six such imports, behind which others wait for less than a second": with_scripts(6, 8),
    "a browser that loads many thumbnails": with_scripts(1, 6, workers=1, work_s=0.1),
    "a customer that is alone": Scenario().add_connections("flood", 48),
    "a burst": Scenario().add_quiet().add_connections("large", 30, until_s=17.0),
    "one large batch": Scenario(workers=1).add_quiet().add_connections("large", 200, most=200),
    "a large customer that delays nobody": Scenario().add_quiet().add_connections("large", 5),
    "equal customers": Scenario().add_connections("a", 24).add_connections("b", 24, since_s=30.0, until_s=40.0),
    "a slow upstream": (
        Scenario(changes={20.0: Service(speed=0.3), 35.0: Service()}).add_quiet().add_arrivals(["large"], 0.6)
    ),
}


@pytest.mark.parametrize("name", HARMLESS)
def test_harmless_traffic_is_not_shed(name):
    assert "" == check_nothing_is_rejected(HARMLESS[name])


def test_shedding_ends_when_the_others_have_left():
    simulation = Scenario().add_quiet(until_s=30.0).add_connections("flood", 48).run()
    assert rejected(simulation, until_s=30.0)
    assert not rejected(simulation, since_s=42.0)


def test_a_burst_after_the_end_of_a_flood_is_not_shed():
    scenario = Scenario().add_quiet().add_connections("flood", 48, until_s=30.0)
    simulation = scenario.add_connections("flood", 30, since_s=45.0, most=30).run()
    assert rejected(simulation, until_s=30.0)
    assert not rejected(simulation, since_s=31.0)


def test_the_dashboard_and_the_alert_show_the_wait_and_who_causes_it(monkeypatch):
    monkeypatch.setattr(Process, "is_monitored", True)
    levels = {}
    waits_s = {}
    for sheds in (False, True):
        scenario = flood(workers=1, threads=2)
        scenario.seconds = 10.0  # so that the simulation stops during the flood
        (provider,) = scenario.run({**with_weights(flood=1), "shed_floods": sheds}).providers
        finding = provider.runtime.monitor.findings[0]
        assert finding.text.startswith("flood sends far more than its share, on GET /")
        assert "; requests wait about" in finding.text
        levels[sheds] = finding.level
        waits_s[sheds] = provider.snapshot().within_share_wait_s

    assert {False: "alarm", True: "notice"} == levels
    assert waits_s[True] < 0.3 < 1.0 < waits_s[False]


@pytest.mark.extended
def test_at_most_one_in_a_hundred_calm_scenarios_has_a_rejection():
    assert len(failures("calm", range(FIRST_UNSEEN, FIRST_UNSEEN + 200))) <= 2
