"""Ordinary days with bursts and uneven queries: a flood delays only the flooder."""

from dataclasses import replace

import pytest

from testsupport.days import KINDS, judge_day
from testsupport.judge import Judgement, lost_and_won

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(3, 7))])
def test_no_ordinary_customer_fails_stalls_or_is_blamed(kind, seed):
    day = judge_day(kind, seed)
    assert (0, 0, False) == (day.failed, day.stalled, day.is_blamed), day.worst


@pytest.mark.parametrize("kind", ["routes", "one-url", "streams", "script", "reports", "two-flooders"])
def test_the_same_holds_without_statements(kind):
    day = judge_day(kind, 1, is_hidden=True)
    assert (0, 0, False) == (day.failed, day.stalled, day.is_blamed), day.worst


@pytest.mark.parametrize("kind", ["script", "reports"])
def test_control_without_the_window_a_flood_without_statements_stalls_the_others(kind):
    assert judge_day(kind, 0, is_hidden=True, fair_pools=False).stalled > 0


@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        pytest.param("one-url", 8019, id="two pages at once, and then the others' slow charts"),
        pytest.param("streams-flooded", 8016, id="streams that begin during a flood"),
    ],
)
def test_on_hard_days_nobody_fails_or_is_blamed(kind, seed):
    day = judge_day(kind, seed)
    assert (0, False) == (day.failed, day.is_blamed)


def test_dashboards_and_syncs_that_pile_up_beside_a_flood_do_not_wait_in_its_window():
    day = judge_day("reports", 10)
    assert 0 == day.stalled, day.worst


@pytest.mark.parametrize(("seed", "is_hidden"), [(300_017, False), (300_011, True)])
def test_long_polls_that_reconnect_to_new_workers_do_not_stall_their_customer(seed, is_hidden):
    day = judge_day("streams", seed, is_hidden=is_hidden)
    assert (0, 0, False) == (day.failed, day.stalled, day.is_blamed), day.worst


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(600_007, id="the others seem slow just as the wave comes"),
        pytest.param(600_069, id="one customer's polls look like the victims of another's"),
        pytest.param(600_053, id="polls of 40 s"),
    ],
)
def test_without_statements_a_chance_slowdown_makes_no_long_poll_fail(seed):
    day = judge_day("streams", seed, is_hidden=True)
    assert (0, False) == (day.failed, day.is_blamed)


def test_exports_that_are_taken_for_polls_begin_gradually_and_make_nobody_fail():
    assert 0 == judge_day("reports", 600_011, is_hidden=True).failed


def test_exports_that_another_flood_slows_down_are_not_taken_for_polls():
    day = judge_day("two-flooders", 300_016, is_hidden=True)
    assert (0, 0) == (day.failed, day.stalled), day.worst


def test_a_flood_that_is_down_to_one_request_does_not_cover_for_exports_that_were_taken_for_polls(monkeypatch):
    kind = KINDS["two-flooders"]
    script, exports = kind.floods
    monkeypatch.setitem(KINDS, "longer exports", replace(kind, floods=(script, exports._replace(query_s=6.0))))

    day = judge_day("longer exports", 700_000, is_hidden=True)

    # The first wave of the exports stalls some actions. If they kept their allowance, a fifth of all would stall.
    assert day.stalled < 0.05 * day.actions


def test_a_dashboard_does_not_wait_behind_a_flooder_that_the_automatic_limit_holds_back():
    assert 0 == judge_day("script", 910_093, is_hidden=True).failed


def test_slow_charts_on_the_only_url_are_not_named_as_the_culprit():
    assert not judge_day("one-url", 300_010, is_hidden=True).is_blamed


@pytest.mark.parametrize("kind", ["script", "reports"])
def test_control_without_the_middleware_a_flood_stalls_the_others(kind):
    assert judge_day(kind, 1, has_middleware=False).stalled > 0


def test_a_scenario_that_is_not_judged_is_neither_lost_nor_won():
    before = [Judgement(seed, verdict, {}) for seed, verdict in enumerate([True, False, True, None])]
    after = [Judgement(seed, verdict, {}) for seed, verdict in enumerate([False, True, None, True])]
    assert ([0], [1]) == lost_and_won(before, after)
