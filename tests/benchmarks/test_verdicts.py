"""The stored verdicts of the last release, with which the simulated benchmark compares each seed."""

from pathlib import Path

import pytest

from loadtests.bench_auto_limit_simulated import compare
from loadtests.harness.reports import Report
from loadtests.harness.verdicts import read_verdicts, write_verdicts
from testsupport.judge import ROWS, Judgement
from testsupport.simulation.random_scenarios import FIRST_UNSEEN


def row(*results: bool | None) -> dict[str, list[Judgement]]:
    return {"hidden/flood": [Judgement(seed, is_right, {}) for seed, is_right in enumerate(results, FIRST_UNSEEN)]}


def test_verdicts_are_read_as_they_were_written(tmp_path: Path) -> None:
    write_verdicts("abc", row(True, False, None), tmp_path / "verdicts.json")

    assert ("abc", row(True, False, None)) == read_verdicts(tmp_path / "verdicts.json")


def test_each_row_without_statements_has_stored_verdicts() -> None:
    _, verdicts = read_verdicts()

    assert {name for name in ROWS if name.startswith("hidden/")} <= verdicts.keys() <= set(ROWS)


@pytest.mark.parametrize(("lost", "won", "is_ok"), [(0, 0, True), (4, 0, True), (5, 0, False), (5, 2, True)])
def test_a_row_fails_if_it_loses_more_seeds_than_the_noise(lost: int, won: int, is_ok: bool) -> None:
    before = row(*[True] * lost, *[False] * won, True)
    # The last seed has no stored verdict.
    after = row(*[False] * lost, *[True] * won, True, False)

    report = Report("seeds")
    compare(report, "abc", before, after)

    assert is_ok == report.ok
