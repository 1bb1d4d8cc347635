"""Many requests wait for an upstream while a customer floods the database. Only the flood is held back."""

import pytest

from ezthrottle_provider.scheduling.protection.floods.customers import LOOK_S
from testsupport.marks import extended_except
from testsupport.simulation.traffic import Arrivals, ClosedLoop, Service, Simulation, Summary, lognormal

WORK_S = 0.3
WORK = lognormal(WORK_S, 0.3)
DATABASE = Service(capacity=6, is_fifo=True)
QUIET = Arrivals(customers=[f"quiet {number}" for number in range(8)], per_s=5.0, work_s=WORK)


def one_caller(call_s, since_s, number=100):
    calls = {"away_s": lognormal(call_s), "path": "/call", "since_s": since_s}
    return ClosedLoop(customer="caller", number=number, rejected_s=1.0, **calls)


def many_callers(call_s, since_s):
    customers = [f"caller {number}" for number in range(20)]
    return Arrivals(customers=customers, per_s=100 / call_s, away_s=lognormal(call_s), path="/call", since_s=since_s)


def assert_only_the_flood_waits(calls, *, flood_at_s, seed=0):
    flood = ClosedLoop(customer="flooder", number=60, work_s=WORK, rejected_s=1.0, since_s=flood_at_s)
    simulation = Simulation(DATABASE, [QUIET, flood, calls], queue={"trust_keys": True}, seed=seed)
    simulation.run(flood_at_s + 55.0)

    requests = simulation.select(since_s=flood_at_s + 25.0, until_s=flood_at_s + 45.0)
    quiet = [one for one in requests if one.sent.customer.startswith("quiet")]
    assert Summary.of(quiet).median_s < 3 * WORK_S
    assert max(one.began_s - one.sent.at_s for one in requests if one.sent.path == "/call") < 1.1 * LOOK_S


@pytest.mark.parametrize("since_s", extended_except([0.0, 20.0], 0.0))
@pytest.mark.parametrize(("callers", "call_s"), [(one_caller, 1.5), (many_callers, 3.5)])
def test_usual_calls_make_no_room_for_the_flood(callers, call_s, since_s):
    assert_only_the_flood_waits(callers(call_s, since_s), flood_at_s=since_s + 90.0)


@pytest.mark.parametrize("calls", [one_caller(1.5, 20.0), one_caller(3.5, 5.0, 200)], ids=["a little", "by far"])
def test_a_caller_whose_first_calls_were_quick_by_chance_is_cleared(calls):
    assert_only_the_flood_waits(calls, flood_at_s=calls.since_s + 35.0)


@pytest.mark.parametrize("seed", extended_except(range(7), 4))
def test_calls_stay_outside_the_window_if_their_baseline_is_too_low(seed):
    """The flood comes just as the caller is no longer spared, when only its quickest calls have been measured."""
    assert_only_the_flood_waits(one_caller(3.5, 5.0, 200), flood_at_s=75.0, seed=seed)
