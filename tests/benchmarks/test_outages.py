"""The criteria and the bounds of ``bench_outages``."""

import pytest

from loadtests.bench_outages import report_of
from loadtests.harness.incidents.traffic import NOISY, Response
from loadtests.harness.outages.trials import OUTAGES, STACKS, Outcome, Setup, judge


def outcome(*, latency_s: float = 0.1, first_s: float = 0.1, first_status: int = 200, exports: int = 11) -> Outcome:
    first = Response("quiet-0", 0.0, first_s, first_status, 0.1)
    quiet = [Response("quiet-0", at / 2, latency_s, 200, 0.1) for at in range(1, 40)]
    noisy = [Response(NOISY, 0.0, 20.0, 200, 20.0)] * exports
    return judge(OUTAGES["exports"], 15, [first, *quiet, *noisy])


@pytest.mark.parametrize("fault", [{"latency_s": 0.26}, {"first_s": 1.1}, {"first_status": 0}, {"exports": 10}])
def test_an_outage_is_contained_only_if_it_meets_every_criterion_from_its_first_second(fault: dict) -> None:
    assert outcome().is_contained
    assert not outcome(**fault).is_contained


@pytest.mark.parametrize(
    ("missed", "is_ok"),
    [((), True), (("script", "cron"), True), (("script", "cron", "restart"), False), (("locked",), False)],
)
def test_two_outages_may_be_missed_but_no_exports_and_no_lock(missed: tuple[str, ...], is_ok: bool) -> None:
    outcomes = {}
    for outage in OUTAGES:
        for stack in STACKS:
            is_missed = outage in missed and stack == "fastapi-def"
            outcomes[Setup(outage, stack, "ours")] = outcome(latency_s=2.0 if is_missed else 0.1)
            outcomes[Setup(outage, stack, "none")] = outcome(latency_s=2.0)
    assert is_ok == report_of(outcomes).ok
