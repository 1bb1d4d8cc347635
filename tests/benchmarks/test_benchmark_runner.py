"""The runner of one benchmark, and that of all: neither may call one good that broke, hung or measured nothing."""

import math
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from loadtests.harness.reports import REPORT_HEADING, Report
from loadtests.harness.results import FILE_NAME, read_results
from loadtests.harness.runner import run
from loadtests.run_all import HERE, discover, main, run_script

SCRIPTS = [*discover(HERE, "bench"), *discover(HERE, "chaos")]
REPORTS = f'print("progress"); print("{REPORT_HEADING}\\n\\n| ratio | 1.125 |")\n'
# What a benchmark starts and may forget to end.
SERVER = [sys.executable, "-c", "import threading; threading.Event().wait(600)"]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """An empty folder for scripts, of another name than the real one, which would be found first."""
    folder = tmp_path / "measurements"
    folder.mkdir()
    return folder


def script(folder: Path, name: str, source: str) -> Path:
    path = folder / f"{name}.py"
    path.write_text(source, encoding="utf-8")
    return path


def commit(folder: Path) -> str:
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    git = ["git", "-C", str(folder.parent), "-c", "user.name=a", "-c", "user.email=a@example.com"]
    for arguments in ("init -q", "add .", "commit -q --allow-empty --no-gpg-sign -m scripts"):
        subprocess.run([*git, *arguments.split()], check=True)
    return subprocess.check_output([*git, "rev-parse", "--short=7", "HEAD"], text=True).strip()


def started(capsys: pytest.CaptureFixture[str]) -> list[str]:
    """The scripts that were run since the last call."""
    return re.findall(r"==> \S+ bench_(\w+)", capsys.readouterr().out)


@pytest.mark.parametrize(
    ("source", "status", "text"),
    [
        (REPORTS, "passed", f"{REPORT_HEADING}\n\n| ratio | 1.125 |"),
        (REPORTS + "raise SystemExit(1)", "failed", f"{REPORT_HEADING}\n\n| ratio | 1.125 |"),
        (REPORTS + "raise SystemExit(3)", "invalid", f"{REPORT_HEADING}\n\n| ratio | 1.125 |"),
        ('print("There is no nginx."); raise SystemExit(2)', "skipped", "There is no nginx."),
        ('print("nothing measured")', "failed", "The script exited with code 0 and printed no report."),
    ],
)
def test_a_script_passes_only_with_a_report_and_exit_code_0(folder: Path, source: str, status: str, text: str) -> None:
    assert (status, text) == run_script(script(folder, "bench_one", source))


def test_a_script_that_hangs_is_ended_together_with_what_it_started(folder: Path) -> None:
    stuck = script(folder, "bench_stuck", f"import subprocess; subprocess.run({SERVER})")
    assert ("failed", "The script took longer than 0.5 s.") == run_script(stuck, time_limit_s=0.5)


def test_a_server_that_a_script_forgot_does_not_keep_the_run_waiting(folder: Path) -> None:
    forgetful = script(folder, "bench_forgetful", f"import subprocess; subprocess.Popen({SERVER})\n{REPORTS}")
    assert "passed" == run_script(forgetful)[0]


def test_one_failure_fails_the_run_and_commit_and_report_are_kept(folder: Path) -> None:
    script(folder, "bench_good", REPORTS)
    script(folder, "bench_bad", "raise SystemExit(1)")
    head = commit(folder)
    assert 1 == main(["bench"], folder=folder)
    results = read_results(folder / FILE_NAME)
    assert {"bench_bad": "failed", "bench_good": "passed"} == {name: one.status for name, one in results.items()}
    assert head == results["bench_good"].commit
    assert "| ratio | 1.125 |" == results["bench_good"].figures


