"""The criteria and the bounds of ``bench_incidents``."""

from dataclasses import replace

import pytest

from loadtests.bench_incidents import report_of
from loadtests.harness.incidents.traffic import INCIDENTS, NOISY, Response
from loadtests.harness.incidents.trials import Outcome, Setup, judge
from loadtests.harness.reports import missed_goals


def outcome(*, latency_s: float = 0.05, first_status: int = 200, exports: int = 6) -> Outcome:
    first = Response("quiet-0", 1.0, 5.0, first_status, 0.05)
    quiet = [Response("quiet-0", at, latency_s, 200, 0.05) for at in range(6, 16)]
    noisy = [Response(NOISY, 0.0, 40.0, 200, 40.0)] * exports
    return judge(INCIDENTS["exports"], [first, *quiet, *noisy])


@pytest.mark.parametrize("fault", [{"latency_s": 0.26}, {"first_status": 429}, {"exports": 5}])
def test_an_incident_is_contained_only_if_it_meets_every_criterion(fault: dict) -> None:
    assert outcome().is_contained
    assert not outcome(**fault).is_contained


def test_a_late_load_generator_makes_the_run_invalid() -> None:
    late = replace(outcome(), lag_s=0.2)
    assert report_of({Setup("stuck", "sync-workers", "ours"): late}).invalid


@pytest.mark.parametrize(
    ("incident", "contained_by", "exit_code", "misses"),
    [("stuck", ["ours"], 0, 0), ("stuck", ["peer"], 1, 1), ("stuck", ["none", "ours"], 1, 0), ("fleet", [], 0, 1)],
)
def test_slow_requests_have_a_bound_and_a_control_and_quick_floods_a_goal(
    incident: str, contained_by: list[str], exit_code: int, misses: int, capsys: pytest.CaptureFixture[str]
) -> None:
    outcomes = {
        Setup(incident, "sync-workers", limiter): outcome(latency_s=0.05 if limiter in contained_by else 2.0)
        for limiter in ("none", "peer", "ours")
    }
    # A run without any check would fail for that.
    outcomes[Setup("exports", "sync-workers", "ours")] = outcome()
    assert exit_code == report_of(outcomes).show()
    assert misses == len(missed_goals(capsys.readouterr().out))


@pytest.mark.parametrize(("missed", "rejected", "is_ok"), [(0, 0, True), (1, 0, True), (2, 0, False), (0, 1, False)])
def test_the_worker_class_may_miss_one_incident_and_rejects_no_script(missed: int, rejected: int, is_ok: bool) -> None:
    outcomes = {Setup("script", "sync-workers", "ours"): outcome()}
    for number, server in enumerate(("sync-workers", "few-threads", "many-threads")):
        outcomes[Setup("script", server, "worker")] = replace(
            outcome(), is_contained=number >= missed, noisy_rejected=rejected
        )
    assert is_ok == report_of(outcomes).ok


@pytest.mark.parametrize("fault", [{}, {"latency_s": 0.26}, {"first_status": 429}, {"exports": 5}])
def test_a_further_server_is_judged_against_itself_without_the_middleware(fault: dict) -> None:
    ours = Setup("script", "waitress", "ours")
    outcomes = {ours: outcome(**fault), ours._replace(limiter="none"): outcome(latency_s=2.0)}
    assert (not fault) == report_of(outcomes).ok
