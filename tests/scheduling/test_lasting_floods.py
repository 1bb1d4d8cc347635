"""The automatic limit lasts through a deploy, and finds floods that have become usual; in virtual time."""

import json
from contextlib import closing
from math import log

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider import Provider
from ezthrottle_provider.scheduling.protection.automatic.flood_reports import FloodReport, RouteBaseline
from ezthrottle_provider.scheduling.protection.automatic.latency_baseline import LogMean
from ezthrottle_provider.scheduling.protection.automatic.window import Slowdown
from ezthrottle_provider.scheduling.protection.floods.customers import LOOK_S
from ezthrottle_provider.scheduling.protection.rules import protection_of
from ezthrottle_provider.sharing.flood_board import Posting, RedisBoard, encode_posting, parse_posting
from testsupport.simulation.traffic import Arrivals, ClosedLoop, Service, Simulation, Summary, lognormal

pytestmark = pytest.mark.slow

WORK_S = 0.3
WORK = lognormal(WORK_S, 0.3)
DATABASE = Service(capacity=6, is_fifo=True)
NOTHING_SET = {"trust_keys": True}
RELOAD_AT_S = 50.0


def quiet(**options):
    return Arrivals(customers=[f"quiet {number}" for number in range(8)], per_s=5.0, work_s=WORK, **options)


def flood(number=60, customer="flooder", **options):
    return ClosedLoop(customer=customer, number=number, work_s=WORK, rejected_s=1.0, **options)


def quiet_slowdown(simulation, since_s, work_s=WORK_S):
    simulation.run(since_s + 30.0)
    requests = simulation.select(since_s=since_s, until_s=since_s + 20.0)
    return Summary.of([one for one in requests if one.sent.customer.startswith("quiet")]).median_s / work_s


def reloaded(state_dir, *traffic, **options):
    """Return three workers that have contained a flood, at the moment at which they are replaced."""
    queue = {**NOTHING_SET, "state_dir": str(state_dir)}
    restarts = [(RELOAD_AT_S, number) for number in range(3)]
    traffic = [quiet(), *(traffic or [flood(since_s=30.0)])]
    simulation = Simulation(DATABASE, traffic, queue=queue, processes=3, restarts=restarts, **options)
    simulation.run(RELOAD_AT_S)
    return simulation


def test_new_workers_keep_a_flood_contained(tmp_path):
    assert quiet_slowdown(reloaded(tmp_path), RELOAD_AT_S + 5.0) < 3.0


def test_control_new_workers_miss_the_flood_without_a_state_dir():
    assert quiet_slowdown(reloaded(""), RELOAD_AT_S + 5.0) > 4.0


def test_a_report_is_private_and_names_nobody(tmp_path):
    reloaded(tmp_path)
    (path,) = tmp_path.glob("*.flood")
    assert 0o600 == path.stat().st_mode & 0o777
    assert not any(word in path.read_text() for word in ('"flooder"', "key:", "GET"))


def test_measurements_overrule_the_report_after_a_deploy_that_changes_the_service(tmp_path):
    slower_but_larger = Service(capacity=200, speed=0.5)
    simulation = reloaded(tmp_path, changes={RELOAD_AT_S: slower_but_larger})
    simulation.run(125.0)
    served = Summary.of(simulation.select(customer="flooder", since_s=110.0, until_s=120.0)).served
    assert served > 0.8 * 60 * 10.0 / (2 * WORK_S)


def test_a_report_does_not_limit_a_customer_that_it_does_not_name(tmp_path):
    traffic = [flood(since_s=30.0, until_s=RELOAD_AT_S), flood(12, "other", since_s=RELOAD_AT_S)]
    simulation = reloaded(tmp_path, *traffic, changes={RELOAD_AT_S: Service()})
    simulation.run(RELOAD_AT_S + 3.0)
    assert not any(provider.snapshot().pools[0].capacity for provider in simulation.providers)


def test_a_folder_that_cannot_be_written_is_logged_once_for_each_worker(tmp_path, caplog):
    (tmp_path / "file").touch()
    reloaded(tmp_path / "file")
    assert 1 <= caplog.text.count("cannot be told about a flood") <= 3


REPORT = FloodReport(["a"], {"b": RouteBaseline(log(0.3), 1.0, 0.1)}, 4.0, 1.0, Slowdown(LogMean(), LogMean()))
POSTING = Posting(1000.0, "worker", REPORT)


def test_a_report_reaches_another_machine_through_redis(store_server):
    options = {"redis_url": store_server.url, "secret": "s" * 32, "namespace": store_server.fresh_namespace()}
    with closing(Provider(**options)) as old, closing(Provider(**options)) as new:
        RedisBoard(old.runtime.controls.messages).write("default", encode_posting(POSTING))
        old.runtime.redis.sync_changes()
        new.runtime.redis.sync_changes()
        assert POSTING == parse_posting(RedisBoard(new.runtime.controls.messages).read("default"), 1001.0)


