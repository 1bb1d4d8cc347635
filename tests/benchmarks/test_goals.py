"""A missed goal is shown without failing a run, and only a missed regression bound fails it."""

import math
from pathlib import Path

import pytest

from loadtests.harness.reports import FAILED, Report, missed_goals
from loadtests.harness.results import FILE_NAME, Result, Status, missed_rows, read_results, write_results


@pytest.mark.parametrize(
    ("sense", "value", "goal", "exit_code", "misses"),
    [
        ("at_most", 1, 1, 0, 0),
        ("at_most", 1, 0, 0, 1),
        ("at_most", 3, 1, FAILED, 1),
        ("at_most", 2, None, 0, 0),
        ("at_most", math.nan, 1, FAILED, 1),
        ("below", 1, 1, 0, 1),
        ("at_least", 3, 3, 0, 0),
        ("at_least", 2, 3, 0, 1),
        ("above", 3, 3, 0, 1),
    ],
)
def test_the_goal_and_the_bound_are_judged_apart(
    sense: str, value: float, goal: float | None, exit_code: int, misses: int, capsys: pytest.CaptureFixture[str]
) -> None:
    report = Report("goals")
    getattr(report, sense)("ratio", value, 2, goal=goal)
    assert exit_code == report.show()
    assert misses == len(missed_goals(capsys.readouterr().out))


def test_a_control_that_misses_only_the_goal_fails_the_check() -> None:
    report = Report("goals")
    report.at_most("ratio", 0.5, 2, goal=1, control=1.5)
    assert not report.ok


def test_a_missed_goal_without_a_bound_is_listed_and_fails_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    report = Report("goals")
    report.at_most("ratio", 1, 2)
    report.goal_at_least("reached", 12, 12)
    report.goal_at_least("contained", 3, 12)
    report.goal_at_most("time", 20, 15)

    assert 0 == report.show()
    assert ("contained | 3 | ≥ 12 | none", "time | 20 | ≤ 15 | none") == missed_rows(capsys.readouterr().out)


def test_a_report_with_only_goals_has_checked_nothing() -> None:
    report = Report("goals")
    report.goal_at_least("reached", 12, 12)
    assert not report.ok


def test_a_bound_that_cannot_be_missed_is_an_error() -> None:
    with pytest.raises(ValueError, match="finite bound"):
        Report("goals").at_most("ratio", 1, math.inf)


def test_the_results_begin_with_the_missed_goals(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    report = Report("goals")
    report.at_most("reached", 0.8, 1.3, goal=0.9)
    report.at_most("a | b", 1.13, 1.3, goal=0.9)
    report.show()
    missed = missed_rows(capsys.readouterr().out)
    result = Result(name="bench_one", status="passed", seconds=1, commit="abc", machine="two cores", missed=missed)

    path = tmp_path / FILE_NAME
    write_results(path, [result])

    top = path.read_text(encoding="utf-8").partition("## Scripts")[0]
    assert "| [bench_one](bench_one.py) | a \\| b | 1.13 | ≤ 0.9 | ≤ 1.3 |" in top
    assert "reached" not in top
    assert {"bench_one": result} == read_results(path)


@pytest.mark.parametrize(
    ("status", "missed", "verdict"),
    [
        ("passed", (), "meets its goals"),
        ("passed", ("ratio | 1.1 | ≤ 0.9 | ≤ 1.3",), "no worse than before"),
        ("failed", ("ratio | 1.4 | ≤ 0.9 | ≤ 1.3",), "failed"),
    ],
)
def test_the_results_tell_a_goal_that_is_met_from_a_bound_that_is_kept(
    status: Status, missed: tuple[str, ...], verdict: str, tmp_path: Path
) -> None:
    result = Result(name="bench_one", status=status, seconds=1, commit="abc", machine="two cores", missed=missed)
    path = tmp_path / FILE_NAME
    write_results(path, [result])

    assert f"| [bench_one](bench_one.py) | {verdict} | 1 | abc |" in path.read_text(encoding="utf-8")
    assert {"bench_one": result} == read_results(path)
