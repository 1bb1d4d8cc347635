"""A new worker starts with what the old ones knew, which is only a guess about its release; in virtual time."""

import pytest

from ezthrottle_provider.scheduling import Caller, Limits
from ezthrottle_provider.scheduling.protection.floods.slowdown import TOLERATED
from ezthrottle_provider.scheduling.protection.rules import protection_of
from testsupport.simulation.ample_services import draw_ample_service
from testsupport.simulation.traffic import Arrivals, ClosedLoop, Service, Simulation, Summary, lognormal

pytestmark = pytest.mark.slow

WORK_S = 0.2
WORK = lognormal(WORK_S, 0.3)
DATABASE = Service(capacity=4)
RELOAD_AT_S = 60.0
QUIET = Arrivals(customers=[f"quiet {number}" for number in range(8)], per_s=8.0, work_s=WORK)
SLOWER = {RELOAD_AT_S: Service(speed=1 / 3)}

with_and_without_statements = pytest.mark.parametrize("has_statements", [True, False], ids=["timed", "hidden"])


def flood(number=20, since_s=20.0, **options):
    return ClosedLoop(customer="flooder", number=number, work_s=WORK, rejected_s=1.0, since_s=since_s, **options)


def deployed(state_dir, *traffic, service=DATABASE, workers=1, at_s=(RELOAD_AT_S,), queue=None, **options):
    queue = {"trust_keys": True, "state_dir": str(state_dir), **(queue or {})}
    restarts = [(time_s, number) for time_s in at_s for number in range(workers)]
    options = {"has_statements": True, "processes": workers, "restarts": restarts, **options}
    return Simulation(service, traffic, queue=queue, **options)


def summary(simulation, prefix, since_s, until_s):
    simulation.run(until_s + 10.0)
    requests = simulation.select(since_s=since_s, until_s=until_s)
    return Summary.of([one for one in requests if one.sent.customer.startswith(prefix)])


def quiet_slowdown(simulation, since_s=RELOAD_AT_S + 5.0):
    return summary(simulation, "quiet", since_s, since_s + 15.0).median_s / WORK_S


def rules_of(simulation):
    return protection_of(simulation.providers[0].runtime.gate.scheduler.pools["default"])


@pytest.mark.parametrize("workers", [1, 3])
def test_a_script_stays_contained_through_a_reload(tmp_path, workers):
    assert quiet_slowdown(deployed(tmp_path, QUIET, flood(), workers=workers)) < 2.0


def test_control_a_program_without_a_server_or_a_state_dir_takes_the_script_for_usual():
    assert quiet_slowdown(deployed("", QUIET, flood())) > 4.0


def test_a_flooder_is_known_again_under_another_random_secret(tmp_path, monkeypatch):
    secrets = (bytes([number]) * 32 for number in range(9))
    monkeypatch.setattr("ezthrottle_provider.inbound.identification.secret_of", lambda config: next(secrets))
    assert quiet_slowdown(deployed(tmp_path, QUIET, flood(), queue={"secret": None})) < 2.0


def test_a_flood_is_passed_on_through_many_workers(tmp_path):
    simulation = deployed(tmp_path, QUIET, flood(), at_s=range(60, 120, 10))
    assert quiet_slowdown(simulation, 115.0) < 2.0


def test_a_flood_that_begins_just_after_a_reload_meets_the_old_baselines(tmp_path):
    simulation = deployed(tmp_path, QUIET, flood(60, since_s=RELOAD_AT_S + 0.5))
    assert quiet_slowdown(simulation, RELOAD_AT_S + 10.0) < 2.0


def test_the_flooder_gets_its_window_back_after_the_old_backlog(tmp_path):
    simulation = deployed(tmp_path, QUIET, flood(200), service=Service(capacity=12))
    summary(simulation, "flooder", 0.0, 80.0)
    assert simulation.useful_s(68.0, 80.0) > 0.8 * 12 * 12.0


def test_a_flood_that_has_ended_is_not_passed_on_for_ever(tmp_path):
    simulation = deployed(tmp_path, QUIET, flood(until_s=RELOAD_AT_S - 1.0), at_s=range(60, 100, 10))
    simulation.run(91.0)
    assert not rules_of(simulation).floods.flooders


@pytest.mark.parametrize(("pause_s", "is_inherited"), [(20.0, True), (40.0, False)])
def test_an_old_flood_is_not_inherited(tmp_path, pause_s, is_inherited):
    before = Arrivals(customers=QUIET.customers, per_s=8.0, work_s=WORK, until_s=RELOAD_AT_S)
    back_s = RELOAD_AT_S + pause_s
    after = ClosedLoop(customer="quiet 0", number=1, work_s=WORK, since_s=back_s)
    simulation = deployed(tmp_path, before, flood(until_s=RELOAD_AT_S), after)
    simulation.run(back_s + 0.5)

    rules = rules_of(simulation)
    assert (is_inherited, is_inherited) == (bool(rules.floods.flooders), rules.proof.is_confirmed)