def test_an_expired_report_is_ignored():
    assert parse_posting(encode_posting(POSTING), 1031.0) is None


@pytest.mark.parametrize(
    "change",
    [{"window": 0}, {"window": None}, {"usual_running": -2}, {"flooders": ["a"] * 99}, {"routes": {"b": {}}}],
)
def test_an_implausible_report_is_ignored(change):
    posting = json.loads(encode_posting(POSTING))
    posting["report"] |= change
    assert parse_posting(json.dumps(posting).encode(), 1000.0) is None


@given(st.integers(0, 150), st.binary(max_size=20))
def test_a_damaged_report_is_ignored(length, garbage):
    assert parse_posting(encode_posting(POSTING)[:length] + garbage, 1000.0) is None


USUAL_FLOODS = {
    "at night": [quiet(until_s=20.0), flood(since_s=100.0), quiet(since_s=250.0)],
    "before the worker, alone": [flood(), quiet(since_s=250.0)],
    "slowly": [quiet(), *(flood(1, since_s=20.0 + 4 * number) for number in range(60))],
}


@pytest.mark.parametrize("began", USUAL_FLOODS)
def test_flood_that_has_become_usual_is_contained(began):
    ours, bare = (Simulation(DATABASE, USUAL_FLOODS[began], queue=queue) for queue in (NOTHING_SET, None))
    assert quiet_slowdown(ours, 280.0) < 2.5 < 8.0 < quiet_slowdown(bare, 280.0)


def test_a_customer_that_was_cleared_is_not_spared_while_it_grows_into_a_flood():
    work = lognormal(1.5, 0.3)
    others = Arrivals(customers=[f"quiet {number}" for number in range(8)], per_s=5.0, work_s=work)
    growing = [
        ClosedLoop(customer="flooder", number=1, work_s=work, rejected_s=1.0, since_s=30.0 + number)
        for number in range(120)
    ]
    service = Service(capacity=24, is_fifo=True)
    ours, bare = (Simulation(service, [others, *growing], queue=queue) for queue in (NOTHING_SET, None))
    assert quiet_slowdown(ours, 90.0, work_s=1.5) < 2.0 < 3.0 < quiet_slowdown(bare, 90.0, work_s=1.5)


def test_futile_holds_delay_only_their_suspect_and_only_briefly():
    ever_slower = {30.0 + 10 * step: Service(speed=0.9 ** (step + 1)) for step in range(12)}
    growing = [flood(1, since_s=20.0 + 4 * number) for number in range(30)]
    simulation = Simulation(Service(), [quiet(), *growing], queue=NOTHING_SET, changes=ever_slower)
    simulation.run(260.0)

    requests = simulation.select(since_s=100.0, until_s=255.0)
    delayed = [one.sent for one in requests if one.began_s - one.sent.at_s > 1.1 * LOOK_S]
    assert {"flooder"} == {sent.customer for sent in delayed}
    assert len({int(sent.at_s) for sent in delayed}) < 0.1 * 155
    assert not Summary.of(requests).rejected


def test_a_flood_at_night_is_limited_as_soon_as_others_return():
    simulation = Simulation(DATABASE, USUAL_FLOODS["at night"], queue=NOTHING_SET)
    simulation.run(252.0)
    (provider,) = simulation.providers
    assert protection_of(provider.runtime.gate.scheduler.pools["default"]).automatic.window.size < 2 * DATABASE.capacity


@pytest.mark.parametrize("path", ["/", "/export"])
def test_slow_requests_that_began_at_night_are_contained_in_the_morning(path):
    others = {"customers": [f"quiet {number}" for number in range(8)], "per_s": 3.0, "work_s": lognormal(0.1)}
    exports = ClosedLoop(customer="flooder", number=64, work_s=lognormal(2.0, 0.2), path=path, since_s=100.0)
    traffic = [Arrivals(until_s=30.0, **others), exports, Arrivals(since_s=220.0, **others)]
    ours, bare = (Simulation(Service(capacity=8), traffic, queue=queue) for queue in (NOTHING_SET, None))
    assert quiet_slowdown(ours, 260.0, work_s=0.1) < 2.5 < 5.0 < quiet_slowdown(bare, 260.0, work_s=0.1)


def test_a_slow_flood_is_found_beside_harmless_calls_that_outnumber_it():
    calls = ClosedLoop(customer="caller", number=200, away_s=lognormal(3.5), path="/call", since_s=5.0)
    simulation = Simulation(DATABASE, [*USUAL_FLOODS["slowly"], calls], queue=NOTHING_SET)
    assert quiet_slowdown(simulation, 280.0) < 2.5
    assert {} == Summary.of(simulation.select(customer="caller")).rejected