def test_a_run_continues_with_what_has_no_verdict_on_this_code(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, code in {"a_passed": 0, "b_failed": 1, "c_invalid": 3, "d_new": 0}.items():
        path = script(folder, f"bench_{name}", f"{REPORTS}raise SystemExit({code})")
    commit(folder)
    main(["bench", "--only", "_a_", "--only", "_b_", "--only", "_c_"], folder=folder)
    everything = [*started(capsys), "d_new"]
    assert 1 == main(["bench"], folder=folder)
    assert ["c_invalid", "d_new"] == started(capsys)
    main(["bench", "--fresh"], folder=folder)
    assert everything == started(capsys)
    path.write_text(REPORTS)  # not committed
    main(["bench"], folder=folder)
    assert everything == started(capsys)


def test_only_replaces_its_own_row_which_then_names_its_commit(folder: Path) -> None:
    for name in ("bench_one", "bench_two", "chaos_one"):
        script(folder, name, REPORTS)
    old = commit(folder)
    assert [0, 0] == [main([kind], folder=folder) for kind in ("bench", "chaos")]
    before = read_results(folder / FILE_NAME)
    new = commit(folder)
    assert 0 == main(["bench", "--only", "one"], folder=folder)
    after = read_results(folder / FILE_NAME)
    assert {**before, "bench_one": after["bench_one"]} == after
    assert [old, new] == [after["bench_two"].commit, after["bench_one"].commit]


def test_a_run_that_finds_nothing_is_not_a_success(folder: Path) -> None:
    assert 2 == main(["chaos"], folder=folder)


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    rounds: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    part: Part | None
    warm_up_s: float = 2.0
    redis: bool = False
    keep: Path | None = None
    only: tuple[str, ...] = field(default=("a", "b", "c"), metadata={"choices": ["a", "b", "c"]})
    limits: dict[int, float] = field(default_factory=dict)


FULL = Plan(part=Part(rounds=9))
QUICK = Plan(part=Part(rounds=1), warm_up_s=0.1)


def exit_code(measure: Callable[[Plan], Report], *argv: str, quick: Plan | None = QUICK) -> object:
    with pytest.raises(SystemExit) as ended:
        run(measure, FULL, quick, argv=argv)
    return ended.value.code


@pytest.mark.parametrize(
    ("line", "plan"),
    [
        ("", FULL),
        ("--quick", QUICK),
        ("--warm-up-s 0", replace(FULL, warm_up_s=0.0)),
        ("--rounds 5 --quick", replace(QUICK, part=Part(rounds=5))),
        ("--redis --keep logs", replace(FULL, redis=True, keep=Path("logs"))),
        ("--only c --only a b", replace(FULL, only=("c", "a", "b"))),
    ],
)
def test_the_command_line_picks_a_plan_and_changes_its_fields(line: str, plan: Plan) -> None:
    given: list[Plan] = []
    exit_code(lambda one: given.append(one) or Report("nothing"), *line.split())
    assert [plan] == given


@pytest.mark.parametrize("line", ["--quick", "--rounds many", "--only d", "--limits 1", "--kills 3"])
def test_unknown_option_is_rejected_before_measuring(line: str) -> None:
    assert 2 == exit_code(lambda _: pytest.fail("it measured"), *line.split(), quick=None)


@pytest.mark.parametrize(("ratio", "invalid", "code"), [(1.5, "", 0), (1.6, "", 1), (1.5, "a busy machine", 3)])
def test_the_exit_code_and_the_tables_tell_the_verdict(
    ratio: float, invalid: str, code: int, capsys: pytest.CaptureFixture[str]
) -> None:
    report = Report("a title", "a column")
    report.row("a | b")
    report.limits("trial", {"ratio": ratio, "calls": 7}, ratio=1.5)
    report.invalid = invalid
    assert code == exit_code(lambda _: report, "--quick")
    printed = re.sub(" +", " ", capsys.readouterr().out)
    goal_met, passed = ("yes", "yes") if ratio == 1.5 else ("MISSED", "NO")
    assert f"| trial: ratio | {ratio} | ≤ 1.5 | {goal_met} | ≤ 1.5 | | {passed} |" in printed
    assert "| a \\| b |\n" in printed
    assert "| trial: calls | 7 |\n| plan | warm_up_s 0.1, redis False |" in printed


@pytest.mark.parametrize(("control", "holds"), [(2.0, True), (math.inf, True), (1.5, False), (math.nan, False)])
def test_a_check_holds_only_if_its_control_misses_the_bound(control: float, holds: bool) -> None:
    report = Report("controls")
    report.at_most("ratio", 1.0, 1.5, control=control)
    assert holds == report.ok


def test_a_report_that_checks_nothing_does_not_hold() -> None:
    assert 1 == exit_code(lambda _: Report("nothing"))


@pytest.mark.parametrize(
    ("demand", "holding"), [("below", [0]), ("at_most", [0, 1]), ("exactly", [1]), ("at_least", [1, 2]), ("above", [2])]
)
def test_check_passes_only_on_its_side_of_the_bound(demand: str, holding: list[int]) -> None:
    report = Report("demands")
    for value in (0, 1, 2, math.nan):
        getattr(report, demand)(str(value), value, 1)
    assert holding == [check.value for check in report.checks.values() if check.holds]


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_every_script_leaves_its_command_line_and_its_verdict_to_the_runner(path: Path) -> None:
    source = path.read_text(encoding="utf-8")
    assert [] == re.findall(r"\bargparse\b|\bREPORT_HEADING\b|\.show\(", source)
    assert re.search(
        r'\nif __name__ == "__main__":\n    run\((measure|pinned\(measure\)), FULL(, QUICK)?\)\n\Z', source
    )
    assert ("pinned(measure)" in source) == ("def measure(plan: Plan, placement: Placement)" in source)


@pytest.mark.extended
def test_every_script_prints_its_help() -> None:
    source = f"""
import contextlib, runpy
for name in {[path.stem for path in SCRIPTS]}:
    with contextlib.suppress(SystemExit):
        runpy.run_module("loadtests." + name, run_name="__main__", alter_sys=True)
"""
    done = subprocess.run([sys.executable, "-c", source, "--help"], cwd=HERE.parent, capture_output=True, text=True)
    assert 0 == done.returncode, done.stderr
    assert 0 < len(SCRIPTS) == done.stdout.count("usage: ")