LARGE_TENANTS = {
    "requests": Arrivals(customers=["large"], per_s=60.0, work_s=WORK),
    "connections": ClosedLoop(customer="large", number=16, work_s=WORK),
}


@with_and_without_statements
@pytest.mark.parametrize("manner", LARGE_TENANTS)
def test_a_slower_release_with_a_large_tenant_rejects_holds_and_names_nobody(tmp_path, manner, has_statements):
    options = {"service": Service(), "changes": SLOWER, "has_statements": has_statements}
    simulation = deployed(tmp_path, QUIET, LARGE_TENANTS[manner], **options)
    everybody = summary(simulation, "", RELOAD_AT_S, 100.0)

    assert (everybody.total, []) == (everybody.served, simulation.accusations)
    assert max(one.began_s - one.sent.at_s for one in simulation.select(since_s=RELOAD_AT_S, until_s=100.0)) < 1.0
    assert rules_of(simulation).floods.bystanders.steady < TOLERATED


@pytest.mark.parametrize("seed", [5, 8])
def test_a_slower_release_with_long_requests_seems_neither_locked_nor_overloaded(tmp_path, seed):
    traffic = draw_ample_service(seed).traffic
    simulation = deployed(tmp_path, *traffic, service=Service(), changes=SLOWER, seed=seed)
    simulation.run(RELOAD_AT_S + 35.0)

    assert not rules_of(simulation).promise.is_overloaded
    requests = simulation.select(since_s=RELOAD_AT_S, until_s=RELOAD_AT_S + 30.0)
    assert all(one.began_s is not None and one.began_s - one.sent.at_s < 1.0 for one in requests)


@with_and_without_statements
def test_an_inherited_hold_ends_as_futile_if_the_release_is_slower_by_itself(tmp_path, has_statements):
    simulation = deployed(tmp_path, QUIET, flood(), changes=SLOWER, has_statements=has_statements)
    quiet = summary(simulation, "quiet", RELOAD_AT_S, 100.0)
    flooder = summary(simulation, "flooder", 90.0, 100.0)

    assert quiet.total == quiet.served
    assert flooder.served > 0.9 * 20 * 10.0 / (3 * WORK_S)
    assert not rules_of(simulation).proof.is_confirmed


def test_a_flooder_does_not_take_the_threads_of_a_new_worker(tmp_path):
    simulation = deployed(tmp_path, QUIET, flood(100), threads=32)
    quiet = summary(simulation, "quiet", RELOAD_AT_S + 5.0, RELOAD_AT_S + 20.0)
    assert quiet.total == quiet.served
    assert quiet.median_s < 3.0 * WORK_S


def test_on_threads_an_inherited_confirmation_ends_if_the_others_stay_slow(tmp_path):
    simulation = deployed(tmp_path, QUIET, flood(), changes=SLOWER, threads=64)
    simulation.run(RELOAD_AT_S + 1.0)
    assert rules_of(simulation).proof.is_confirmed

    quiet = summary(simulation, "quiet", RELOAD_AT_S, 100.0)
    assert quiet.total == quiet.served
    assert not summary(simulation, "flooder", RELOAD_AT_S + 25.0, 100.0).rejected
    assert not rules_of(simulation).proof.is_confirmed


def test_a_slower_release_keeps_a_flood_contained_that_still_does_harm(tmp_path):
    options = {"service": Service(capacity=12), "changes": {RELOAD_AT_S: Service(capacity=12, speed=1 / 3)}}
    quiet = summary(deployed(tmp_path, QUIET, flood(100), **options), "quiet", RELOAD_AT_S, 120.0)
    assert quiet.total == quiet.served
    assert quiet.median_s < 2.0 * 3 * WORK_S


def test_a_memory_is_private_and_names_nobody(tmp_path):
    deployed(tmp_path, QUIET, flood(path="/export")).run(RELOAD_AT_S)
    (path,) = tmp_path.glob("*.memory")
    assert 0o600 == path.stat().st_mode & 0o777
    assert not any(word in path.read_text() for word in ('"flooder"', "quiet", "key:", "GET", "export"))


def test_one_worker_writes_for_all_and_none_while_they_are_idle(tmp_path):
    written = []
    traffic = Arrivals(customers=QUIET.customers, per_s=20.0, work_s=WORK, until_s=50.0)
    simulation = deployed(tmp_path, traffic, service=Service(), workers=8, at_s=())
    for second in range(100):
        simulation.run(second)
        written += [path.read_bytes().partition(b"\n")[0] for path in tmp_path.glob("*.memory")]

    times_s = {float(at) - 1000.0 for at in written}
    assert 5 <= len(times_s) <= 11
    assert max(times_s) < 56.0


def test_a_customer_that_the_old_workers_limit_has_delayed_is_no_flooder_beside_an_inherited_one(tmp_path):
    simulation = deployed(tmp_path, QUIET, flood())
    simulation.run(RELOAD_AT_S + 2.0)
    floods = rules_of(simulation).floods
    victim = Caller("id:victim", "its-key", True, Limits())
    floods.note_reported(0.0, victim)
    assert (True, False) == (bool(floods.flooders), floods.floods(victim))
